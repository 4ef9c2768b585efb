//! Provider that takes the user name from the certificate of the client.

use crate::provider::ProviderError;
use crate::registry::{ProviderKind, Setup};
use crate::{Answer, ConnectInfo, Grant, Principal, Provider, Refusal, Rights, Standing, UserName};
use async_trait::async_trait;
use base_files::{AlternativeName, alternative_names, common_name, subject};
use serde::Deserialize;

/// Provider `certificate`: a part of the client's certificate becomes the user name. TLS has verified the certificate.
pub(crate) struct Certificate(Options);

/// Options of the provider `certificate`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Options {
    /// Part of the certificate that has the user name.
    name: NamePart,
    /// Whether the client must also send the password of this user, which the next providers check.
    password: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
enum NamePart {
    #[default]
    CommonName,
    /// Whole subject, as OpenSSL and Mosquitto write it: `CN=sensor-7,O=Example,C=NL`.
    Subject,
    /// First DNS name among the alternative names.
    Dns,
    /// First e-mail address among the alternative names.
    Email,
    /// First URI among the alternative names.
    Uri,
}

impl ProviderKind for Certificate {
    const NAME: &'static str = "certificate";
    type Options = Options;

    fn build(options: Options, _: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        Ok(Box::new(Self(options)))
    }
}

impl NamePart {
    fn of(self, certificate: &[u8]) -> Option<String> {
        let alternative =
            |pick: fn(AlternativeName) -> Option<String>| alternative_names(certificate).into_iter().find_map(pick);
        match self {
            Self::CommonName => common_name(certificate),
            Self::Subject => subject(certificate),
            Self::Dns => alternative(|name| if let AlternativeName::Dns(name) = name { Some(name) } else { None }),
            Self::Email => alternative(|name| if let AlternativeName::Email(name) = name { Some(name) } else { None }),
            Self::Uri => alternative(|name| if let AlternativeName::Uri(name) = name { Some(name) } else { None }),
        }
    }
}

/// Returns whether a name is the subject of a certificate, or its absolute URI. A slash in these ends no tenant's name.
pub(crate) fn is_subject_or_uri(certificate: &[u8], name: &str) -> bool {
    let has_scheme = name.split('/').next().is_some_and(|start| start.contains(':'));
    let is_part = |part: NamePart| part.of(certificate).as_deref() == Some(name);
    is_part(NamePart::Subject) || has_scheme && is_part(NamePart::Uri)
}

#[async_trait]
impl Provider for Certificate {
    fn has_tenants(&self) -> bool {
        false
    }

    fn only_names(&self) -> bool {
        self.0.password
    }

    async fn login(&self, info: &ConnectInfo) -> Answer {
        let Some(certificate) = &info.certificate else {
            return Answer::NotMine(Some("the client has no certificate, or a wrong password"));
        };
        match self.0.name.of(certificate).and_then(|name| UserName::new(&name)) {
            Some(user) if self.0.password => Answer::Named(user),
            Some(user) if info.exchange.is_none() => Answer::Accept(Grant::to(user)),
            // The client wants to authenticate in another way.
            Some(_) => Answer::NotMine(None),
            None => {
                Answer::Refuse(Refusal::Invalid("the certificate of the client has no user name in the wanted part"))
            }
        }
    }

    fn standing(&self, client: &Principal) -> Standing {
        // Each user may have a certificate, and the rules of the node are known without it. If a password is needed
        // too, the provider that checks it knows the user.
        if client.user.is_some() && !self.0.password { Standing::Listed(Rights::Node) } else { Standing::Unknown }
    }
}
