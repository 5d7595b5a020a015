//! JSON whose shape a client chooses, within bounded memory.

mod read;
mod write;

pub(crate) use self::{
    read::{Items, Members, brief, has_more_items},
    write::{Base64, WHOLE_BYTES_MAX, encode, stream},
};
