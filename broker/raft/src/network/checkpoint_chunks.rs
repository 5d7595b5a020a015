//! Splits a large checkpoint, and joins the chunks again. Only shared groups and consumer group shards have checkpoints
//! that exceed a message.
//!
//! Invariant: the receiver's memory grows only with the bytes that have arrived, up to [`CHECKPOINT_BYTES_MAX`].

use std::{collections::VecDeque, time::Duration};

use busbar_peer::{Checkpoint, CheckpointChunk, Done, frame::Body};
use busbar_proto::{GroupId, limits};
use bytes::{Bytes, BytesMut};
use prost::Message as _;

use super::{
    link::{Link, LinkError},
    protocol::failed,
};

/// The largest checkpoint that a node accepts. A shared group's state has at most 128 MiB.
const CHECKPOINT_BYTES_MAX: u64 = 160 << 20;
const _: () = assert!((limits::LARGE_SHARD_BYTES_MAX as u64) < CHECKPOINT_BYTES_MAX);
const CHUNK_BYTES: usize = 128 << 10;
/// The chunks in flight. Entries of other groups wait behind at most this many.
const WINDOW_CHUNKS: usize = 8;
/// Room for the message around a checkpoint.
const ENVELOPE_BYTES: usize = 1 << 10;

/// Whether the checkpoint can travel in one message.
pub(super) fn fits_one_message(checkpoint: &Checkpoint) -> bool {
    checkpoint.encoded_len() + ENVELOPE_BYTES <= limits::MESSAGE_BYTES_MAX
}

/// The chunks of the encoded checkpoint, in order.
pub(super) fn split(checkpoint: Checkpoint) -> impl Iterator<Item = CheckpointChunk> + Send {
    let bytes = Bytes::from(checkpoint.encode_to_vec());
    (0..bytes.len()).step_by(CHUNK_BYTES).map(move |at| CheckpointChunk {
        total_bytes: bytes.len() as u64,
        offset: at as u64,
        data: bytes.slice(at..bytes.len().min(at + CHUNK_BYTES)),
    })
}

/// The chunks of one checkpoint that have arrived.
#[derive(Debug, Default)]
pub(super) struct Assembly {
    total_bytes: u64,
    bytes: BytesMut,
}

impl Assembly {
    /// Adds the next chunk, and returns the checkpoint after the last chunk. The assembly is empty again after the last
    /// chunk or an error.
    pub(super) fn add(&mut self, chunk: &CheckpointChunk) -> Result<Option<Checkpoint>, String> {
        let Self { total_bytes, mut bytes } = std::mem::take(self);
        if chunk.total_bytes > CHECKPOINT_BYTES_MAX {
            let total = chunk.total_bytes;
            return Err(format!("a checkpoint of {total} bytes exceeds the limit of {CHECKPOINT_BYTES_MAX}"));
        }

        let is_same_checkpoint = bytes.is_empty() || chunk.total_bytes == total_bytes;
        let is_next = is_same_checkpoint && chunk.offset == bytes.len() as u64;
        let end = (bytes.len() + chunk.data.len()) as u64;
        if !is_next || chunk.data.is_empty() || end > chunk.total_bytes {
            return Err(format!("the chunk at byte {} does not continue its checkpoint", chunk.offset));
        }

        bytes.extend_from_slice(&chunk.data);
        if end < chunk.total_bytes {
            *self = Self { total_bytes: chunk.total_bytes, bytes };
            return Ok(None);
        }
        Checkpoint::decode(bytes.freeze()).map(Some).map_err(|_| "a checkpoint's chunks can't be decoded".to_owned())
    }
}

/// The checkpoint that is arriving on one connection. A sender has one such transfer at a time.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    stream: u64,
    assembly: Assembly,
}

/// What the receiver does after a chunk.
pub(super) enum Received {
    /// The checkpoint is incomplete or the chunk is invalid. The receiver sends this reply.
    Reply(Body),
    /// The checkpoint is complete. The receiver handles it as if it had come in one frame.
    Whole(Checkpoint),
}

impl Transfer {
    /// Adds a chunk of `stream`. Any chunks that were collected for another stream are dropped.
    pub(super) fn receive(&mut self, stream: u64, chunk: &CheckpointChunk) -> Received {
        if stream != self.stream {
            *self = Self { stream, assembly: Assembly::default() };
        }
        match self.assembly.add(chunk) {
            Ok(Some(checkpoint)) => Received::Whole(checkpoint),
            Ok(None) => Received::Reply(Body::Done(Done {})),
            Err(message) => Received::Reply(failed(&message)),
        }
    }

    /// Frees the chunks of a stream that its sender has given up.
    pub(super) fn close(&mut self, stream: u64) {
        if stream == self.stream {
            *self = Self::default();
        }
    }
}

/// Closes a stream when its transfer ends or is cancelled.
struct OpenStream<'a> {
    link: &'a Link,
    group: GroupId,
    number: u64,
}

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.link.close_stream(self.group, self.number);
    }
}

/// Sends a checkpoint for installation, and returns the reply. The peer has `limit` to reply to each message that has
/// arrived. Cancel safe.
pub(super) async fn send(
    link: &Link,
    group: GroupId,
    checkpoint: Checkpoint,
    limit: Duration,
) -> Result<Body, LinkError> {
    if checkpoint.data.len() <= WINDOW_CHUNKS * CHUNK_BYTES {
        return link.send(group, 0, Body::Checkpoint(checkpoint)).await?.receive_after_arrival(limit).await;
    }

    let _turn = link.transfer_turn().await;
    // openraft retries often while a peer is down, and splitting copies the checkpoint.
    if !link.is_up() {
        return Err(LinkError::Down { peer: link.peer() });
    }

    let stream = OpenStream { link, group, number: link.next_number() };
    let bytes = checkpoint.data.len();
    let mut reply = Body::Done(Done {});
    let mut chunks = split(checkpoint);
    let mut in_flight = VecDeque::new();
    // Keep the window full until every chunk has its reply. The last reply is the result of the installation.
    loop {
        for chunk in chunks.by_ref().take(WINDOW_CHUNKS - in_flight.len()) {
            in_flight.push_back(link.send(group, stream.number, Body::CheckpointChunk(chunk)).await?);
        }
        let Some(oldest) = in_flight.pop_front() else { break };
        reply = oldest.receive_after_arrival(limit).await?;
    }

    tracing::info!(%group, peer = %link.peer(), bytes, "sent a checkpoint in chunks");
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(bytes: usize) -> Checkpoint {
        Checkpoint { data: (0..bytes).map(|at| (at % 251) as u8).collect(), ..Checkpoint::default() }
    }

    #[test]
    fn chunks_join_to_the_same_checkpoint() {
        // The field's tag and length take 4 bytes, so the second size fills one chunk exactly.
        for (bytes, count) in [(10, 1), (CHUNK_BYTES - 4, 1), (CHUNK_BYTES - 3, 2), (3 * CHUNK_BYTES, 4)] {
            let mut assembly = Assembly::default();
            let mut results: Vec<_> = split(checkpoint(bytes)).map(|chunk| assembly.add(&chunk).unwrap()).collect();
            assert_eq!(results.len(), count, "{bytes} bytes");
            assert!(results.pop() == Some(Some(checkpoint(bytes))));
            assert!(results.iter().all(Option::is_none));
        }
    }

    #[test]
    fn a_chunk_that_does_not_continue_its_checkpoint_is_refused() {
        let chunks: Vec<_> = split(checkpoint(2 * CHUNK_BYTES)).collect();
        let second = || chunks[1].clone();
        for (chunk, cause) in [
            (chunks[0].clone(), "does not continue"),
            (chunks[2].clone(), "does not continue"),
            (CheckpointChunk { total_bytes: second().total_bytes + 1, ..second() }, "does not continue"),
            (CheckpointChunk { data: Bytes::new(), ..second() }, "does not continue"),
            (CheckpointChunk { data: vec![0; 2 * CHUNK_BYTES].into(), ..second() }, "does not continue"),
            (CheckpointChunk { total_bytes: CHECKPOINT_BYTES_MAX + 1, ..second() }, "exceeds the limit"),
        ] {
            let mut assembly = Assembly::default();
            assert!(assembly.add(&chunks[0]).unwrap().is_none());
            assert!(assembly.add(&chunk).is_err_and(|error| error.contains(cause)), "{cause}");
            assert_eq!(assembly.bytes.capacity(), 0);
        }
    }

    #[test]
    fn memory_follows_the_bytes_received_and_is_freed_with_the_stream() {
        let first = CheckpointChunk { total_bytes: CHECKPOINT_BYTES_MAX, offset: 0, data: vec![0; 100].into() };
        let mut transfer = Transfer::default();
        for stream in [7, 8] {
            assert!(matches!(transfer.receive(stream, &first), Received::Reply(Body::Done(_))));
        }
        transfer.close(7);
        assert!((100..1_000).contains(&transfer.assembly.bytes.capacity()));
        transfer.close(8);
        assert_eq!(transfer.assembly.bytes.capacity(), 0);
    }
}
