//! The node-wide journal: the recent log of all groups in a ring of recycled files. One sync covers all pending writes.
//!
//! | module | job |
//! |---|---|
//! | `queue` | operations that wait for the writer |
//! | `writer`, `batch`, `batch_limit`, `active` | turning operations into frames of the active file |
//! | `output`, `direct` | writing and syncing a batch; direct I/O for small ones |
//! | `ring`, `file`, `file_size` | which files exist, which one is next, and how large they are |
//! | `header`, `superblock` | the hard state at the start of each file, and at the newest file's durable end |
//! | `reader` | reading entries back |
//! | `recovery` | rebuilding all groups at startup |

pub(crate) mod active;
pub(crate) mod batch;
mod batch_limit;
pub(crate) mod direct;
pub(crate) mod file;
pub(crate) mod file_size;
pub(crate) mod header;
pub(crate) mod output;
pub(crate) mod queue;
pub(crate) mod reader;
pub(crate) mod recovery;
pub(crate) mod ring;
pub(crate) mod superblock;
pub(crate) mod writer;
