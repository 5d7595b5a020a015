//! Typed events, as Protobuf.

use std::ops::Deref;

use prost::{DecodeError, Message};

use crate::{ConsumedRecord, FromJob, HandlerError, Job, Record};

/// A handler's argument that is decoded from the record's value. A record that does not decode becomes a dead letter,
/// with the reason. So does a null value, which deletes a key, unless the argument is an `Option<Protobuf<T>>`.
///
/// ```
/// use busbar_client::{HandlerError, Protobuf};
///
/// #[derive(prost::Message)]
/// struct Order {
///     #[prost(uint64, tag = "1")]
///     cents: u64,
/// }
///
/// async fn charge(Protobuf(order): Protobuf<Order>) -> Result<(), HandlerError> {
///     println!("{} cents", order.cents);
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Protobuf<T>(pub T);

impl<T> Deref for Protobuf<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Message + Default> FromJob for Protobuf<T> {
    fn from_job(job: &Job) -> Result<Self, HandlerError> {
        Option::<Self>::from_job(job)?.ok_or_else(|| HandlerError::reject("its value can't be decoded: it is null"))
    }
}

impl<T: Message + Default> FromJob for Option<Protobuf<T>> {
    fn from_job(job: &Job) -> Result<Self, HandlerError> {
        match job.protobuf() {
            Ok(message) => Ok(message.map(Protobuf)),
            Err(error) => Err(HandlerError::reject(format!("its value can't be decoded: {error}"))),
        }
    }
}

impl Record {
    /// A record with this message as its value, and the header `content-type`.
    pub fn protobuf(message: &impl Message) -> Self {
        Self::new(message.encode_to_vec()).header("content-type", "application/protobuf")
    }
}

impl ConsumedRecord {
    /// Decodes the value as Protobuf. A null value, which deletes a key, is `None`. An empty value is the message with
    /// all fields at their defaults.
    ///
    /// # Errors
    /// The value is not Protobuf, or a field has another type.
    pub fn protobuf<T: Message + Default>(&self) -> Result<Option<T>, DecodeError> {
        // From `Bytes`, so that fields of that type are not copied.
        (!self.is_null()).then(|| T::decode(self.value().clone())).transpose()
    }
}
