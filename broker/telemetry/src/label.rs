//! Metric labels with a fixed set of values, such as QoS and transport.

use base_types::QoS;

/// A metric label with a fixed set of values, so that a family of counters can be an array.
pub trait Label: Copy {
    /// Name of the label.
    const NAME: &'static str;
    /// All values of the label, at most [`Family::MAX`](crate::Family::MAX).
    const VALUES: &'static [&'static str];

    /// Returns the position of this value in [`Label::VALUES`].
    fn index(self) -> usize;

    /// Returns this value as text.
    fn name(self) -> &'static str {
        Self::VALUES.get(self.index()).copied().unwrap_or_default()
    }
}

macro_rules! labels {
    ($($(#[$meta:meta])* $name:ident $label:literal { $($(#[$vmeta:meta])* $value:ident = $text:literal),* $(,)? })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum $name { $($(#[$vmeta])* #[doc = concat!("`", $text, "`")] $value),* }

        impl Label for $name {
            const NAME: &'static str = $label;
            const VALUES: &'static [&'static str] = &[$($text),*];

            fn index(self) -> usize {
                self as usize
            }
        }
    )*};
}

labels! {
    /// Transport of a client connection: TCP or WebSocket, with or without TLS.
    Layer "transport" { Tcp = "tcp", Tls = "tls", Ws = "ws", Wss = "wss" }

    /// Version of MQTT that a client uses.
    ProtocolVersion "version" { V31 = "3.1", V311 = "3.1.1", V5 = "5.0" }

    /// Replicated stores of the cluster: subscription routes (`dist`), persistent sessions with their message queues
    /// (`inbox`) and retained messages (`retain`).
    Store "store" { Dist = "dist", Inbox = "inbox", Retain = "retain" }

    /// Packet types of MQTT.
    PacketKind "type" {
        Connect = "connect", ConnAck = "connack", Publish = "publish", PubAck = "puback", PubRec = "pubrec",
        PubRel = "pubrel", PubComp = "pubcomp", Subscribe = "subscribe", SubAck = "suback",
        Unsubscribe = "unsubscribe", UnsubAck = "unsuback", PingReq = "pingreq", PingResp = "pingresp",
        Disconnect = "disconnect", Auth = "auth",
    }
}

impl Label for QoS {
    const NAME: &'static str = "qos";
    const VALUES: &'static [&'static str] = &["0", "1", "2"];

    fn index(self) -> usize {
        self as usize
    }
}
