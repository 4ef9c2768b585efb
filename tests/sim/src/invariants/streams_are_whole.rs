//! A stream has each acknowledged message (promise P1), and each QoS 2 message once, with the same exception as a
//! queue. Its group gets all of them, and all again after it was moved to the beginning.

use super::exactly_once::was_forgotten;
use crate::history::{History, Published};
use base_types::QoS;
use hermod_data_path::sim::BOUND;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn missing(history: &History) -> Vec<String> {
    let Some(created) = history.stream_created else { return Vec::new() };
    let after_seek = history.streamed.iter().filter(|read| Some(read.at) >= history.stream_sought);
    let got: BTreeSet<_> = after_seek.map(|read| read.message).collect();
    let due = history.published.iter().filter(|(_, it)| it.acked_at.is_some() && it.first_sent_at >= created + BOUND);
    due.filter(|(id, _)| !got.contains(id))
        .map(|(id, _)| format!("no worker of the stream got message {id:?}"))
        .collect()
}

pub(crate) fn check(history: &History) -> Vec<String> {
    let mut places = BTreeMap::<_, BTreeSet<_>>::new();
    let is_exact = |message: &Published| message.qos == QoS::ExactlyOnce && !was_forgotten(history, message);
    for read in history.streamed.iter().filter(|read| is_exact(&history.published[&read.message])) {
        places.entry(read.message).or_default().insert(read.place);
    }
    let twice = places.iter().filter(|(_, places)| places.len() > 1);
    twice.map(|(id, places)| format!("the stream has message {id:?} at {places:?}")).chain(missing(history)).collect()
}
