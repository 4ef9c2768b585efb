//! Output of a connection that waits to be written.

use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::AsyncWrite;

/// Minimum size of a payload that its receivers share instead of copying it, in bytes. As long as a payload is shared,
/// the whole buffer into which it was read stays allocated, and this buffer is much larger than a small payload.
pub(crate) const SHARE_FROM: usize = 16 * 1024;

/// Maximum number of empty buffers that a shard keeps for the next output.
const SPARE: usize = 16;

/// Maximum size of an empty buffer that a shard keeps for the next output, in bytes. A buffer doubles as it grows, so
/// this is more than twice the size at which it is written.
const SPARE_BYTES: usize = 128 * 1024;

/// Maximum number of slices in one vectored write.
const SLICES: usize = 32;

/// Output that waits to be written. Small packets are copied to one buffer. Large payloads, and packets for many
/// receivers, are shared. An empty outbox owns no memory.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Output that is written before `tail`: large payloads, packets for many receivers, and small packets between
    /// them.
    shared: VecDeque<Bytes>,
    /// Small packets that are written after `shared`.
    tail: BytesMut,
    len: usize,
    /// Approximate memory that this output uses, in bytes. Bytes that several receivers share count in part for each of
    /// them.
    memory: usize,
}

impl Outbox {
    /// Returns the number of bytes that wait to be written.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns approximately how much memory this output uses, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Calls `write` to append small packets to the output.
    pub(crate) fn append<R>(&mut self, write: impl FnOnce(&mut BytesMut) -> R) -> R {
        let before = self.tail.len();
        let result = write(&mut self.tail);
        let added = self.tail.len() - before;
        self.len += added;
        self.memory += added;
        result
    }

    /// Appends bytes without a copy. `receivers` is the number of outboxes that share them.
    pub(crate) fn push_shared(&mut self, bytes: Bytes, receivers: usize) {
        if bytes.is_empty() {
            return;
        }
        if !self.tail.is_empty() {
            self.shared.push_back(self.tail.split().freeze());
        }
        self.len += bytes.len();
        self.memory += bytes.len() / receivers.max(1) + size_of::<Bytes>();
        self.shared.push_back(bytes);
    }

    /// Writes as much as the transport takes. Ready once the outbox is empty.
    pub(crate) fn poll_write(
        &mut self,
        transport: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        while self.len > 0 {
            let written = if self.shared.is_empty() {
                match Pin::new(&mut *transport).poll_write(cx, &self.tail) {
                    Poll::Ready(result) => result?,
                    Poll::Pending => return Poll::Pending,
                }
            } else {
                let mut slices = [IoSlice::new(&[]); SLICES];
                let mut count = 0;
                for bytes in self.shared.iter().take(SLICES - 1) {
                    slices[count] = IoSlice::new(bytes);
                    count += 1;
                }
                if self.shared.len() < SLICES && !self.tail.is_empty() {
                    slices[count] = IoSlice::new(&self.tail);
                    count += 1;
                }
                match Pin::new(&mut *transport).poll_write_vectored(cx, &slices[..count]) {
                    Poll::Ready(result) => result?,
                    Poll::Pending => return Poll::Pending,
                }
            };
            if written == 0 {
                return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into()));
            }
            self.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut written: usize) {
        // The memory shrinks in proportion, because the part of each piece is not recorded.
        let part = (self.len - written) as u128 * self.memory as u128 / self.len.max(1) as u128;
        self.memory = usize::try_from(part).unwrap_or(usize::MAX);
        self.len -= written;
        while let Some(front) = self.shared.front_mut() {
            if written < front.len() {
                bytes::Buf::advance(front, written);
                return;
            }
            written -= front.len();
            self.shared.pop_front();
        }
        bytes::Buf::advance(&mut self.tail, written);
    }

    /// Takes a spare buffer for small packets, so that a busy shard does not allocate one for each write.
    pub(crate) fn take_spare(&mut self, spare: &mut Vec<BytesMut>) {
        if self.tail.capacity() == 0
            && let Some(buffer) = spare.pop()
        {
            self.tail = buffer;
        }
    }

    /// Gives the buffer for small packets back to the shard. Call it when the outbox is empty: an idle connection keeps
    /// no buffer.
    pub(crate) fn give_back(&mut self, spare: &mut Vec<BytesMut>) {
        let mut tail = std::mem::take(&mut self.tail);
        self.shared = VecDeque::new();
        tail.clear();
        if spare.len() < SPARE && tail.try_reclaim(1024) && tail.capacity() <= SPARE_BYTES {
            spare.push(tail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn copied_and_shared_bytes_are_written_in_order() {
        let (mut ours, mut theirs) = tokio::io::duplex(7);
        let mut outbox = Outbox::default();
        outbox.append(|b| b.extend_from_slice(b"one "));
        outbox.push_shared(Bytes::from_static(b"two "), 1);
        outbox.append(|b| b.extend_from_slice(b"three "));
        outbox.push_shared(Bytes::from_static(b"four"), 4);
        assert_eq!(outbox.len(), 18);
        assert_eq!(outbox.memory(), 15 + 2 * size_of::<Bytes>());
        let reader = tokio::spawn(async move {
            let mut all = Vec::new();
            theirs.read_to_end(&mut all).await.unwrap();
            all
        });
        std::future::poll_fn(|cx| outbox.poll_write(&mut ours, cx)).await.unwrap();
        assert!(outbox.is_empty() && outbox.memory() == 0);
        drop(ours);
        assert_eq!(reader.await.unwrap(), b"one two three four");
    }
}
