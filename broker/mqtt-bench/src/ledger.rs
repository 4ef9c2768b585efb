//! Numbers the messages and accounts for each of them. All times are measured from the start of the run.

use bytes::{Buf, BufMut, Bytes};
use hdrhistogram::{CreationError, Histogram};
use serde::Serialize;
use std::time::Duration;

/// Size of the start of a payload: the device, the message number, and the send time in microseconds.
pub const PAYLOAD_BYTES_MIN: usize = 4 + 8 + 8;

/// Running totals of a fleet.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Counts {
    /// Messages published, without retries.
    pub sent: u64,
    /// Messages that the broker has accepted. With QoS 0, these are all that were sent.
    pub acknowledged: u64,
    /// Messages that the broker has refused with a reason code.
    pub refused: u64,
    /// Messages received, without duplicates.
    pub received: u64,
    /// Acknowledged messages that have not arrived. At the end of the run, they are lost.
    #[serde(rename = "lost")]
    pub outstanding: u64,
    /// Deliveries of a message that had already arrived.
    pub duplicated: u64,
    /// Messages that first arrived after a later one from the same device.
    pub reordered: u64,
    /// Connections that replaced a failed one.
    pub reconnects: u64,
    /// Clients without a connection.
    pub offline: u64,
}

impl Counts {
    /// Returns the number of messages that the broker has neither accepted nor refused.
    pub fn in_flight(&self) -> u64 {
        self.sent - self.acknowledged - self.refused
    }
}

/// Result of a run.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Totals at the end.
    #[serde(flatten)]
    pub counts: Counts,
    /// Time until the devices had stopped and the last message had arrived.
    pub seconds: f64,
    /// Received messages per second.
    pub messages_per_second: f64,
    /// Time from publication to first delivery; `None` if nothing arrived.
    pub latency_ms: Option<Latency>,
    /// Longest time for which nothing arrived from a device, beyond its publishing interval.
    pub longest_pause_ms: f64,
    /// Whether a signal ended the wait for outstanding messages, which might still have arrived.
    pub interrupted: bool,
    /// Reason for the first refused message.
    pub first_refusal: Option<String>,
}

/// Latency percentiles in milliseconds.
#[derive(Debug, Serialize)]
#[allow(missing_docs, reason = "the names are the percentiles")]
pub struct Latency {
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub max: f64,
}

pub(crate) struct Ledger {
    pub(crate) counts: Counts,
    devices: Vec<Device>,
    interval: Duration,
    latency_micros: Histogram<u64>,
    longest_gap: Duration,
    last_progress: Duration,
    is_stopped: bool,
    first_refusal: Option<String>,
}

#[derive(Default)]
struct Device {
    sent: u64,
    next_due: Duration,
    acknowledged: Numbers,
    received: Numbers,
    highest_received: u64,
    last_arrival: Duration,
}

impl Ledger {
    pub(crate) fn new(devices: u32, interval: Duration) -> Result<Self, CreationError> {
        let staggered = |index| Device { next_due: interval * index / devices, ..Device::default() };
        Ok(Self {
            counts: Counts::default(),
            devices: (0..devices).map(staggered).collect(),
            interval,
            latency_micros: Histogram::new_with_max(u64::MAX, 3)?,
            longest_gap: Duration::ZERO,
            last_progress: Duration::ZERO,
            is_stopped: false,
            first_refusal: None,
        })
    }

    pub(crate) fn next_due(&self, device: u32) -> Duration {
        self.devices[device as usize].next_due
    }

    /// Returns the next payload of a device, or `None` once the devices are stopped.
    pub(crate) fn send(&mut self, index: u32, bytes: usize, now: Duration) -> Option<Bytes> {
        let device = self.devices.get_mut(index as usize).filter(|_| !self.is_stopped)?;
        let mut payload = Vec::with_capacity(bytes);
        payload.put_u32(index);
        payload.put_u64(device.sent);
        payload.put_u64(now.as_micros() as u64);
        payload.resize(bytes.max(PAYLOAD_BYTES_MIN), 0);
        device.sent += 1;
        device.next_due = now + self.interval;
        self.counts.sent += 1;
        Some(payload.into())
    }

    pub(crate) fn accept(&mut self, payload: &[u8], now: Duration) {
        let Some((device, number, _)) = identify(&mut self.devices, payload) else { return };
        device.acknowledged.insert(number);
        self.counts.acknowledged += 1;
        self.counts.outstanding += u64::from(!device.received.contains(number));
        self.last_progress = now;
    }

    pub(crate) fn refuse(&mut self, reason: String) {
        self.counts.refused += 1;
        self.first_refusal.get_or_insert(reason);
    }

    pub(crate) fn receive(&mut self, payload: &[u8], now: Duration) {
        let Some((device, number, sent_at)) = identify(&mut self.devices, payload) else { return };
        if device.received.contains(number) {
            self.counts.duplicated += 1;
            return;
        }
        device.received.insert(number);
        self.counts.received += 1;
        self.counts.outstanding -= u64::from(device.acknowledged.contains(number));
        self.counts.reordered += u64::from(number < device.highest_received);
        device.highest_received = device.highest_received.max(number);
        self.latency_micros.saturating_record(now.saturating_sub(sent_at).as_micros() as u64);
        self.longest_gap = self.longest_gap.max(now - device.last_arrival);
        (device.last_arrival, self.last_progress) = (now, now);
    }

    /// Stops the devices. An outage that lasts until now counts as a pause too.
    pub(crate) fn stop(&mut self, now: Duration) {
        self.longest_gap = self.devices.iter().map(|it| now - it.last_arrival).fold(self.longest_gap, Duration::max);
        (self.is_stopped, self.last_progress) = (true, now);
    }

    /// Returns whether messages are under way, and there was progress within `wait`.
    pub(crate) fn expects_more(&self, now: Duration, wait: Duration) -> bool {
        self.counts.in_flight() + self.counts.outstanding > 0 && now - self.last_progress < wait
    }

    pub(crate) fn report(&self) -> Report {
        let [p50, p90, p99, max] =
            [0.5, 0.9, 0.99, 1.0].map(|it| self.latency_micros.value_at_quantile(it) as f64 / 1e3);
        let seconds = self.last_progress.as_secs_f64();
        Report {
            counts: self.counts,
            seconds,
            messages_per_second: self.counts.received as f64 / seconds,
            latency_ms: (self.counts.received > 0).then_some(Latency { p50, p90, p99, max }),
            longest_pause_ms: self.longest_gap.saturating_sub(self.interval).as_micros() as f64 / 1e3,
            interrupted: false,
            first_refusal: self.first_refusal.clone(),
        }
    }
}

/// Returns the device, number and send time of a payload, or `None` if no device has sent it.
fn identify<'a>(devices: &'a mut [Device], mut payload: &[u8]) -> Option<(&'a mut Device, u64, Duration)> {
    let device = devices.get_mut(payload.try_get_u32().ok()? as usize)?;
    let number = payload.try_get_u64().ok().filter(|number| *number < device.sent)?;
    Some((device, number, Duration::from_micros(payload.try_get_u64().ok()?)))
}

/// Set of message numbers, with one bit for each.
#[derive(Default)]
struct Numbers(Vec<u8>);

impl Numbers {
    fn contains(&self, number: u64) -> bool {
        self.0.get((number / 8) as usize).is_some_and(|byte| byte & 1 << (number % 8) != 0)
    }

    fn insert(&mut self, number: u64) {
        let index = (number / 8) as usize;
        self.0.resize(self.0.len().max(index + 1), 0);
        self.0[index] |= 1 << (number % 8);
    }
}

#[cfg(test)]
#[path = "ledger_test.rs"]
mod ledger_test;
