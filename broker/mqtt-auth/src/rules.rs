//! Access rules in any of the formats that the broker reads.

use crate::mosquitto::{AclFile, DynamicSecurity};
use crate::permissions::Compiled;
use crate::rule::RuleList;
use crate::token_rules::TokenRules;
use crate::{AclError, Permissions, Principal};

/// Access rules for publishing, subscribing and retaining, and for connecting.
#[derive(Clone, Debug)]
pub struct Rules(Kind);

/// Position and text of a rule, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleText {
    /// Position in the list of rules, counted from 1.
    pub number: Option<u32>,
    /// Line on which the rule begins.
    pub line: Option<usize>,
    /// The rule on one line, or a sentence if there is no single rule.
    pub text: String,
}

impl From<&str> for RuleText {
    fn from(text: &str) -> Self {
        Self { number: None, line: None, text: text.to_owned() }
    }
}

#[derive(Clone, Debug)]
enum Kind {
    List(RuleList),
    AclFile(AclFile),
    DynamicSecurity(DynamicSecurity),
    Token(TokenRules),
}

impl From<RuleList> for Rules {
    fn from(rules: RuleList) -> Self {
        Self(Kind::List(rules))
    }
}

impl From<AclFile> for Rules {
    fn from(rules: AclFile) -> Self {
        Self(Kind::AclFile(rules))
    }
}

impl From<DynamicSecurity> for Rules {
    fn from(rules: DynamicSecurity) -> Self {
        Self(Kind::DynamicSecurity(rules))
    }
}

impl From<TokenRules> for Rules {
    fn from(rules: TokenRules) -> Self {
        Self(Kind::Token(rules))
    }
}

impl Rules {
    /// Parses a file of access rules: Hermod's own YAML, which `conf/acl.yml` describes, or an `acl_file` of Mosquitto.
    ///
    /// # Errors
    /// Returns all mistakes at once. A file without rules is a mistake too, because it would deny everything.
    pub fn parse(text: &str) -> Result<Self, AclError> {
        if Self::are_of_emqx(text) {
            return Err(AclError::new(vec!["this is an acl.conf of EMQX; translate it with `hermod import`".into()]));
        }
        match AclFile::is_one(text) {
            true => AclFile::parse(text).map(Self::from),
            false => RuleList::parse(text).map(Self::from),
        }
    }

    /// Returns whether a text begins like an `acl.conf` of EMQX, with `{allow,` or `{deny,`.
    #[must_use]
    pub fn are_of_emqx(text: &str) -> bool {
        let signs = text.lines().flat_map(|line| line.split('%').take(1)).flat_map(str::chars);
        let start: String = signs.filter(|sign| !sign.is_whitespace()).take(7).collect();
        start == "{allow," || start.starts_with("{deny,")
    }

    /// Returns whether the rules allow a client to connect.
    #[must_use]
    pub fn may_connect(&self, client: &str, user: Option<&str>) -> bool {
        self.connecting(client, user).is_none_or(|(allow, _)| allow)
    }

    /// Returns whether the first `connect` rule for a client allows, and the number of that rule.
    pub(crate) fn connecting(&self, client: &str, user: Option<&str>) -> Option<(bool, u32)> {
        match &self.0 {
            Kind::List(rules) => rules.connecting(client, user),
            // Other formats have no rules about connecting.
            Kind::AclFile(_) | Kind::DynamicSecurity(_) | Kind::Token(_) => None,
        }
    }

    /// Returns whether these rules come with an account for the user that is disabled, or has another client id.
    pub(crate) fn shut_out(&self, client: &str, user: &str) -> bool {
        matches!(&self.0, Kind::DynamicSecurity(file) if file.refuses(client, user))
    }

    /// Returns the rule that a compiled entry names.
    pub(crate) fn describe(&self, rule: u32) -> Option<RuleText> {
        match &self.0 {
            Kind::List(rules) => rules.describe(rule),
            Kind::Token(rules) => rules.describe(rule),
            Kind::AclFile(rules) => {
                rules.describe(rule).or_else(|| Some("a Mosquitto ACL file accepts every subscription".into()))
            }
            Kind::DynamicSecurity(_) => Some("the roles and default access in the Dynamic Security file".into()),
        }
    }

    /// Returns the permissions of one client, compiled from the rules that apply to it.
    #[must_use]
    pub fn compile(&self, principal: &Principal, generation: u64) -> Permissions {
        let (client, user) = (principal.client.as_str(), principal.user.as_deref());
        Permissions::ruled(generation, self.may_connect(client, user), self.entries(client, user))
    }

    pub(crate) fn entries(&self, client: &str, user: Option<&str>) -> Compiled {
        match &self.0 {
            Kind::List(rules) => rules.compile(client, user),
            Kind::AclFile(rules) => rules.compile(client, user),
            Kind::DynamicSecurity(rules) => rules.compile(client, user),
            Kind::Token(rules) => rules.compile(client, user),
        }
    }

    /// Returns whether the rules let clients subscribe to more than they may receive.
    pub(crate) fn accept_wide_filters(&self) -> bool {
        matches!(self.0, Kind::AclFile(_) | Kind::DynamicSecurity(_))
    }

    /// Returns whether a subscription that the rules allow may match messages that they deny.
    pub(crate) fn hide_messages(&self) -> bool {
        self.accept_wide_filters() || matches!(&self.0, Kind::List(rules) if rules.denies_parts(&[]))
    }

    /// Returns whether these rules may deny a part of a subscription that the rules after them allow.
    pub(crate) fn hide_messages_of(&self, later: &Self) -> bool {
        matches!((&self.0, &later.0), (Kind::List(rules), Kind::List(later)) if rules.denies_parts(&later.0))
    }

    /// Returns a warning about parts of the file that have no effect.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        if let Kind::DynamicSecurity(file) = &self.0 { file.warning() } else { None }
    }

    /// Returns whether rules for all clients depend on the user name.
    pub(crate) fn name_users(&self) -> bool {
        match &self.0 {
            Kind::List(rules) => rules.names_users(),
            Kind::AclFile(file) => file.names_users(),
            Kind::DynamicSecurity(_) | Kind::Token(_) => false,
        }
    }

    /// Returns whether these are the roles in a Dynamic Security file.
    pub(crate) fn are_roles(&self) -> bool {
        matches!(self.0, Kind::DynamicSecurity(_))
    }

    /// Returns whether the rules of the node decide where these do not.
    pub(crate) fn ask_node(&self) -> bool {
        matches!(&self.0, Kind::Token(rules) if rules.ask_node)
    }
}
