//! The node-wide journal: the recent log of all groups, in a ring of recycled files, made durable by one sync for
//! everything that waits.
//!
//! `writer` turns queued operations into frames of the `active` file; `output` takes them to the disk, `direct` past the
//! page cache when they are few; `ring` says which file is next; `header` is what a file begins with; `witness` says
//! elsewhere how far the newest one got; `scan` walks frames. `recovery` rebuilds everything from what the files hold:
//! `found` says which are in use, `replay` and `places` make groups of their frames.

pub(crate) mod active;
pub(crate) mod batch;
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
