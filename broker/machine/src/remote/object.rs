//! Builds an object for the bucket: blocks of batches, and then the footer that lists them.

use busbar_planted::bound;
use busbar_proto::{Offset, PartitionId};
use bytes::{Bytes, BytesMut};

use super::{Extent, LoggedBatch, ObjectId, Part, PartKind, Place, encode_list};

/// A block is what a reader downloads at once. Only one with a single batch is larger.
const BLOCK_BYTES: usize = 2 << 20;
/// A larger batch is not copied. A smaller one could keep many times its size in memory.
const COPIED_BYTES_MAX: usize = 128 << 10;
/// The most that a frame adds to its batch.
const FRAME_BYTES_MAX: usize = 128;

/// An object that is ready to be stored.
#[derive(Clone, Debug)]
pub struct NewObject {
    /// The object's footer.
    pub part: Part,
    /// The object's bytes.
    pub chunks: Vec<Bytes>,
}

/// An object that is being built.
#[derive(Debug)]
pub struct ObjectWriter {
    id: ObjectId,
    blocks: Vec<Part>,
    chunks: Vec<Bytes>,
    /// Where the open block begins.
    position: u64,
    open: Option<Extent>,
    /// The open block has these, and then the buffer.
    open_chunks: Vec<Bytes>,
    buffer: BytesMut,
}

impl ObjectWriter {
    /// An empty object.
    pub fn new(id: ObjectId) -> Self {
        let (blocks, chunks, open_chunks, buffer) = Default::default();
        Self { id, blocks, chunks, position: 0, open: None, open_chunks, buffer }
    }

    /// The object's length so far.
    pub fn bytes(&self) -> u64 {
        self.position + self.open_bytes() as u64
    }

    fn open_bytes(&self) -> usize {
        self.open_chunks.iter().map(Bytes::len).sum::<usize>() + self.buffer.len()
    }

    /// Makes `offset` of `partition` the next one.
    pub fn seek(&mut self, partition: PartitionId, offset: Offset) {
        if self.open.is_none_or(|open| (open.partition, open.end) != (partition, offset)) {
            self.close_block();
            self.open = Some(Extent::empty(partition, offset));
        }
    }

    /// Adds the next batch of the partition. Offsets before it that have none become a gap.
    pub fn push(&mut self, batch: &LoggedBatch) {
        let Some(mut open) = self.open else { unreachable!("a batch follows a seek") };
        let frame_bytes = batch.body_bytes() + FRAME_BYTES_MAX;
        // `bound` selects the smaller limit in some simulated runs.
        let block_bytes = bound(BLOCK_BYTES, 1 << 10);
        let is_copied = batch.batch.len() <= bound(COPIED_BYTES_MAX, 128);

        let is_block_full = self.open_bytes() > 0 && self.open_bytes() + frame_bytes > block_bytes;
        if is_block_full {
            let copied_bytes = self.buffer.len();
            self.close_block();
            open = Extent::empty(open.partition, open.end);
            // The next block is probably like the closed one, so reserve as much and some slack.
            let slack_bytes = copied_bytes.min(COPIED_BYTES_MAX);
            self.buffer.reserve((copied_bytes + slack_bytes).min(block_bytes));
        }

        batch.put_frame_with(&mut self.buffer, |out| {
            if is_copied {
                out.extend_from_slice(&batch.batch)
            } else {
                // A large batch becomes a chunk of its own, after the bytes that are buffered so far.
                let buffered = out.split().freeze();
                self.open_chunks.extend([buffered, batch.batch.clone()])
            }
        });

        open.extend(&Extent {
            end: batch.summary.next_offset(),
            first_append_ms: batch.stamped_ms,
            last_append_ms: batch.stamped_ms,
            // A transaction's marker has no record that a search by time should find.
            latest_time_ms: if batch.summary.is_marker() { i64::MIN } else { batch.summary.latest_time_ms() },
            ..open
        });
        self.open = Some(open);
    }

    /// Covers the partition's offsets below `end`, which have no further batch.
    pub fn skip_to(&mut self, end: Offset) {
        if let Some(open) = &mut self.open {
            open.end = open.end.max(end);
        }
    }

    fn close_block(&mut self) {
        let Some(open) = self.open.take().filter(|open| open.start < open.end) else { return };
        self.open_chunks.push(std::mem::take(&mut self.buffer).freeze());
        let place = Place::of(self.id, self.position, &self.open_chunks);
        let extents = vec![Extent { bytes: place.length, ..open }];
        self.blocks.push(Part { place, kind: PartKind::Block, rank: 0, has_foreign: false, extents });
        self.position = place.end();
        self.chunks.extend(self.open_chunks.drain(..).filter(|chunk| !chunk.is_empty()));
    }

    /// Adds the footer; `None` if the object covers no offset.
    pub fn finish(mut self, rank: u32) -> Option<NewObject> {
        self.close_block();
        if self.blocks.is_empty() {
            return None;
        }
        let footer = encode_list(&self.blocks);
        let part = Part::parent(
            Place::of(self.id, self.position, std::slice::from_ref(&footer)),
            PartKind::Footer,
            rank,
            &self.blocks,
        );

        self.chunks.push(footer);
        Some(NewObject { part, chunks: self.chunks })
    }
}
