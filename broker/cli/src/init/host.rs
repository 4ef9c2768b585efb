//! Address of a new node.

use node_config::Endpoint;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

/// IP address or DNS name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Host {
    Address(IpAddr),
    Name(String),
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        match text.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => Err("must be an address at which other nodes reach this one"),
            Ok(address) => Ok(Self::Address(address.to_canonical())),
            Err(_) if name == "localhost" => Ok(Self::Address(Ipv4Addr::LOCALHOST.into())),
            Err(_) if format!("{name}:1").parse::<Endpoint>().is_ok() => Ok(Self::Name(name)),
            Err(_) => Err("must be an IP address or a DNS name, without a port; separate several with spaces"),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl Host {
    pub(super) fn is_loopback(&self) -> bool {
        matches!(self, Self::Address(address) if address.is_loopback())
    }

    pub(super) fn is_ipv6(&self) -> bool {
        matches!(self, Self::Address(IpAddr::V6(_)))
    }

    pub(super) fn with_port(&self, port: u16) -> Endpoint {
        Endpoint { host: self.to_string(), port }
    }
}
