//! The start of what consumers put into a classic group's opaque bytes: the topics of a subscription, and the
//! partitions of an assignment. It serves descriptions and the deletion of offsets, never a rebalance.
//!
//! ```text
//!   subscription   version(2) count(4) [ length(2) topic ] ...
//!   assignment     version(2) count(4) [ length(2) topic count(4) [ partition(4) ] ] ...
//! ```

use bytes::{Buf as _, BufMut as _, Bytes};

/// The protocol type of consumers.
pub const CONSUMER: &str = "consumer";

/// The topics of a subscription; `None` if the bytes are none.
pub fn topics(mut metadata: &[u8]) -> Option<Vec<String>> {
    metadata.try_get_i16().ok()?;
    array(&mut metadata, text)
}

/// The partitions of an assignment, by topic; `None` if the bytes are none.
pub fn partitions(mut assignment: &[u8]) -> Option<Vec<(String, Vec<u32>)>> {
    assignment.try_get_i16().ok()?;
    array(&mut assignment, |rest| Some((text(rest)?, array(rest, |rest| rest.try_get_u32().ok())?)))
}

/// A subscription of version 0, without user data.
pub fn subscription<'a>(topics: impl ExactSizeIterator<Item = &'a str>) -> Bytes {
    message(topics, put_text)
}

/// An assignment of version 0, without user data.
pub fn assignment<'a>(topics: impl ExactSizeIterator<Item = (&'a str, &'a [u32])>) -> Bytes {
    message(topics, |out, (topic, partitions)| {
        put_text(out, topic);
        out.put_u32(partitions.len() as u32);
        partitions.iter().for_each(|partition| out.put_u32(*partition));
    })
}

fn message<T>(elements: impl ExactSizeIterator<Item = T>, put: impl Fn(&mut Vec<u8>, T)) -> Bytes {
    let mut out = vec![0, 0];
    out.put_u32(elements.len() as u32);
    elements.for_each(|element| put(&mut out, element));
    out.put_i32(-1);
    out.into()
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len() as u16);
    out.put_slice(text.as_bytes());
}

/// Each element takes bytes, so the input bounds the result whatever count it declares.
fn array<T>(rest: &mut &[u8], element: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..rest.try_get_u32().ok()?).map(|_| element(rest)).collect()
}

fn text(rest: &mut &[u8]) -> Option<String> {
    let length = rest.try_get_u16().ok()?;
    std::str::from_utf8(rest.split_off(..usize::from(length))?).ok().map(str::to_owned)
}
