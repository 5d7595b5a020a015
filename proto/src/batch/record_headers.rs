//! A record's headers. A header takes from 2 bytes in a batch and 72 as a [`RecordHeader`], so a long list can stay
//! *packed*: it is kept as it is encoded, and read again for each use.
//!
//! Invariant: packed bytes were checked when their record was read.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::varint;

/// How many entries of `Packed::values` are allocated together.
const PAGE_SLOTS: usize = 64;

static EMPTY: Bytes = Bytes::new();

type Page = OnceLock<Box<[OnceLock<Bytes>]>>;

/// A record's header.
#[derive(Clone, Debug)]
pub struct RecordHeader {
    /// Invariant: valid UTF-8, checked during parsing.
    key: Bytes,
    /// The value.
    pub value: Option<Bytes>,
    /// Set if this one `RecordHeader` stands for all of the record's headers.
    packed: Option<Arc<Packed>>,
}

#[derive(Debug)]
struct Packed {
    encoded: Bytes,
    count: usize,
    /// A cache of the values that were asked for as `&Bytes`, because such a reference needs a `Bytes` to point to.
    values: Box<[Page]>,
}

impl RecordHeader {
    /// The name.
    pub fn key(&self) -> &str {
        std::str::from_utf8(&self.key).unwrap_or_default()
    }

    pub(super) fn new(key: Bytes, value: Option<Bytes>) -> Self {
        Self { key, value, packed: None }
    }

    pub(super) fn packed(encoded: Bytes, count: usize) -> Self {
        let values = vec![Page::new(); count.div_ceil(PAGE_SLOTS)].into();
        Self { key: Bytes::new(), value: None, packed: Some(Arc::new(Packed { encoded, count, values })) }
    }

    pub(super) fn detached(&self) -> Self {
        match &self.packed {
            Some(packed) => Self::packed(Bytes::copy_from_slice(&packed.encoded), packed.count),
            None => Self::new(Bytes::copy_from_slice(&self.key), self.value.as_deref().map(Bytes::copy_from_slice)),
        }
    }
}

impl PartialEq for RecordHeader {
    fn eq(&self, other: &Self) -> bool {
        HeaderSlices::of(std::slice::from_ref(self)).eq(HeaderSlices::of(std::slice::from_ref(other)))
    }
}

impl Eq for RecordHeader {}

/// Iterates over the names and values of a record's headers, without allocating. `None` is a null value.
#[derive(Clone, Debug, Default)]
pub struct HeaderSlices<'a> {
    listed: &'a [RecordHeader],
    encoded: &'a [u8],
    left: usize,
}

impl<'a> HeaderSlices<'a> {
    pub(super) fn of(headers: &'a [RecordHeader]) -> Self {
        match packed(headers) {
            Some(packed) => Self { listed: &[], encoded: &packed.encoded, left: packed.count },
            None => Self { listed: headers, encoded: &[], left: headers.len() },
        }
    }

    /// The bytes of the remaining names and values; if they are packed, also of their lengths.
    pub fn bytes(&self) -> usize {
        let bytes = |header: &RecordHeader| header.key.len() + header.value.as_ref().map_or(0, Bytes::len);
        self.encoded.len() + self.listed.iter().map(bytes).sum::<usize>()
    }

    /// Reads the next packed name or value. `None` for a null value, whose length is -1.
    fn field(&mut self) -> Option<&'a [u8]> {
        let (length, taken) = varint::get_i32(self.encoded).ok()?;
        self.encoded = &self.encoded[taken..];
        self.encoded.split_off(..usize::try_from(length).ok()?)
    }
}

impl<'a> Iterator for HeaderSlices<'a> {
    type Item = (&'a str, Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        if let Some(header) = self.listed.split_off_first() {
            return Some((header.key(), header.value.as_deref()));
        }

        let name = std::str::from_utf8(self.field()?).ok()?;
        let value = self.field();
        Some((name, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for HeaderSlices<'_> {}

/// The `value` that [`HeaderSlices`] returned at `index`, as shared bytes.
pub(super) fn shared<'a>(headers: &'a [RecordHeader], index: usize, value: Option<&[u8]>) -> Option<&'a Bytes> {
    let Some(Packed { encoded, values, .. }) = packed(headers) else { return headers[index].value.as_ref() };
    let value = value?;
    if value.is_empty() {
        return Some(&EMPTY);
    }

    let page = values[index / PAGE_SLOTS].get_or_init(|| vec![OnceLock::new(); PAGE_SLOTS].into());
    Some(page[index % PAGE_SLOTS].get_or_init(|| encoded.slice_ref(value)))
}

/// The value of the last header with this name.
pub(super) fn last<'a>(headers: &'a [RecordHeader], name: &str) -> Option<&'a Bytes> {
    if packed(headers).is_none() {
        return headers.iter().rfind(|header| header.key == name)?.value.as_ref();
    }
    let (index, (_, value)) = HeaderSlices::of(headers).enumerate().filter(|(_, (key, _))| *key == name).last()?;
    shared(headers, index, value)
}

fn packed(headers: &[RecordHeader]) -> Option<&Packed> {
    headers.first()?.packed.as_deref()
}

#[cfg(test)]
mod tests {
    use crate::batch::{BatchBuilder, BatchOptions, ProducerState, records};

    #[test]
    fn packed_headers_read_like_listed_ones() {
        let texts: Vec<String> = (0..200).map(|number| number.to_string()).collect();
        let value = |at: usize| [None, Some(&b""[..]), Some(texts[at].as_bytes())][at % 3];
        let headers = (0..200).map(|at| (texts[at % 70].as_str(), value(at)));
        let mut builder = BatchBuilder::new(BatchOptions::default());
        builder.push_nullable(0, None, None, headers.clone()).unwrap();
        let all = records(builder.build(ProducerState::NONE)).unwrap();
        let [listed, packed] = [all.clone(), all.clone().packed()].map(|mut all| all.next().unwrap().unwrap());
        assert_eq!((listed.headers.len(), packed.headers.len()), (200, 1));
        for view in &[packed.detached(), packed] {
            assert!(view.header_slices().eq(headers.clone()));
            assert!(texts.iter().all(|name| view.header(name) == listed.header(name)));
            assert!(view.shared_headers().eq(listed.shared_headers()));
        }
        assert_eq!([199, 200].map(|limit| all.clone().headers_max(limit).verify().is_ok()), [false, true]);
    }
}
