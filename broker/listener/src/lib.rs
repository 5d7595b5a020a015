//! The client protocols. A listener translates requests and enforces limits; it makes no other decisions.

mod authenticate;
pub mod connection;
pub mod grpc;
pub mod http;
pub mod kafka;
