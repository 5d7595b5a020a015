//! The protocol between nodes, `busbar.peer.v1`, generated from `proto/peer.proto`.
//!
//! The crate is not published, so its messages can gain fields. Older nodes ignore a new field. They close the
//! connection on a new kind of frame, so one is sent only at the feature level that introduced it.

#![allow(missing_docs, clippy::all, clippy::disallowed_methods, unreachable_pub)]

tonic::include_proto!("busbar.peer.v1");
