//! Writes a read's records in the framing that the request accepts, in chunks.
//!
//! `positions` are the next offsets of all partitions. The id of a Server-Sent Event encodes these offsets, so that a
//! client can resume with `Last-Event-ID`. A `Charge` counts bytes against the node's memory budget for responses until
//! the connection has sent the bytes.

use axum::http::{HeaderMap, header::ACCEPT};
use busbar_client::{ConsumedRecord, internal};
use busbar_views::record::RecordView;
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use serde::Serialize;
use utoipa::ToSchema;

use super::params::{self, Format, Offsets};
use crate::{
    events::{self, CloudEvent, EventJson, EventView},
    json::{self, RecordJson},
    problem::Problem,
    response_budget::{Charge, SMALL_BYTES},
};

/// The size at which a chunk is full. A record that is charged to the budget fills its chunk, so a chunk has at most
/// one charge.
const CHUNK_BYTES: usize = SMALL_BYTES;
/// With more partitions, only the last event of a chunk has an id, because ids would outweigh the records.
const ID_ON_EACH_EVENT_PARTITIONS_MAX: usize = 64;
/// A page ends with the record that reaches this size, because its client holds it whole.
const PAGE_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    Lines,
    ServerSentEvents,
    /// A JSON array of CloudEvents.
    Batch,
    /// A [`RecordPage`].
    Page,
}

/// A part of a topic.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes what `Output` writes piece by piece")]
pub(super) struct RecordPage {
    /// Empty with the format `cloudevents`.
    records: Vec<RecordJson>,
    /// Empty with the format `record`.
    events: Vec<CloudEvent>,
    /// Continues after this page. The last page's cursor later gives the records that were published since.
    cursor: String,
    /// Whether the page has ended before `until`.
    more: bool,
    /// With `skip_removed`, the records that were removed before they were read, if there are any.
    #[schema(nullable = false)]
    removed: Option<u64>,
}

impl Framing {
    /// The first type in `Accept` that is known; JSON lines if there is none.
    pub(crate) fn accepted(headers: &HeaderMap) -> Self {
        let types =
            headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()).flat_map(|list| list.split(','));
        let known = |text: &str| {
            let name = text.split(';').next()?.trim();
            [Self::Lines, Self::ServerSentEvents, Self::Batch]
                .into_iter()
                .find(|it| it.media_type().eq_ignore_ascii_case(name))
        };
        types.into_iter().find_map(known).unwrap_or(Self::Lines)
    }

    pub(super) fn media_type(self) -> &'static str {
        match self {
            Self::Lines => "application/x-ndjson",
            Self::ServerSentEvents => "text/event-stream",
            Self::Batch => events::BATCH,
            Self::Page => "application/json",
        }
    }

    /// Bytes that a parser ignores between two records.
    pub(super) fn keep_alive(self) -> Bytes {
        Bytes::from_static(if self == Self::ServerSentEvents { b":\n" } else { b" " })
    }
}

pub(super) struct Output {
    pub(super) framing: Framing,
    format: Format,
    topic_tag: String,
    /// The bytes to send before `chunk`, while a record that is too large to encode whole is streamed.
    pieces: Option<BoxStream<'static, Bytes>>,
    chunk: Vec<u8>,
    /// The share of the response budget that the chunk's large record holds.
    charge: Option<Charge>,
    records: u64,
    record_bytes: usize,
    removed: u64,
    has_more: bool,
    has_end_line: bool,
    /// Whether the chunk ends with an event that still lacks its id and its empty line.
    is_event_open: bool,
}

impl Output {
    pub(super) fn new(framing: Framing, format: Format, topic_tag: String, positions: &Offsets) -> Self {
        let format = if framing == Framing::Batch { Format::CloudEvents } else { format };
        let mut output = Self {
            framing,
            format,
            topic_tag,
            pieces: None,
            chunk: Vec::new(),
            charge: None,
            records: 0,
            record_bytes: 0,
            removed: 0,
            has_more: false,
            has_end_line: false,
            is_event_open: false,
        };

        match framing {
            Framing::Lines => {}
            Framing::Batch => output.chunk.push(b'['),
            Framing::Page if format == Format::Record => output.chunk.extend(b"{\"events\":[],\"records\":[\n"),
            Framing::Page => output.chunk.extend(b"{\"records\":[],\"events\":[\n"),
            // A stream that breaks before its first record resumes where it began, not at a later `latest`.
            Framing::ServerSentEvents => {
                output.chunk.extend(b"event: start\ndata: {}\n");
                output.close_event(positions);
            }
        }
        output
    }

    /// Makes complete JSON lines end with a line that says so, because a proxy may hide that a response was cut.
    pub(super) fn request_end_line(&mut self) {
        self.has_end_line = true;
    }

    /// Makes a page say that the read has not reached its end.
    pub(super) fn note_more(&mut self) {
        self.has_more = true;
    }

    /// Reports records that were removed before they were read. `positions` are those after the gap.
    pub(super) fn note_removed(&mut self, partition: u32, records: u64, positions: &Offsets) {
        let gap = serde_json::json!({ "partition": partition, "records": records });
        match self.framing {
            Framing::Lines => self.line(&serde_json::json!({ "removed": gap })),
            Framing::ServerSentEvents => {
                if self.is_event_open {
                    self.chunk.push(b'\n');
                }
                self.chunk.extend(b"event: removed\ndata: ");
                self.line(&gap);
                self.close_event(positions);
            }
            // A batch never skips.
            Framing::Page | Framing::Batch => self.removed += records,
        }
    }

    pub(super) fn is_page_full(&self) -> bool {
        self.framing == Framing::Page && self.record_bytes >= PAGE_BYTES
    }

    /// `None` if the record or its JSON has more than `limit` bytes.
    pub(super) fn encode(&self, record: &ConsumedRecord, limit: usize) -> Option<Vec<u8>> {
        match self.format {
            _ if internal::payload_bytes(record) > limit => None,
            Format::Record => json::encode(&RecordView::of(record), limit),
            Format::CloudEvents => json::encode(&EventView(RecordView::of(record)), limit),
        }
    }

    /// Adds an encoded record to a chunk that is not full. `positions` are those after the record.
    pub(super) fn push(&mut self, json: &[u8], charge: Option<Charge>, positions: &Offsets) {
        self.start_record();
        self.chunk.extend_from_slice(json);
        self.record_bytes += json.len();
        self.charge = charge.or(self.charge.take());
        self.end_record(positions);
    }

    /// Like [`Self::push`], for a record that is encoded as it is sent. The output is full until then.
    pub(super) fn push_streamed(&mut self, record: &ConsumedRecord, charge: Charge, positions: &Offsets) {
        self.start_record();
        self.record_bytes += json::WHOLE_BYTES_MAX;
        let before = stream::iter([self.take_chunk()]);
        let record = RecordJson::of(record);
        self.pieces = Some(match self.format {
            Format::Record => before.chain(json::stream(record, charge)).boxed(),
            Format::CloudEvents => before.chain(json::stream(EventJson(record), charge)).boxed(),
        });
        self.end_record(positions);
    }

    fn start_record(&mut self) {
        self.chunk.extend_from_slice(match self.framing {
            Framing::ServerSentEvents if self.is_event_open => b"\ndata: ",
            Framing::ServerSentEvents => b"data: ",
            Framing::Batch | Framing::Page if self.records > 0 => b",",
            Framing::Lines | Framing::Batch | Framing::Page => b"",
        });
    }

    fn end_record(&mut self, positions: &Offsets) {
        self.chunk.push(b'\n');
        self.records += 1;
        self.is_event_open = self.framing == Framing::ServerSentEvents;
        if self.is_event_open && positions.len() <= ID_ON_EACH_EVENT_PARTITIONS_MAX {
            self.close_event(positions);
        }
    }

    /// Sends an id without an event.
    pub(super) fn report(&mut self, positions: &Offsets) {
        if self.framing == Framing::ServerSentEvents {
            self.close_event(positions);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.pieces.is_some() || self.chunk.len() >= CHUNK_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunk.is_empty()
    }

    /// The next bytes to send. Cancel safe.
    pub(super) async fn take(&mut self, positions: &Offsets) -> Bytes {
        if let Some(pieces) = &mut self.pieces
            && let Some(piece) = pieces.next().await
        {
            return piece;
        }

        self.pieces = None;
        if self.is_event_open {
            self.close_event(positions);
        }
        self.take_chunk()
    }

    fn take_chunk(&mut self) -> Bytes {
        // The box has no spare capacity.
        let chunk = Bytes::from(std::mem::take(&mut self.chunk).into_boxed_slice());
        match self.charge.take() {
            Some(charge) => charge.attach(chunk),
            None => chunk,
        }
    }

    /// The last chunk, of an output that is not full. A batch or page that fails stays without its closing bracket.
    pub(super) fn finish(mut self, outcome: &Result<(), Problem>, positions: &Offsets) -> Bytes {
        if self.is_event_open {
            self.close_event(positions);
        }

        match (self.framing, outcome) {
            (Framing::Lines, Ok(())) if self.has_end_line => {
                let end = serde_json::json!({ "end": { "records": self.records } });
                self.line(&end);
            }
            (Framing::Lines, Ok(())) => {}
            (Framing::Batch, Ok(())) => self.chunk.extend(b"]\n"),
            (Framing::Page, Ok(())) => {
                let cursor = params::event_id(&self.topic_tag, positions);
                self.chunk.extend(format!("],\"cursor\":\"{cursor}\",\"more\":{}", self.has_more).as_bytes());
                if self.removed > 0 {
                    self.chunk.extend(format!(",\"removed\":{}", self.removed).as_bytes());
                }
                self.chunk.extend(b"}\n");
            }
            (Framing::Lines | Framing::Batch | Framing::Page, Err(problem)) => {
                self.line(&serde_json::json!({ "error": problem }))
            }
            (Framing::ServerSentEvents, Ok(())) => {
                self.chunk.extend(b"event: end\ndata: {}\n");
                self.close_event(positions);
            }
            (Framing::ServerSentEvents, Err(problem)) => {
                self.chunk.extend(b"event: problem\ndata: ");
                self.line(problem);
                self.chunk.push(b'\n');
            }
        }
        self.take_chunk()
    }

    fn line(&mut self, value: &impl Serialize) {
        let _ = serde_json::to_writer(&mut self.chunk, value);
        self.chunk.push(b'\n');
    }

    fn close_event(&mut self, positions: &Offsets) {
        self.chunk.extend(format!("id: {}\n\n", params::event_id(&self.topic_tag, positions)).as_bytes());
        self.is_event_open = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_read_gets_the_requested_end_line() {
        let positions = Offsets::new();
        let one_record = || {
            let mut output = Output::new(Framing::Lines, Format::default(), String::new(), &positions);
            output.push(b"{}", None, &positions);
            output
        };
        assert_eq!(one_record().finish(&Ok(()), &positions), "{}\n");

        let problem = Problem::invalid("failed");
        let error_line = serde_json::json!({ "error": problem }).to_string();
        for (outcome, last_line) in [(Ok(()), r#"{"end":{"records":1}}"#), (Err(problem), error_line.as_str())] {
            let mut output = one_record();
            output.request_end_line();
            assert_eq!(output.finish(&outcome, &positions), format!("{{}}\n{last_line}\n"));
        }
    }
}
