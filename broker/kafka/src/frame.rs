//! Headers, and whole requests and responses.

use bytes::Bytes;

use crate::field::Field;
use crate::messages::{ConsumerProtocolAssignment, ConsumerProtocolSubscription};
use crate::reader::Reader;
use crate::writer::Writer;
use crate::{ApiKey, Chunks, DecodeError, Limits, Request, Response};

/// The `flexible` argument for data that has no compact lengths or tagged fields in any version: the fields of a
/// [`RequestHeader`], and [`Embedded`] messages.
const NOT_FLEXIBLE: bool = false;

/// Ties a request's type to its API and to its response's type.
pub trait ApiRequest: Into<Request> {
    /// The API.
    const KEY: ApiKey;
    /// The type of the response to this request.
    type Response: Into<Response> + TryFrom<Response, Error = ApiKey>;
}

/// The part of a request's header that is the same in every version, so that even an unsupported request has one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API's key, which may be unknown.
    pub api_key: i16,
    /// The version of the request, and of its response.
    pub api_version: i16,
    /// Repeated in the response.
    pub correlation_id: i32,
    /// What the client calls itself.
    pub client_id: Option<String>,
}

impl RequestHeader {
    /// Takes the header off the front of `frame`. The rest is for [`Request::decode`].
    pub fn decode(frame: &mut Bytes) -> Result<Self, DecodeError> {
        let bytes = std::mem::take(frame);
        let mut reader = Reader::new(bytes, 0, NOT_FLEXIBLE, Limits::default());
        let header = Self {
            api_key: Field::read(&mut reader)?,
            api_version: Field::read(&mut reader)?,
            correlation_id: Field::read(&mut reader)?,
            client_id: Field::read(&mut reader)?,
        };

        *frame = reader.into_rest();
        Ok(header)
    }

    /// The API, if it is supported in this version.
    pub fn api(&self) -> Result<ApiKey, DecodeError> {
        let api = ApiKey::from_code(self.api_key).ok_or(DecodeError::UnsupportedApi(self.api_key))?;
        require_version(api, self.api_version).map(|()| api)
    }
}

fn require_version(api: ApiKey, version: i16) -> Result<(), DecodeError> {
    if api.versions().contains(&version) { Ok(()) } else { Err(DecodeError::UnsupportedVersion { api, version }) }
}

impl Request {
    /// Decodes what [`RequestHeader::decode`] left of a frame. Bytes after the body are ignored, as Kafka does.
    pub fn decode(header: &RequestHeader, rest: Bytes, limits: Limits) -> Result<Self, DecodeError> {
        let api = header.api()?;
        let mut reader = Reader::new(rest, header.api_version, api.is_flexible(header.api_version), limits);
        // In a flexible version, `rest` begins with the header's tagged fields.
        reader.skip_tagged_fields()?;
        Self::read(api, &mut reader)
    }

    /// Encodes the request as a frame, including the length prefix.
    pub fn encode(&self, version: i16, correlation_id: i32, client_id: Option<&str>) -> Chunks {
        let api = self.api_key();
        let mut writer = Writer::frame(version, NOT_FLEXIBLE);
        api.code().write(&mut writer);
        version.write(&mut writer);
        correlation_id.write(&mut writer);
        client_id.map(str::to_owned).write(&mut writer);

        // The flexible encoding begins only after the client id, with the header's tagged fields.
        writer.flexible = api.is_flexible(version);
        writer.tagged_fields(&[]);
        self.write(&mut writer);
        writer.finish_frame()
    }
}

impl Response {
    /// Decodes a frame without its length into the correlation id and the body.
    pub fn decode(api: ApiKey, version: i16, frame: Bytes, limits: Limits) -> Result<(i32, Self), DecodeError> {
        require_version(api, version)?;
        let mut reader = Reader::new(frame, version, api.is_flexible(version), limits);
        let correlation_id = i32::read(&mut reader)?;
        if has_tagged_response_header(api) {
            reader.skip_tagged_fields()?;
        }

        let body = Self::read(api, &mut reader)?;
        Ok((correlation_id, body))
    }

    /// Encodes the response as a frame, including the length prefix.
    pub fn encode(&self, version: i16, correlation_id: i32) -> Chunks {
        let api = self.api_key();
        let mut writer = Writer::frame(version, api.is_flexible(version));
        correlation_id.write(&mut writer);
        if has_tagged_response_header(api) {
            writer.tagged_fields(&[]);
        }

        self.write(&mut writer);
        writer.finish_frame()
    }
}

/// A client reads the answer to ApiVersions before it knows what the broker supports, so that header never changes.
fn has_tagged_response_header(api: ApiKey) -> bool {
    api != ApiKey::ApiVersions
}

/// A message that travels inside a byte field of another, after its own 2-byte version.
pub trait Embedded: Sized {
    /// The newest known version.
    const MAX_VERSION: i16 = 3;

    /// Decodes any version. Newer versions only append fields, so they are read as the newest known one.
    fn decode(bytes: Bytes, limits: Limits) -> Result<Self, DecodeError>;

    /// Encodes `version`, followed by the message in that version.
    fn encode(&self, version: i16) -> Bytes;
}

macro_rules! embedded {
    ($($message:ty),*) => {$(
        impl Embedded for $message {
            fn decode(bytes: Bytes, limits: Limits) -> Result<Self, DecodeError> {
                let mut reader = Reader::new(bytes, 0, NOT_FLEXIBLE, limits);
                reader.version = i16::read(&mut reader)?.min(Self::MAX_VERSION);
                if reader.version < 0 {
                    return Err(DecodeError::Malformed("a negative version"));
                }

                Field::read(&mut reader)
            }

            fn encode(&self, version: i16) -> Bytes {
                let mut writer = Writer::new(version, NOT_FLEXIBLE);
                version.write(&mut writer);
                self.write(&mut writer);
                writer.finish().into_bytes()
            }
        }
    )*};
}

embedded!(ConsumerProtocolSubscription, ConsumerProtocolAssignment);
