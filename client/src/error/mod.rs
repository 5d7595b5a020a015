//! The errors, one enum per operation. Each reports whether the operation may be retried and whether it certainly had
//! no side effects. Messages say what failed, where, and what to do; causes keep their types.

mod consumer;
mod producer;
mod reading;

pub use self::{
    consumer::ConsumeError,
    producer::{DeliveryError, PublishError, SendError, TrySendError},
    reading::{LookupError, TableError},
};
pub use crate::cluster::error::{ClientError, EnvironmentError, TransportError};
