//! State machine of a range that has the tables and another store.

use crate::command::{Command, Reply, Step};
use crate::tables::{self, PREFIX};
use crate::txn::Refusal;
use crate::{Feed, Tables, Touched};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeId, Visit};
use bytes::Bytes;

/// Applies the commands of the tables, and passes all others to the state machine `C`. No key or command of `C` may
/// begin with the byte 0x80.
#[derive(Debug)]
pub struct MetadataCoproc<C> {
    other: C,
    /// Rows that the current batch has written; `None` if it has no command of the tables.
    touched: Option<Touched>,
    feed: Feed,
}

impl<C> MetadataCoproc<C> {
    /// Returns the state machine, and the feed for [`Store::open`](crate::Store::open).
    pub fn new(other: C) -> (Self, Feed) {
        let feed = Feed::default();
        (Self { other, touched: None, feed: feed.clone() }, feed)
    }
}

fn apply(command: &[u8], space: &mut dyn KvSpace, touched: &mut Touched) -> Result<Reply, KvError> {
    let Some(command) = Command::decode(command) else { return Ok(Err(Refusal::Malformed)) };
    match &command {
        Command::Txn(txn) => touched.add_writes(txn),
        Command::Import(_, Step::Finish(_)) => *touched = Touched::All,
        Command::Import(..) => {}
    }
    command.apply(space)
}

impl<C: Coproc> Coproc for MetadataCoproc<C> {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        match command.first() {
            Some(&PREFIX) => Ok(tables::encode(&apply(command, space, self.touched.get_or_insert_default())?).into()),
            _ => self.other.mutate(cx, command, space),
        }
    }

    fn applied(&mut self) {
        // A reader of the new routes must be able to tell that the view is behind them.
        if let Some(touched) = self.touched.take() {
            self.feed.send(touched);
        }
        self.other.applied();
    }

    fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        self.touched = None;
        self.feed.send(Touched::All);
        self.other.reset(keys)
    }

    fn on_leader(&mut self, leads: bool) {
        self.other.on_leader(leads);
    }

    fn on_removed(&mut self) {
        self.feed.send(Touched::All);
        self.other.on_removed();
    }

    fn on_archived(&mut self) {
        self.feed.send(Touched::All);
        self.other.on_archived();
    }

    fn on_other_group(&mut self) {
        self.other.on_other_group();
    }

    fn keeps_data(&self) -> bool {
        self.other.keeps_data()
    }

    fn holds_metadata(&self, keys: &dyn KvRead) -> Result<bool, KvError> {
        Tables(keys).has_rows()
    }

    fn may_add_metadata(&self, command: &[u8]) -> bool {
        matches!(Command::decode(command), Some(Command::Txn(_) | Command::Import(_, Step::Rows(_))))
    }

    fn import(
        &self,
        from: RangeId,
        keys: &dyn KvRead,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], Bytes) -> Visit,
    ) -> Result<(), KvError> {
        self.other.import(from, keys, after, each)
    }
}
