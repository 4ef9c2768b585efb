//! Access rules in any of the formats that the broker reads.

use crate::mosquitto::{AclFile, DynamicSecurity};
use crate::permissions::Compiled;
use crate::rule::RuleList;
use crate::token_rules::TokenRules;
use crate::{AclError, Permissions, Principal};

/// Access rules for publishing, subscribing and retaining, and for connecting.
#[derive(Clone, Debug)]
pub struct Rules(Kind);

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
        match AclFile::is_one(text) {
            true => AclFile::parse(text).map(Self::from),
            false => RuleList::parse(text).map(Self::from),
        }
    }

    /// Returns whether the rules allow a client to connect.
    #[must_use]
    pub fn may_connect(&self, client: &str, user: Option<&str>) -> bool {
        match &self.0 {
            Kind::List(rules) => rules.may_connect(client, user),
            // Other formats have no rules about connecting.
            Kind::AclFile(_) | Kind::DynamicSecurity(_) | Kind::Token(_) => true,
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

    /// Returns whether the rules of the node decide where these do not.
    pub(crate) fn ask_node(&self) -> bool {
        matches!(&self.0, Kind::Token(rules) if rules.ask_node)
    }
}
