//! HTTP/2 below the gRPC services: connections, metered bodies and response queues.

pub(crate) mod bodies;
pub(crate) mod connection;
mod deadline;
pub(crate) mod publish_decoder;
pub(crate) mod queue;
pub(crate) mod too_large;
