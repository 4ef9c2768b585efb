//! Client that publishes numbered messages through the HTTP API.

use super::{Actor, ClientStates, Identity, Io, Phase};
use crate::http;
use crate::lab::checker::{Event, Message};
use crate::lab::cluster::TOKEN;
use crate::lab::payload::{payload, topic_of};
use crate::wire::Incoming;
use base64ct::{Base64, Encoding};
use serde_json::json;
use std::net::SocketAddr;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Number of messages after which the client moves to the next node.
const PER_NODE: u64 = 8;

/// Publisher with one request in flight. It retries each message at the next node until it gets status 200.
pub(super) struct HttpPublisher {
    run: u32,
    cast: ClientStates,
    apis: Vec<SocketAddr>,
    node: usize,
    message: Message,
    is_retry: bool,
    due: u64,
    request: Option<JoinHandle<bool>>,
}

impl HttpPublisher {
    pub(super) fn new(run: u32, publisher: usize, cast: ClientStates, apis: Vec<SocketAddr>) -> Self {
        let message = Message { publisher, number: 0 };
        Self { run, cast, apis, node: 0, message, is_retry: false, due: 0, request: None }
    }

    fn send(&self) -> JoinHandle<bool> {
        let topic = topic_of(self.run, self.cast.topics, self.message);
        let payload = Base64::encode_string(&payload(self.run, self.message, self.cast.payload));
        let body = json!({"topic": topic, "payloadBase64": payload, "qos": 1}).to_string();
        let (to, limit) = (self.apis[self.node], Duration::from_millis(self.cast.timeout));
        thread::spawn(move || {
            let bearer = format!("Bearer {TOKEN}");
            matches!(http(to, "POST /api/v1/publish", &[("Authorization", &bearer)], &body, limit), Ok((200, _)))
        })
    }
}

impl Actor for HttpPublisher {
    fn identity(&mut self) -> Identity {
        Identity { client_id: "HTTP publisher".to_owned(), ..Identity::default() }
    }

    fn connected(&mut self, _: bool, _: u16, _: &mut Io<'_>) {}

    fn packet(&mut self, _: &Incoming<'_>, _: &mut Io<'_>) {}

    fn disconnected(&mut self, _: &mut Io<'_>) {}

    fn tick(&mut self, io: &mut Io<'_>) {
        if let Some(request) = self.request.take_if(|request| request.is_finished()) {
            self.is_retry = !request.join().unwrap_or(false);
            if !self.is_retry {
                io.see(Event::Acked(self.message, self.node));
                self.message.number += 1;
            }
            self.node += usize::from(self.is_retry || self.message.number.is_multiple_of(PER_NODE));
        }
        if self.request.is_none() && io.at >= self.due && (self.is_retry || io.phase == Phase::Play) {
            self.due = io.at + (1e9 / self.cast.rate) as u64;
            self.node = super::link::next_listed(io.listed, self.node);
            io.see(if self.is_retry { Event::Repeated(self.message) } else { Event::Sent(self.message) });
            self.request = Some(self.send());
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase == Phase::SetUp || (self.request.is_none() && !self.is_retry)
    }
}
