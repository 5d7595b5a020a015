//! Reads the records below a replica's local start, block by block, and downloads ahead of its position.

use busbar_machine::remote::frames;
use busbar_macros::boxed;
use busbar_proto::{LogIndex, Offset, Refusal};
use bytes::Bytes;

use super::with_tree;
use crate::{
    env::BucketError,
    partition::{
        Replica,
        log::{Cursor, Read, Selection, collect_merged},
    },
    raft::group::StoredEntry,
    remote::{Block, Tree},
};

/// A reader downloads ahead this many times what it has read, so that a single lookup downloads nothing in vain.
const PREFETCH_FACTOR: u64 = 8;
const PREFETCH_BYTES_MAX: u64 = 32 << 20;
/// A read of at least this fraction (1/n) of its block shares the block's memory.
const SHARED_FRACTION: usize = 3;

/// What a reader keeps between its reads from the bucket. The blocks themselves stay in the node's cache.
#[derive(Default)]
pub(in crate::partition) struct RemoteReader {
    read_bytes: u64,
    /// A failure that [`Self::download`] has met at an offset, for the next read.
    failure: Option<Box<(Offset, Refusal)>>,
}

impl RemoteReader {
    /// Waits until a read from `offset` would not wait. Cancel safe: the download goes on.
    pub(in crate::partition) async fn download(&mut self, replica: &Replica, offset: Offset) {
        if self.failure.as_ref().is_none_or(|failure| failure.0 != offset) {
            self.failure = block_at(replica, offset).await.err().map(|refusal| Box::new((offset, refusal)));
        }
    }

    /// Reads from `offset`, at most to the end of its block. Cancel safe.
    pub(in crate::partition) async fn read(
        &mut self,
        replica: &Replica,
        offset: Offset,
        selection: Selection<'_>,
    ) -> Result<Read, Refusal> {
        if let Some((_, refusal)) = self.failure.take().map(|failure| *failure).filter(|(at, _)| *at == offset) {
            return Err(refusal);
        }

        let (tree, block, bytes) = block_at(replica, offset).await?;
        let (entries, is_last) = entries_of(&tree, &block, &bytes, offset, selection.max_bytes)
            .map_err(|error| super::refusal(replica, &error))?;

        let ahead = self.read_bytes.saturating_mul(PREFETCH_FACTOR).min(PREFETCH_BYTES_MAX);
        tree.prefetch(replica.partition(), block.extent.end..replica.remote_only().end, ahead);
        self.read_bytes += entries.iter().map(|entry| entry.body.len() as u64).sum::<u64>();

        // The whole block is below the last stable offset, whatever a replica that is catching up takes that to be.
        let mut read = collect_merged(&entries, offset, Selection { end: block.extent.end, ..selection })?;
        if is_last {
            tree.release(&block);
            read.next = Cursor::at(block.extent.end);
        }
        Ok(read)
    }
}

#[boxed]
async fn block_at(replica: &Replica, offset: Offset) -> Result<(Tree, Block, Bytes), Refusal> {
    let read = |tree: Tree| async move {
        let block = tree.block_at(replica.partition(), offset).await?;
        tree.load(&block).await.map(|bytes| (tree, block, bytes))
    };
    with_tree(replica, offset.advance(1), read).await
}

/// About `max_bytes` of a block, and whether that is its end. A small part is copied, because a slow client would
/// otherwise keep the whole block in memory.
fn entries_of(
    tree: &Tree,
    block: &Block,
    bytes: &Bytes,
    from: Offset,
    max_bytes: usize,
) -> Result<(Vec<StoredEntry>, bool), BucketError> {
    // The head and then the body of each entry.
    let mut pieces = Vec::new();
    let mut total = 0;
    let mut is_last = true;
    for frame in frames(bytes, from..block.extent.end) {
        let (head, body) = frame.map_err(|error| tree.damaged(block, error))?;
        if total > 0 && total + body.len() > max_bytes {
            is_last = false;
            break;
        }

        pieces.extend([head, body]);
        total += body.len();
    }

    let mut entries = Vec::with_capacity(pieces.len() / 2);
    let index = LogIndex::default(); // these entries are in no Raft log
    let is_small = total < bytes.len() / SHARED_FRACTION;
    if is_small {
        let mut copy = Bytes::from(pieces.concat());
        for [head, body] in pieces.as_chunks().0 {
            let head = copy.split_to(head.len());
            let body = copy.split_to(body.len());
            entries.push(StoredEntry { index, head, body, body_start: None });
        }
    } else {
        for [head, body] in pieces.as_chunks().0 {
            entries.push(StoredEntry {
                index,
                head: bytes.slice_ref(head),
                body: bytes.slice_ref(body),
                body_start: None,
            });
        }
    }
    Ok((entries, is_last))
}
