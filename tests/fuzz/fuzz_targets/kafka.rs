//! Fuzzes Kafka's codec. Any frame gives a message or an error, and a decoded message round-trips.
#![no_main]

use busbar_kafka::{
    Embedded, Limits, Request, RequestHeader, Response,
    messages::{ConsumerProtocolAssignment, ConsumerProtocolSubscription},
};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

/// Low enough for short inputs to reach.
const LIMITS: Limits = Limits { max_elements: 500, max_decoded_bytes: 32 << 10 };

fn request(header: &RequestHeader, body: Bytes) {
    let Ok(request) = Request::decode(header, body, LIMITS) else { return };
    let encoded = request.encode(header.api_version, header.correlation_id, header.client_id.as_deref());
    let mut frame = encoded.into_bytes().slice(4..);
    assert_eq!(RequestHeader::decode(&mut frame).as_ref(), Ok(header));
    assert_eq!(Request::decode(header, frame, LIMITS), Ok(request));
}

/// The header only chooses the API and the version.
fn response(header: &RequestHeader, frame: Bytes) {
    let (Ok(api), version) = (header.api(), header.api_version) else { return };
    let Ok((correlation_id, response)) = Response::decode(api, version, frame, LIMITS) else { return };
    let frame = response.encode(version, correlation_id).into_bytes().slice(4..);
    assert_eq!(Response::decode(api, version, frame, LIMITS), Ok((correlation_id, response)));
}

fn embedded<T: Embedded + PartialEq>(bytes: Bytes) {
    if let Ok(message) = T::decode(bytes, LIMITS) {
        assert!(T::decode(message.encode(T::MAX_VERSION), LIMITS) == Ok(message));
    }
}

fuzz_target!(|bytes: &[u8]| {
    let mut frame = Bytes::copy_from_slice(bytes);
    embedded::<ConsumerProtocolSubscription>(frame.clone());
    embedded::<ConsumerProtocolAssignment>(frame.clone());
    if let Ok(header) = RequestHeader::decode(&mut frame) {
        request(&header, frame.clone());
        response(&header, frame);
    }
});
