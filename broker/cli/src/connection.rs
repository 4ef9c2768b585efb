//! Arguments of `hermod pub`, `sub` and `bench` that describe the connection to a broker.

use super::amount::seconds;
use super::{CliError, output, password};
use base_types::{QoS, TopicName};
use bytes::Bytes;
use clap::{ArgAction, Args, ValueEnum};
use mqtt_client::Options;
use mqtt_client::Tls;
use mqtt_codec::{Connect, ConnectProperties, Version, Will};
use std::path::PathBuf;

/// Options that describe the broker, the user and the session. The flags are those of Mosquitto's clients.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectionArgs {
    /// Host name or IP address of the broker
    #[arg(short = 'h', long, default_value = "127.0.0.1")]
    pub(crate) host: String,

    /// TCP port of the broker
    #[arg(short = 'p', long, default_value_t = 1883)]
    pub(crate) port: u16,

    #[command(flatten)]
    pub(crate) login: LoginArgs,

    /// Client id. Default: the broker assigns one
    #[arg(short = 'i', long, value_name = "ID")]
    pub(crate) id: Option<String>,

    /// Keep-alive interval in seconds. 0 disables pings
    #[arg(short = 'k', long, value_name = "SECONDS", default_value_t = 60, value_parser = seconds::<u16>)]
    pub(crate) keepalive: u16,

    /// Use a persistent session, which keeps subscriptions and queues messages while disconnected. Requires -i
    #[arg(short = 'c', long, requires = "id")]
    pub(crate) disable_clean_session: bool,

    /// Session expiry interval in seconds (MQTT 5.0). Default: never expires with -c, otherwise 0
    #[arg(short = 'x', long, value_name = "SECONDS", value_parser = seconds::<u32>)]
    session_expiry_interval: Option<u32>,

    /// Topic of the will, which the broker publishes if the connection is lost
    #[arg(long, value_name = "TOPIC")]
    will_topic: Option<String>,

    /// Payload of the will
    #[arg(long, value_name = "TEXT", requires = "will_topic", default_value = "")]
    will_payload: String,

    /// QoS of the will
    #[arg(long, value_name = "QOS", requires = "will_topic", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    will_qos: u8,

    /// Retain the will
    #[arg(long, requires = "will_topic")]
    will_retain: bool,

    /// Seconds to delay the will after the connection is lost (MQTT 5.0)
    #[arg(long, value_name = "SECONDS", requires = "will_topic", default_value_t = 0, value_parser = seconds::<u32>)]
    will_delay: u32,

    /// Log the type of each packet sent or received to standard error
    #[arg(short = 'd', long)]
    pub(crate) debug: bool,

    /// Print this help
    #[arg(long, action = ArgAction::HelpShort, global = false)]
    help: Option<bool>,
}

/// Options for TLS, the credentials and the protocol version.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoginArgs {
    /// Use TLS (usually on port 8883) and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    cafile: Option<PathBuf>,

    /// PEM file with a client certificate, for mTLS
    #[arg(long, value_name = "FILE", requires_all = ["cafile", "key"])]
    cert: Option<PathBuf>,

    /// PEM file with the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,

    /// Username
    #[arg(short = 'u', long)]
    username: Option<String>,

    /// Password. It is visible to other users on this machine, so prefer --password-file
    #[arg(short = 'P', long, value_name = "PASSWORD", requires = "username")]
    pw: Option<String>,

    /// Read the password from this file
    #[arg(long, value_name = "FILE", requires = "username", conflicts_with = "pw")]
    password_file: Option<PathBuf>,

    /// MQTT version
    #[arg(short = 'V', long, value_enum, default_value = "5")]
    protocol_version: ProtocolVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProtocolVersion {
    #[value(name = "5", aliases = ["mqttv5", "5.0"])]
    V5,
    #[value(name = "311", aliases = ["mqttv311", "3.1.1"])]
    V4,
    #[value(name = "31", aliases = ["mqttv31", "3.1"])]
    V3,
}

impl LoginArgs {
    pub(crate) fn version(&self) -> Version {
        match self.protocol_version {
            ProtocolVersion::V5 => Version::V5,
            ProtocolVersion::V4 => Version::V4,
            ProtocolVersion::V3 => Version::V3,
        }
    }

    pub(crate) fn uses_tls(&self) -> bool {
        self.cafile.is_some()
    }

    /// Returns the options of a client with a clean session and without a client id.
    pub(crate) fn options(&self, host: &str, port: u16, keep_alive: u16) -> Result<Options, CliError> {
        let tls = self.uses_tls().then(|| Tls {
            trusted: self.cafile.clone(),
            identity: self.cert.clone().zip(self.key.clone()),
            accepts_legacy: false,
            alpn: None,
        });
        let password = match (&self.pw, &self.password_file) {
            (Some(password), _) => Some(Bytes::from(password.clone())),
            (None, Some(path)) => Some(Bytes::from(password::from_file(path)?.expose().to_owned())),
            (None, None) => None,
        };
        let connect = Connect {
            version: self.version(),
            is_bridge: false,
            clean_start: true,
            keep_alive,
            client_id: "".into(),
            will: None,
            username: self.username.clone().map(Into::into),
            password,
            properties: ConnectProperties::default(),
        };
        Ok(Options { host: host.to_owned(), port, tls, connect, debug: None })
    }
}

impl ConnectionArgs {
    /// Returns the options of a client with these arguments.
    pub(crate) fn options(&self) -> Result<Options, CliError> {
        let (options, version) = (self.login.options(&self.host, self.port, self.keepalive)?, self.login.version());
        // In MQTT 3.1, the server does not assign client ids.
        let fallback = if version == Version::V3 { format!("hermod-{}", std::process::id()) } else { String::new() };
        let forever = self.disable_clean_session.then_some(u32::MAX);
        let properties = ConnectProperties {
            session_expiry_interval: self.session_expiry_interval.or(forever).filter(|_| version == Version::V5),
            ..ConnectProperties::default()
        };
        let connect = Connect {
            clean_start: !self.disable_clean_session,
            client_id: self.id.clone().unwrap_or(fallback).into(),
            will: self.will()?,
            properties,
            ..options.connect
        };
        Ok(Options { connect, debug: self.debug.then_some::<fn(&str)>(|line| output::note(line)), ..options })
    }

    fn will(&self) -> Result<Option<Will>, CliError> {
        let Some(topic) = &self.will_topic else { return Ok(None) };
        Ok(Some(Will {
            topic: topic_name(topic)?,
            payload: Bytes::from(self.will_payload.clone()),
            qos: qos(self.will_qos),
            retain: self.will_retain,
            delay_interval: self.will_delay,
            message_expiry_interval: None,
            forwarded: Bytes::new(),
            payload_is_utf8: false,
        }))
    }
}

pub(crate) fn topic_name(text: &str) -> Result<TopicName, CliError> {
    TopicName::new(text.to_owned()).map_err(|error| CliError::Usage(format!("invalid topic {text:?}: {error}")))
}

/// Converts the number of a QoS, which clap has already checked.
pub(crate) fn qos(number: u8) -> QoS {
    QoS::try_from(number).unwrap_or_default()
}
