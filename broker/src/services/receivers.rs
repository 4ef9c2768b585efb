//! Passes the events of this node to functions in the program itself, for somebody who has built a node of their own.

use hermod_data_path::records::events::Events;
use management::model::Event;
use std::fmt;
use std::sync::{Arc, OnceLock};
use tokio::sync::broadcast::error::RecvError;
use tracing::warn;

type Receive = Arc<dyn Fn(&Event) + Send + Sync>;

/// The receivers of this process, see [`Receivers::install`].
static INSTALLED: OnceLock<Receivers> = OnceLock::new();

/// Functions that get each event of this node.
///
/// ```
/// use hermod::events::{EventKind, Receivers};
///
/// let receivers = Receivers::default().with(|event| {
///     if event.event == EventKind::AlarmBegan {
///         println!("{}", event.text);
///     }
/// });
/// ```
#[derive(Clone, Default)]
pub struct Receivers(Vec<Receive>);

impl fmt::Debug for Receivers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Receivers").field(&self.0.len()).finish()
    }
}

impl Receivers {
    /// Adds a function that gets each event, in the order in which they happen.
    ///
    /// The function runs on a thread of its own, so it may block without delaying the node. While it does, up to 4,096
    /// events wait for it. Further ones are skipped, and a log message says how many. After a panic it gets no more.
    #[must_use]
    pub fn with(mut self, receive: impl Fn(&Event) + Send + Sync + 'static) -> Self {
        self.0.push(Arc::new(receive));
        self
    }

    /// Uses these receivers for the node of this process. Only the first call has an effect.
    pub(crate) fn install(self) {
        let _ = INSTALLED.set(self);
    }
}

/// Starts a thread for each receiver of this process. The threads end with the process.
pub(super) fn start(events: &Events) {
    for receive in INSTALLED.get().into_iter().flat_map(|receivers| &receivers.0) {
        if let Err(error) = pass(events, Arc::clone(receive)) {
            warn!(%error, "a receiver of events gets none, because its thread can't be started: {error}");
        }
    }
}

fn pass(events: &Events, receive: Receive) -> std::io::Result<()> {
    let mut events = events.listen();
    let started = base_task::isolated("event receiver").spawn_thread("event-receiver", move || {
        loop {
            match events.blocking_recv() {
                Ok(event) => receive(&event),
                Err(RecvError::Lagged(missed)) => {
                    warn!(
                        missed,
                        "skipped events for a receiver in this program: events occur faster than it takes them"
                    );
                }
                Err(RecvError::Closed) => return,
            }
        }
    });
    started.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::WallMs;
    use management::model::EventKind;
    use std::sync::mpsc;

    #[test]
    fn a_receiver_gets_all_events_in_order_until_the_node_ends() {
        let (events, (send, received)) = (Events::default(), mpsc::channel());
        let receivers = Receivers::default().with(move |event| send.send(event.text.clone()).unwrap());
        receivers.0.into_iter().for_each(|receive| pass(&events, receive).unwrap());
        for text in ["the disk is full", "the disk has room"] {
            events.record_node(WallMs(1), EventKind::AlarmBegan, text.to_owned());
        }
        drop(events);
        assert_eq!(received.iter().collect::<Vec<_>>(), ["the disk is full", "the disk has room"]);
    }
}
