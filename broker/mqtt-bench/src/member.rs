//! One client of the fleet. It has a persistent session, and fails over to the next node when its connection ends.

use crate::Error;
use crate::fleet::Fleet;
use base_types::{PacketId, QoS, RetainHandling, TopicName};
use mqtt_client::{Client, ClientError, Incoming, Options, explain};
use mqtt_codec::{Publish, SubAck, Subscribe, SubscribeFilter, Version};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Lets an MQTT 5.0 broker remove the sessions of a run that was killed.
const SESSION_EXPIRY_SECS: u32 = 3600;

/// Job of a client, and its index among the clients with that job.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    Device(u32),
    Subscriber(u32),
}

/// State of a client's session at the broker.
#[derive(Clone, Copy, PartialEq)]
enum Session {
    Absent,
    Empty,
    Subscribed,
}

pub(crate) struct Member<'a> {
    fleet: &'a Fleet<'a>,
    role: Role,
    /// Index of the current node, modulo the number of nodes.
    node: usize,
    session: Session,
}

impl<'a> Member<'a> {
    pub(crate) fn new(fleet: &'a Fleet<'a>, role: Role) -> Self {
        // The devices of each subscriber are spread over all nodes.
        let node = match role {
            Role::Device(index) => index % fleet.plan.subscribers + index / fleet.plan.subscribers,
            Role::Subscriber(index) => index,
        };
        Self { fleet, role, node: node as usize, session: Session::Absent }
    }

    pub(crate) fn has_session(&self) -> bool {
        self.session != Session::Absent
    }

    /// Connects to the first node that accepts the client. A subscriber also subscribes.
    pub(crate) async fn join(&mut self) -> Result<Client, Error> {
        let mut failure = Error::NoNodes;
        for _ in &self.fleet.plan.nodes {
            // If the run ends during the attempt, the broker may have created the session.
            self.session = Session::Empty;
            let options = self.options(false);
            let address = format!("{}:{}", options.host, options.port);
            let error = match Client::connect(options).await {
                Ok((mut client, _)) => return self.subscribe(&mut client, Instant::now()).await.map(|()| client),
                Err(error) => error,
            };
            self.fleet.skipped.borrow_mut().insert(address, error.to_string());
            // The refusal of a running node says more than the absence of another.
            if matches!(failure, Error::NoNodes) || !matches!(error, ClientError::Unreachable { .. }) {
                failure = error.into();
            }
            self.session = Session::Absent;
            self.node += 1;
        }
        Err(failure)
    }

    /// Publishes or receives. Returns only an error that a reconnect can't fix.
    pub(crate) async fn work(&mut self, mut client: Client, start: Instant) -> Error {
        loop {
            let Err(error) = match self.role {
                Role::Device(index) => self.publish(index, &mut client, start).await,
                Role::Subscriber(_) => self.receive(&mut client, start).await,
            };
            if let Error::Topic(_) | Error::Client(ClientError::TooLarge { .. }) = error {
                return error;
            }
            self.fleet.ledger.borrow_mut().counts.offline += 1;
            self.fail_over(&mut client).await;
            let counts = &mut self.fleet.ledger.borrow_mut().counts;
            counts.offline -= 1;
            counts.reconnects += 1;
        }
    }

    /// Removes the session by connecting with a clean one.
    pub(crate) async fn leave(&mut self) {
        while self.has_session() {
            if let Ok((client, _)) = Client::connect(self.options(true)).await {
                self.session = Session::Absent;
                // A clean session ends with its connection, even without DISCONNECT.
                let _ = client.disconnect().await;
            } else {
                self.next_node().await;
            }
        }
    }

    async fn fail_over(&mut self, client: &mut Client) {
        loop {
            self.next_node().await;
            if let Ok(connack) = client.reconnect(self.options(false)).await {
                if !connack.session_present {
                    self.session = Session::Empty;
                }
                return;
            }
        }
    }

    async fn next_node(&mut self) {
        self.node += 1;
        sleep(RETRY_DELAY).await;
    }

    async fn publish(&self, device: u32, client: &mut Client, start: Instant) -> Result<Infallible, Error> {
        let Fleet { plan, ledger, .. } = self.fleet;
        let topic = TopicName::new(format!("{}/{device}", self.topic_of(device % plan.subscribers)))?;
        let mut due = interval_at(start + ledger.borrow().next_due(device), plan.interval);
        due.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // A client that keeps publishing sends no pings, so only missing acknowledgements show that its node hangs.
        let patience = Duration::from_secs(self.options(false).connect.keep_alive.into());
        let mut waiting_since = Instant::now();
        loop {
            tokio::select! {
                biased;
                incoming = client.step() => {
                    waiting_since = Instant::now();
                    match incoming? {
                        Incoming::Acknowledged { refusal: Some(refusal), .. } => ledger.borrow_mut().refuse(refusal.text),
                        Incoming::Acknowledged { payload, .. } => ledger.borrow_mut().accept(&payload, start.elapsed()),
                        _ => {}
                    }
                }
                () = sleep_until(waiting_since + patience), if client.in_flight() > 0 => {
                    return Err(ClientError::NotReading(patience.as_secs()).into());
                }
                _ = due.tick(), if client.has_room() => {
                    let Some(payload) = ledger.borrow_mut().send(device, plan.payload_bytes, start.elapsed()) else {
                        continue;
                    };
                    if plan.qos == QoS::AtMostOnce {
                        ledger.borrow_mut().accept(&payload, start.elapsed());
                    } else if client.in_flight() == 0 {
                        waiting_since = Instant::now();
                    }
                    client.publish(Publish::new(topic.clone(), plan.qos, payload)).await?;
                }
            }
        }
    }

    async fn receive(&mut self, client: &mut Client, start: Instant) -> Result<Infallible, Error> {
        self.subscribe(client, start).await?;
        loop {
            self.receive_until_suback(client, start).await?;
        }
    }

    async fn receive_until_suback(&self, client: &mut Client, start: Instant) -> Result<SubAck, ClientError> {
        loop {
            match client.step().await? {
                Incoming::Message(message) => {
                    self.fleet.ledger.borrow_mut().receive(&message.payload, start.elapsed());
                    client.acknowledge(&message).await?;
                }
                Incoming::SubAck(suback) => return Ok(suback),
                _ => {}
            }
        }
    }

    /// Subscribes, if this is a subscriber whose session lacks the subscription.
    async fn subscribe(&mut self, client: &mut Client, start: Instant) -> Result<(), Error> {
        let (Role::Subscriber(index), Session::Empty) = (self.role, self.session) else { return Ok(()) };
        let (filter, qos) = (format!("{}/+", self.topic_of(index)), self.fleet.plan.qos);
        let filters = vec![SubscribeFilter {
            filter: filter.as_str().into(),
            qos,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::Send,
        }];
        let (packet_id, user_properties) = (PacketId::MIN, Vec::new());
        client.subscribe(Subscribe { packet_id, subscription_identifier: None, user_properties, filters }).await?;
        let suback = self.receive_until_suback(client, start).await?;
        if let Some(&code) = suback.reason_codes.iter().find(|&&code| code as u8 != qos as u8) {
            return Err(Error::Subscription { filter, reason: explain(code, None) });
        }
        self.session = Session::Subscribed;
        Ok(())
    }

    fn topic_of(&self, subscriber: u32) -> String {
        format!("{}/{}/{subscriber}", self.fleet.plan.topic, self.fleet.name)
    }

    fn options(&self, is_clean: bool) -> Options {
        let Fleet { plan, name, .. } = self.fleet;
        let mut options = plan.nodes[self.node % plan.nodes.len()].clone();
        let connect = &mut options.connect;
        connect.client_id = match self.role {
            Role::Device(index) => format!("{name}-d{index}").into(),
            Role::Subscriber(index) => format!("{name}-s{index}").into(),
        };
        connect.clean_start = is_clean;
        connect.properties.session_expiry_interval =
            (!is_clean && connect.version == Version::V5).then_some(SESSION_EXPIRY_SECS);
        options
    }
}
