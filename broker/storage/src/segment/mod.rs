//! Segments: immutable files that hold one group's older, committed entries.
//!
//! | module | job |
//! |---|---|
//! | `file`, `index`, `positions`, `origin` | the formats: one segment, its sparse and dense indexes, and its file name |
//! | `set`, `list`, `store`, `shared_files` | state: a group's segments, the open segments, the shared journal files |
//! | `directory`, `merge_marker`, `view` | a group's directory: listing, removal, and a consistent view for readers |
//! | `reader`, `verify` | reads, searches and integrity checks |
//! | `writer`, `direct_writer`, `unsynced`, `builder` | appending to the newest segment, and building a replacement |

pub(crate) mod builder;
pub(crate) mod direct_writer;
pub(crate) mod directory;
pub(crate) mod file;
pub(crate) mod index;
pub(crate) mod list;
pub(crate) mod merge_marker;
pub(crate) mod origin;
pub(crate) mod positions;
pub(crate) mod reader;
pub(crate) mod set;
pub(crate) mod shared_files;
pub(crate) mod store;
pub(crate) mod unsynced;
pub(crate) mod verify;
pub(crate) mod view;
pub(crate) mod writer;
