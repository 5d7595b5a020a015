//! Tests of the limits, of malformed input, and of what is not copied.

use std::io::IoSlice;

use bytes::{Buf as _, Bytes};
use proptest::prelude::*;

use super::{Random, Sample as _};
use crate::{
    ApiKey, Chunks, DecodeError, Embedded as _, Limits, Request, RequestHeader, Response, Secret,
    messages::{
        ConsumerProtocolSubscription, DeleteGroupsRequest, FetchRequest, FetchResponse, HeartbeatRequest,
        ProduceRequest, SaslAuthenticateRequest,
        fetch::{FetchableTopicResponse, PartitionData},
        produce::{PartitionProduceData, TopicProduceData},
    },
};

fn decode_body(api: ApiKey, api_version: i16, body: &[u8], limits: Limits) -> Result<Request, DecodeError> {
    let header = RequestHeader { api_key: api.code(), api_version, ..Default::default() };
    Request::decode(&header, Bytes::copy_from_slice(body), limits)
}

fn decode(mut frame: Bytes, limits: Limits) -> Result<Request, DecodeError> {
    Request::decode(&RequestHeader::decode(&mut frame)?, frame, limits)
}

fn encode(request: impl Into<Request>, version: i16) -> Bytes {
    request.into().encode(version, 0, None).into_bytes().slice(4..)
}

#[test]
fn malformed_requests_are_refused_with_their_cause() {
    use DecodeError::{Malformed, Truncated};
    // Version 2 is flexible, and starts with the header's tagged fields.
    let cases: [(i16, &[u8], DecodeError); 9] = [
        (0, &[0x7f, 0xff, 0xff, 0xff], Truncated),
        (0, &[0, 0, 0, 1, 0x7f, 0xff], Truncated),
        (0, &[0xff; 4], Malformed("a null in a field that needs a value")),
        (0, &[0, 0, 0, 1, 0, 1, 0xff], Malformed("a string that is not UTF-8")),
        (2, &[0, 0xff, 0xff, 0xff, 0xff, 0x0f], Truncated),
        (2, &[0, 0xff, 0xff, 0xff, 0xff, 0x10], Malformed("a varint of more than 32 bits")),
        (2, &[0, 2, 0x81, 0x80, 0x02], Malformed("a string of over 32767 bytes")),
        (2, &[0xff, 0xff, 0xff, 0xff, 0x0f], Truncated),
        (3, &[], DecodeError::UnsupportedVersion { api: ApiKey::DeleteGroups, version: 3 }),
    ];
    for (version, body, error) in cases {
        assert_eq!(decode_body(ApiKey::DeleteGroups, version, body, Limits::default()), Err(error), "{body:?}");
    }
}

#[test]
fn elements_and_memory_are_limited_across_the_whole_request() {
    let topic = TopicProduceData { partition_data: vec![PartitionProduceData::default(); 4], ..Default::default() };
    let frame = encode(ProduceRequest { topic_data: vec![topic; 2], ..Default::default() }, 9);
    let elements = |max_elements| decode(frame.clone(), Limits { max_elements, ..Limits::default() }).map(drop);
    assert_eq!((elements(10), elements(9)), (Ok(()), Err(DecodeError::TooManyElements(9))));

    let frame = encode(DeleteGroupsRequest { groups_names: vec!["a".repeat(100); 3] }, 2);
    let bytes = |max_decoded_bytes| decode(frame.clone(), Limits { max_decoded_bytes, ..Limits::default() }).map(drop);
    let size = 3 * (100 + size_of::<String>());
    assert_eq!((bytes(size), bytes(size - 1)), (Ok(()), Err(DecodeError::TooLarge(size - 1))));
}

#[test]
fn unknown_tags_and_fields_of_newer_subscriptions_are_skipped() {
    let tag = [1, 99, 2, 0xaa, 0xbb];
    let body = [&tag[..], &[2, 2, b'g'], &tag].concat();
    let expected = DeleteGroupsRequest { groups_names: vec!["g".into()] };
    assert_eq!(decode_body(ApiKey::DeleteGroups, 2, &body, Limits::default()), Ok(expected.into()));

    let subscription = ConsumerProtocolSubscription::sample(&mut Random(3));
    let newer = [&[0, 9], &subscription.encode(3)[2..], b"more"].concat();
    assert_eq!(ConsumerProtocolSubscription::decode(newer.into(), Limits::default()), Ok(subscription));
}

#[test]
fn records_are_not_copied_in_either_direction() {
    let batches = [Bytes::from(vec![1; 100]), Bytes::from(vec![2; 200])];
    let partition = PartitionData { records: Some(batches.to_vec().into()), ..Default::default() };
    let topic = FetchableTopicResponse { partitions: vec![partition], ..Default::default() };
    let sent = Response::from(FetchResponse { responses: vec![topic], ..Default::default() }).encode(12, 0);
    assert!(batches.iter().all(|batch| sent.iter().any(|chunk| chunk.as_ptr() == batch.as_ptr())));

    let frame = sent.into_bytes().slice(4..);
    let (_, received) = Response::decode(ApiKey::Fetch, 12, frame.clone(), Limits::default()).unwrap();
    let records = FetchResponse::try_from(received).unwrap().responses[0].partitions[0].records.clone();
    let records = records.unwrap().into_bytes();
    assert!(records == batches.concat());
    assert!(frame.as_ptr_range().contains(&records.as_ptr()));
}

#[test]
fn chunks_are_consumed_across_their_boundaries() {
    let mut chunks: Chunks = ["ab", "", "cde", "f"].into_iter().map(Bytes::from).collect();
    chunks.advance(3);
    let mut slices = [IoSlice::new(&[]); 4];
    assert_eq!((chunks.chunks_vectored(&mut slices), &*slices[0], &*slices[1]), (2, &b"de"[..], &b"f"[..]));
    chunks.advance(2);
    assert_eq!((chunks.remaining(), chunks.chunk()), (1, &b"f"[..]));
}

#[test]
fn a_string_over_the_limit_is_cut_and_a_secret_is_not_shown() {
    let frame = encode(HeartbeatRequest { group_id: "é".repeat(20_000), ..Default::default() }, 0);
    assert_eq!(HeartbeatRequest::try_from(decode(frame, Limits::default()).unwrap()).unwrap().group_id.len(), 32_766);
    let request = SaslAuthenticateRequest { auth_bytes: Secret("pencil".into()) };
    assert!(!format!("{request:?}").contains("pencil"));
}

proptest! {
    #[test]
    fn no_prefix_of_a_request_decodes_and_no_changed_byte_panics(seed: u64, version in 4..=18_i16, byte: u8) {
        let frame = encode(FetchRequest::sample(&mut Random(seed)), version);
        for position in 0..frame.len() {
            prop_assert_eq!(decode(frame.slice(..position), Limits::default()), Err(DecodeError::Truncated));
            let mut changed = frame.to_vec();
            changed[position] = byte;
            drop(decode(changed.into(), Limits::default()));
        }
    }
}
