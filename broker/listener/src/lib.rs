//! The client protocols. A listener translates requests and enforces limits. The Kafka listener also has the rules
//! that only Kafka's protocol needs, such as the sequence at which an unknown producer may resume.

mod authenticate;
pub mod connection;
pub mod grpc;
pub mod http;
pub mod kafka;
