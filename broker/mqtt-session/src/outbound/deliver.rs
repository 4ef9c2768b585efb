//! Sends messages to the client and handles its acknowledgements (5.0 §3.3 to §3.7, §4.3).

use super::puller::EarlyAnswer;
use super::{DeliveryState, Unfreed, first_flight};
use crate::reason::Fault;
use crate::session::{InboxLink, Phase, Session};
use crate::{Action, Delivery, DropReason, OpId};
use base_types::{Message, QoS, TopicName, WallMs};
use inbox_api::{Entry, packet_id_of};
use mqtt_codec::{Ack, Packet, ReasonCode};
use std::sync::Arc;
use std::time::Instant;

impl InboxLink {
    /// See [`InboxReader::keep_answer`](super::InboxReader::keep_answer).
    fn keep_answer(&mut self, next: u64, pub_rec: &Ack) -> bool {
        self.puller.keep_answer(next, self.unfreed.as_ref().map_or(u64::MAX, |unfreed| unfreed.start()), pub_rec)
    }
}

fn report_overflow(count: u64, out: &mut Vec<Action>) {
    if count > 0 {
        out.push(Action::Dropped { cause: DropReason::QueueFull, count });
    }
}

impl Session {
    /// Handles a message that was not queued in a stored session. If the client's session is stored, the message is
    /// sent with QoS 0, because only messages from the stored queue can have QoS 1 or 2.
    pub(crate) fn deliver(&mut self, wall: WallMs, mut delivery: Delivery, out: &mut Vec<Action>) {
        if !matches!(self.phase, Phase::Connected) {
            return;
        }
        if let Err(cause) = self.sender.judge(&delivery, wall) {
            out.push(Action::Dropped { cause, count: 1 });
            return;
        }
        if self.inbox.is_some() {
            delivery.qos = QoS::AtMostOnce;
        }
        if !self.must_queue(delivery.qos, &delivery.message.topic) {
            self.send_live(delivery, out);
        } else {
            report_overflow(self.queue.push(delivery, &self.settings), out);
        }
    }

    /// Handles [`Event::TrimQueue`](crate::Event::TrimQueue).
    pub(crate) fn trim_queue(&mut self, memory: usize, out: &mut Vec<Action>) {
        report_overflow(self.queue.trim(memory, self.settings.session_inbox_full), out);
    }

    /// Returns whether a message that was not queued in a stored session must wait in memory. A QoS 0 message waits
    /// only behind messages of the same topic. A message with QoS 1 or 2 waits behind all waiting messages, and while
    /// [`Session::admits`] returns `false`.
    #[inline]
    fn must_queue(&self, qos: QoS, topic: &TopicName) -> bool {
        if qos == QoS::AtMostOnce {
            return self.queue.has(topic);
        }
        !(self.queue.is_empty() && self.admits(self.window.next()))
    }

    /// Returns whether a message with QoS 1 or 2 can be sent now. It must wait while too many messages are
    /// unacknowledged, or while the connection has too much data to write.
    #[inline]
    fn admits(&self, seq: u64) -> bool {
        !self.held && self.window.admits(seq) && self.streamed.as_ref().is_none_or(|it| it.admits(&self.window, seq))
    }

    fn send_live(&mut self, delivery: Delivery, out: &mut Vec<Action>) {
        if delivery.qos == QoS::AtMostOnce {
            return self.sender.send(delivery, None, false, out);
        }
        let seq = self.window.next();
        if delivery.qos == QoS::AtLeastOnce
            && let Some(unacknowledged) = &mut self.unacknowledged
        {
            unacknowledged.sent(seq, &delivery.message);
        }
        let id = self.window.sent(seq, first_flight(delivery.qos));
        self.sender.send(delivery, Some(id), false, out);
    }

    pub(crate) fn queued(&mut self) {
        if let Some(inbox) = &mut self.inbox {
            inbox.puller.queued();
        }
    }

    pub(crate) fn rules_confirmed(&mut self, wall: WallMs, out: &mut Vec<Action>) {
        if let (Phase::Connected, Some(inbox)) = (&self.phase, &mut self.inbox) {
            inbox.puller.awaits_confirmation = false;
            self.pump(wall, out);
        }
    }

    pub(crate) fn abandoned(&self, seqs: &[u64], out: &mut Vec<Action>) {
        if self.is_connected() {
            for &seq in seqs {
                out.push(Action::Send(Packet::PubRel(Ack::new(packet_id_of(seq), ReasonCode::Success))));
            }
        }
    }

    pub(crate) fn fetched(&mut self, wall: WallMs, entries: Vec<Entry>, out: &mut Vec<Action>) {
        if let (Phase::Connected, Some(inbox)) = (&self.phase, &mut self.inbox) {
            inbox.puller.fetched(entries);
            self.pump(wall, out);
        }
    }

    /// Sends waiting messages until too many are unacknowledged.
    pub(super) fn pump(&mut self, wall: WallMs, out: &mut Vec<Action>) {
        match self.inbox.take() {
            None => self.pump_queue(wall, out),
            Some(mut inbox) => {
                self.pump_inbox(&mut inbox, wall, out);
                self.inbox = Some(inbox);
            }
        }
    }

    fn pump_queue(&mut self, wall: WallMs, out: &mut Vec<Action>) {
        while let Some(next) = self.queue.next_qos() {
            if next > QoS::AtMostOnce && !self.admits(self.window.next()) {
                break;
            }
            let Some(delivery) = self.queue.pop() else { break };
            match self.sender.judge(&delivery, wall) {
                Ok(()) => self.send_live(delivery, out),
                Err(cause) => out.push(Action::Dropped { cause, count: 1 }),
            }
        }
    }

    fn pump_inbox(&mut self, inbox: &mut InboxLink, wall: WallMs, out: &mut Vec<Action>) {
        let InboxLink { commits, puller, unfreed, .. } = inbox;
        while let Some(entry) = puller.ready.front() {
            let seq = entry.seq;
            if let Some(unfreed) = unfreed.as_mut().filter(|it| entry.qos == QoS::ExactlyOnce && seq >= it.start()) {
                unfreed.ask(seq, &self.window, &mut commits.gathered, out);
                break;
            }
            if seq >= puller.reserved
                || puller.is_unconfirmed(seq)
                || (entry.qos > QoS::AtMostOnce && !self.admits(seq))
            {
                break;
            }
            let Some(entry) = puller.ready.pop_front() else { break };
            let (dup, is_withheld) = (seq < puller.dup_below, puller.take_withheld(seq));
            match puller.take_answer(seq).filter(|_| entry.qos == QoS::ExactlyOnce) {
                Some(EarlyAnswer::Received) => {
                    self.window.sent(seq, DeliveryState::Releasing);
                    commits.gathered.received.push(seq);
                    continue;
                }
                Some(EarlyAnswer::Refused) => {
                    self.window.pass(seq + 1);
                    commits.gathered.done.push(seq);
                    continue;
                }
                None => {}
            }
            let Entry { message, qos, retain, subscription_identifiers, .. } = entry;
            let delivery = Delivery { message, qos, retain, subscription_identifiers };
            let verdict = if is_withheld { Err(DropReason::NotAuthorized) } else { self.sender.judge(&delivery, wall) };
            match verdict {
                // An earlier connection may have sent this QoS 2 message, so the client may still hold its packet
                // identifier. The exchange is therefore completed, although the message has expired.
                Err(DropReason::Expired) if dup && qos == QoS::ExactlyOnce => {}
                Err(cause) => {
                    out.push(Action::Dropped { cause, count: 1 });
                    if dup && qos == QoS::ExactlyOnce {
                        // This message can't be sent again, so a PUBREL frees its packet identifier.
                        self.window.sent(seq, DeliveryState::Releasing);
                        commits.abandoned.push(seq);
                        commits.gathered.abandon(seq);
                        Unfreed::add(unfreed, &commits.gathered.unfreed);
                    } else {
                        self.window.pass(seq + 1);
                    }
                    commits.gathered.done.push(seq);
                    continue;
                }
                Ok(()) => {}
            }
            if qos == QoS::AtMostOnce {
                // A QoS 0 message is in the stored queue only to keep its place behind other messages, and is never
                // acknowledged. If an earlier connection may have sent it, it is not sent again. It may also never
                // have been sent, so it counts as dropped.
                if dup {
                    out.push(Action::Dropped { cause: DropReason::MaybeSent, count: 1 });
                } else {
                    self.sender.send(delivery, None, false, out);
                }
                self.window.pass(seq + 1);
                commits.gathered.done.push(seq);
                continue;
            }
            let id = self.window.sent(seq, first_flight(qos));
            self.sender.send(delivery, Some(id), dup || seq < puller.forgotten_upto, out);
        }
        for seq in puller.take_needless_answers(self.window.next()) {
            out.push(Action::Send(Packet::PubRel(Ack::new(packet_id_of(seq), ReasonCode::PacketIdentifierNotFound))));
        }
    }

    pub(crate) fn pub_ack(&mut self, wall: WallMs, ack: &Ack, out: &mut Vec<Action>) -> Result<(), Fault> {
        match self.window.find(ack.packet_id) {
            Some((seq, DeliveryState::AwaitsPubAck)) => self.done(seq, wall, out),
            Some(_) => return Err(Fault::protocol("the client sent PUBACK for a message with QoS 2")),
            // Any other PUBACK than one for a stream belongs to an earlier connection and is ignored (5.0 §4.4).
            None => {
                if let Some(ticket) = self.streamed.as_mut().and_then(|streamed| streamed.acknowledge(ack.packet_id)) {
                    let is_rejected = ack.reason_code.is_error();
                    out.push(if is_rejected { Action::Rejected(ticket) } else { Action::Acknowledged(ticket) });
                    self.pump(wall, out);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn pub_rec(&mut self, wall: WallMs, ack: &Ack, out: &mut Vec<Action>) -> Result<(), Fault> {
        let release = |code| Action::Send(Packet::PubRel(Ack::new(ack.packet_id, code)));
        match self.window.find(ack.packet_id) {
            // The client refused the message, which completes the exchange [MQTT-4.3.3-4].
            Some((seq, DeliveryState::AwaitsPubRec)) if ack.reason_code.is_error() => self.done(seq, wall, out),
            Some((seq, DeliveryState::AwaitsPubRec)) => match &mut self.inbox {
                None => {
                    self.window.advance(seq, DeliveryState::AwaitsPubComp);
                    out.push(release(ReasonCode::Success));
                }
                Some(inbox) => {
                    self.window.advance(seq, DeliveryState::Releasing);
                    inbox.commits.gathered.received.push(seq);
                }
            },
            Some((_, DeliveryState::AwaitsPubComp)) => out.push(release(ReasonCode::Success)),
            Some((_, DeliveryState::AwaitsPubAck)) => {
                return Err(Fault::protocol("the client sent PUBREC for a message with QoS 1"));
            }
            Some((_, DeliveryState::Releasing | DeliveryState::Absent | DeliveryState::Done)) => {}
            None if self.inbox.as_mut().is_some_and(|inbox| inbox.keep_answer(self.window.next(), ack)) => {}
            None if ack.reason_code.is_error() => {}
            None => out.push(release(ReasonCode::PacketIdentifierNotFound)),
        }
        Ok(())
    }

    pub(crate) fn pub_comp(&mut self, wall: WallMs, ack: &Ack, out: &mut Vec<Action>) -> Result<(), Fault> {
        if let Some(InboxLink { unfreed: Some(unfreed), commits, .. }) = self.inbox.as_deref_mut()
            && unfreed.answer(ack.packet_id, &mut commits.gathered)
        {
            return Ok(());
        }
        match self.window.find(ack.packet_id) {
            Some((seq, DeliveryState::AwaitsPubComp)) => self.done(seq, wall, out),
            Some(_) => return Err(Fault::protocol("the client sent PUBCOMP for a message before it received PUBREL")),
            None => {}
        }
        Ok(())
    }

    fn done(&mut self, seq: u64, wall: WallMs, out: &mut Vec<Action>) {
        self.window.advance(seq, DeliveryState::Done);
        if let Some(unacknowledged) = &mut self.unacknowledged {
            unacknowledged.done(seq);
        }
        if let Some(inbox) = &mut self.inbox {
            inbox.commits.gathered.done.push(seq);
        }
        self.pump(wall, out);
    }

    pub(crate) fn committed(
        &mut self,
        now: Instant,
        wall: WallMs,
        op: OpId,
        result: Result<(), ReasonCode>,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let (Phase::Connected, Some(inbox)) = (&self.phase, &mut self.inbox) else { return Ok(()) };
        // Packets that wait for this commit cannot be sent. The connection ends, and the client can retry on its next
        // one.
        result.map_err(|reason| Fault::new(reason, "the broker could not store the state of the client's session"))?;
        let saved = inbox.commits.complete(op);
        if let Some(sent_upto) = saved.iter().filter_map(|commit| commit.sent_upto).max() {
            inbox.puller.reserved = inbox.puller.reserved.max(sent_upto);
        }
        for step in saved.iter().filter_map(|commit| commit.freeing) {
            inbox.unfreed = inbox.unfreed.take().and_then(|unfreed| unfreed.saved(step, now));
        }
        for commit in saved {
            for seq in commit.received {
                self.window.advance(seq, DeliveryState::AwaitsPubComp);
                out.push(Action::Send(Packet::PubRel(Ack::new(packet_id_of(seq), ReasonCode::Success))));
            }
            // The client may never have received these messages, and some clients don't answer such a PUBREL.
            for seq in commit.abandoned {
                self.window.advance(seq, DeliveryState::Done);
                out.push(Action::Send(Packet::PubRel(Ack::new(packet_id_of(seq), ReasonCode::Success))));
            }
            for id in commit.released_inbound {
                self.complete_inbound(id, out);
            }
        }
        if let Some(inbox) = &mut self.inbox {
            out.extend(std::iter::from_fn(|| inbox.next_delayed()));
        }
        self.pump(wall, out);
        Ok(())
    }
}

impl Session {
    /// Keeps further messages with QoS 1 and 2 in their queue until [`Session::resume`] is called. The broker calls
    /// `hold` when the connection has too much data to write.
    pub fn hold(&mut self) {
        self.held = true;
    }

    /// Returns whether messages with QoS 1 and 2 wait because of [`Session::hold`].
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held
    }

    /// Ends the effect of [`Session::hold`] and sends the messages that waited.
    pub fn resume(&mut self, wall: WallMs, out: &mut Vec<Action>) {
        self.held = false;
        if self.is_connected() {
            self.pump(wall, out);
        }
    }

    /// Returns whether the session would keep a message with this QoS and topic in memory, to send it later or until it
    /// is acknowledged. The caller should then give the session a copy of the message, because the original keeps the
    /// publisher's whole read buffer in memory.
    #[must_use]
    #[inline]
    pub fn would_queue(&self, qos: QoS, topic: &TopicName) -> bool {
        let is_kept = || qos == QoS::AtLeastOnce && self.unacknowledged.as_ref().is_some_and(|sent| sent.is_long());
        self.inbox.is_none() && (self.must_queue(qos, topic) || is_kept())
    }

    /// Returns how many messages wait in the queue of a session that is not stored.
    #[must_use]
    pub fn queue_length(&self) -> usize {
        self.queue.len()
    }

    /// Returns the sum of [`queued_memory`](crate::queued_memory) for these messages.
    #[must_use]
    pub fn queue_memory(&self) -> usize {
        self.queue.memory()
    }

    /// Takes charge of a denied message from the stored queue if the client may hold its packet identifier, and returns
    /// whether it does. The broker must then leave the message in [`Event::Fetched`](crate::Event::Fetched). The
    /// session drops it, and frees the identifier with PUBREL.
    pub fn withhold(&mut self, entry: &Entry) -> bool {
        self.inbox.as_mut().is_some_and(|inbox| inbox.puller.withhold(entry))
    }

    /// Keeps the messages that [`Session::withhold`] has accepted from being dropped, and later ones from being sent,
    /// until [`Event::RulesConfirmed`](crate::Event::RulesConfirmed). Returns whether the broker must begin a
    /// confirmation.
    #[must_use]
    pub fn await_confirmation(&mut self) -> bool {
        self.inbox.as_mut().is_some_and(|inbox| inbox.puller.await_confirmation())
    }

    /// Removes the messages that wait in memory and whose topic `is_allowed` refuses, and returns them: those from the
    /// stored queue, and the others. The broker calls this when the access rules have changed, and
    /// [`Event::Queued`](crate::Event::Queued) afterwards. It must remove the former from the stored queue itself.
    /// Messages that [`Session::withhold`] accepts are not returned.
    pub fn remove_denied(&mut self, is_allowed: impl Fn(&TopicName) -> bool) -> (Vec<Entry>, Vec<Arc<Message>>) {
        let (mut stored, mut live) = (Vec::new(), Vec::new());
        if let Some(inbox) = &mut self.inbox {
            for entry in std::mem::take(&mut inbox.puller.ready) {
                // An earlier change of the rules may have denied the message.
                inbox.puller.take_withheld(entry.seq);
                if is_allowed(&entry.message.topic) || inbox.puller.withhold(&entry) {
                    inbox.puller.ready.push_back(entry);
                } else {
                    stored.push(entry);
                }
            }
        }
        if !self.queue.is_empty() {
            live.extend(self.queue.remove_denied(is_allowed).into_iter().map(|delivery| delivery.message));
        }
        (stored, live)
    }

    /// Returns how many retained messages the broker may read for the client now, so that no full queue drops a
    /// message. Returns 0 while messages wait in the queue. A page of retained messages has less than `page_bytes`
    /// bytes before its last message.
    #[must_use]
    pub fn retained_room(&self, page_bytes: usize) -> usize {
        let fit = super::live_queue::page_room(page_bytes as u64, &self.settings);
        match &self.inbox {
            None if self.queue.is_empty() => fit,
            // A stored queue keeps its messages until their acknowledgement, and new ones arrive during the commit.
            Some(inbox) if inbox.puller.has_read_all() && inbox.commits.gathered.done.is_empty() => {
                fit.div_ceil(2).saturating_sub(self.window.in_flight().into())
            }
            _ => 0,
        }
    }
}
