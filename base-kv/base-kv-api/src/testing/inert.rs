//! A coprocessor for tests that need a range but none of its data.

use crate::{ApplyCx, Coproc, KvError, KvRead, KvSpace};
use bytes::Bytes;

/// Coprocessor that ignores every command.
#[derive(Debug)]
pub struct Inert;

impl Coproc for Inert {
    fn mutate(&mut self, _: &ApplyCx, _: &Bytes, _: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        Ok(Bytes::new())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}
