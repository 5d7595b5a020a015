//! `POST /v1/topics/{topic}/records` and `/batch`. The response follows the acknowledgements of all records.

mod atomic;
pub(crate) mod input;
mod publisher;
mod rounds;

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::{HeaderMap, request::Parts},
    response::{IntoResponse as _, Response},
};
use busbar_client::{Delivery, DeliveryError, Reason, Record, internal};
use busbar_views::record::NewRecord;
use bytes::Bytes;
use ring::digest::{self, Digest, SHA256};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use self::input::{BatchToPublish, Input, RecordHeaders};
pub(crate) use self::publisher::Publisher;
use crate::{
    backend::{CallerRole, IdentityKey},
    body::Reservation,
    caller::Caller,
    events::CloudEvent,
    extract::{Json, Path, Query},
    problem::Problem,
    state::Gateway,
};

/// The largest body, unless the topic allows larger batches.
const BODY_BYTES_MAX: usize = 8 << 20;
/// The response to a longer list may need room in the budget.
const SMALL_LIST_RECORDS: usize = 100;

/// Where a record is stored.
#[derive(Clone, Serialize, ToSchema)]
struct Stored {
    /// The topic of the path, unless a policy's split has chosen another.
    topic: String,
    partition: u32,
    offset: u64,
    /// Only with `Idempotency-Key`: whether an earlier request or attempt had stored the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    duplicate: Option<bool>,
    /// Only if true: a policy's split selects the record, but can't move it, as in an atomic list.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    unsplit: Option<bool>,
    /// Only if true: the timestamp is in 1970, so it is probably in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    time_in_seconds: Option<bool>,
}

impl Stored {
    async fn delivered(delivery: Delivery) -> Result<Self, DeliveryError> {
        let unsplit = internal::is_unsplit(&delivery).then_some(true);
        let done = delivery.await?;
        Ok(Self {
            topic: done.topic().to_owned(),
            partition: done.partition,
            offset: done.offset,
            duplicate: None,
            unsplit,
            time_in_seconds: None,
        })
    }
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum Published {
    One(Stored),
    /// For JSON lines and batches of events, in the order of the request.
    List {
        records: Vec<Stored>,
    },
}

#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes `Published::List` alone")]
struct PublishedBatch {
    /// In the order of the request.
    records: Vec<Stored>,
}

/// An item of the member `records` in a problem.
#[derive(Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
enum Outcome<'a> {
    Stored(&'a Stored),
    NotStored,
    Unknown,
}

/// What became of a record in a list that failed. Only a stored record has more keys than `outcome`.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it describes `Outcome` as one object, which all generators can read")]
pub(crate) struct RecordOutcome {
    /// `stored`, `not_stored` or `unknown`.
    outcome: String,
    topic: Option<String>,
    partition: Option<u32>,
    offset: Option<u64>,
    duplicate: Option<bool>,
    unsplit: Option<bool>,
    time_in_seconds: Option<bool>,
}

type Outcomes = Vec<Result<Stored, Problem>>;

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PublishOptions {
    /// Publish all records or none, in one transaction. It can't be combined with `Idempotency-Key`.
    atomic: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the header that `input` reads")]
struct IdempotencyHeader {
    /// A request of the same principal with the same key and record keys stores nothing again, on any node. If its
    /// values differ, the status is 422.
    #[param(nullable = false, min_length = 1, max_length = 255)]
    idempotency_key: Option<String>,
}

/// Publish records
///
/// In a generated client, use `publish_batch`.
///
/// The content type chooses the format. Any type that is not listed makes the body the value of one record. With
/// `ce-specversion`, a body of any type but `application/cloudevents*` is the data of one CloudEvent.
/// `Busbar-Header-NAME` adds the record header `name`. Request headers are defaults for the records of a list. A body has
/// at most 8 MiB (or the topic's `max_batch_bytes`, if that is more), 10,000 records and 300,000 headers.
///
/// A request with `If-Match` or `If-None-Match` is refused: `put_value` and `put_key` take conditions.
///
/// If a list fails after some of it was sent, the problem has `records`, with the `outcome` of each: `stored` (with its
/// offset), `not_stored` or `unknown`.
#[utoipa::path(
    post,
    path = "/v1/topics/{topic}/records",
    tag = "records",
    params(("topic" = String, Path), PublishOptions, RecordHeaders, IdempotencyHeader),
    request_body(content(
        ("application/octet-stream"),
        (NewRecord = "application/x-ndjson"),
        (CloudEvent = "application/cloudevents+json"),
        (Vec<CloudEvent> = "application/cloudevents-batch+json"),
    )),
    responses((status = OK, description = "All records are stored, with the topic's durability.", body = Published))
)]
pub(crate) async fn publish(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Query(options): Query<PublishOptions>,
    request: Request,
) -> Result<Response, Problem> {
    store(caller, gateway, topic, options, request, input::parse).await
}

/// Publish a list of records, in plain JSON
///
/// The limits and the problems are those of `publish`.
#[utoipa::path(
    post,
    path = "/v1/topics/{topic}/batch",
    tag = "records",
    params(("topic" = String, Path), PublishOptions, RecordHeaders, IdempotencyHeader),
    request_body = BatchToPublish,
    responses((status = OK, description = "All records are stored, with the topic's durability.", body = PublishedBatch))
)]
pub(crate) async fn publish_batch(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Query(options): Query<PublishOptions>,
    request: Request,
) -> Result<Response, Problem> {
    store(caller, gateway, topic, options, request, input::parse_batch).await
}

async fn store(
    caller: Caller,
    gateway: Gateway,
    topic: String,
    options: PublishOptions,
    request: Request,
    parse: fn(&HeaderMap, Bytes, Reservation) -> Result<Input, Problem>,
) -> Result<Response, Problem> {
    let (Parts { headers, .. }, body) = request.into_parts();
    let idempotency_key = input::idempotency_key(&headers)?;
    let is_atomic = options.atomic == Some(true);
    if is_atomic && idempotency_key.is_some() {
        return Err(Problem::invalid("send atomic=true or Idempotency-Key, not both"));
    }

    let cache_key = (caller.key(), topic);
    let open = || Publisher::open(caller.client(), &cache_key.1);
    let mut publisher = admit(&caller, &gateway, &cache_key).await?;

    let (body, reservation) = gateway.bodies.read(&headers, body, publisher.body_bytes_max()).await?;
    let input = gateway.bodies.parse(body, move |body| parse(&headers, body, reservation)).await?;
    // Once the records are stored, it is too late to refuse a large response.
    if input.records.len() > SMALL_LIST_RECORDS {
        gateway.documents.require_room()?;
    }

    if input.is_list {
        publisher.check_schedules(&input.records).await?;
    }

    let idempotency_key = idempotency_key.map(|key| {
        let content_key = bind(caller.identity().principal(), &key, &input.records);
        (key, content_key)
    });
    let mut may_reopen = true;
    loop {
        let mut outcomes = match &idempotency_key {
            // Boxed, because it would enlarge the future of every publish.
            Some((key, content_key)) => {
                Box::pin(publisher.publish_once(key, content_key.as_ref(), &input.records)).await
            }
            None if is_atomic => Box::pin(publisher.send_atomically(caller.client(), &input.records)).await,
            None => publisher.send(&input.records).await,
        };

        let is_gone = |problem: &Problem| problem.reason() == Reason::UnknownTopic;
        if outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(is_gone)) {
            gateway.producers.remove(&cache_key, &publisher);
            // The topic may have been created again since the producer was opened, so a new producer gets one attempt.
            // That could duplicate records, unless all are certainly not stored.
            if may_reopen && outcomes.iter().all(is_not_stored) {
                may_reopen = false;
                publisher = gateway.producers.get_or_open(&cache_key, open).await?;
                continue;
            }
        }

        for (record, outcome) in input.records.iter().zip(&mut outcomes) {
            if let Ok(stored) = outcome {
                stored.time_in_seconds = internal::has_timestamp_in_seconds(record).then_some(true);
            }
        }
        return respond(outcomes, input.is_list).map(|published| Json(published).into_response());
    }
}

/// Checks that the caller may publish to a topic, before a body is read. Returns the caller's publisher for the topic.
pub(crate) async fn admit(
    caller: &Caller,
    gateway: &Gateway,
    cache_key: &(IdentityKey, String),
) -> Result<Arc<Publisher>, Problem> {
    let topic = &cache_key.1;
    let publisher = gateway.producers.get_or_open(cache_key, || Publisher::open(caller.client(), topic)).await?;
    publisher.authorize(caller.client()).await?;
    caller.identity().note_activity(topic, CallerRole::Producer);
    Ok(publisher)
}

/// Binds an idempotency key to the principal and the records. The client derives a content id from the result, by a
/// hash that is not cryptographic. So this digest covers the records too: otherwise a principal could choose records
/// that lead to the producer id of another principal's request.
fn bind(principal: &str, key: &[u8], records: &[Record]) -> Digest {
    let mut digest = digest::Context::new(&SHA256);
    // Each field is preceded by its length, or by `u64::MAX` if it is absent, so that fields can't run together.
    let mut add = |bytes: Option<&[u8]>| {
        digest.update(&bytes.map_or(u64::MAX, |bytes| bytes.len() as u64).to_le_bytes());
        digest.update(bytes.unwrap_or_default());
    };
    add(Some(principal.as_bytes()));
    add(Some(key));
    for record in records {
        add(record.partition.map(u32::to_le_bytes).as_ref().map(|bytes| &bytes[..]));
        add(record.key.as_deref());
        add((!record.tombstone).then_some(&record.value));
    }
    digest.finish()
}

fn is_not_stored(outcome: &Result<Stored, Problem>) -> bool {
    outcome.as_ref().is_err_and(Problem::has_no_side_effects)
}

/// The stored records, or else the first problem. If a list may be partly stored, the problem has each outcome.
fn respond(outcomes: Outcomes, is_list: bool) -> Result<Published, Problem> {
    let Some(first) = outcomes.iter().find_map(|outcome| outcome.as_ref().err()) else {
        let mut records: Vec<_> = outcomes.into_iter().flatten().collect();
        if !is_list && let Some(only) = records.pop() {
            return Ok(Published::One(only));
        }
        return Ok(Published::List { records });
    };

    if !is_list || outcomes.iter().all(is_not_stored) {
        return Err(first.clone());
    }

    let each = outcomes.iter().map(|outcome| match outcome {
        Ok(stored) => Outcome::Stored(stored),
        Err(problem) if problem.has_no_side_effects() => Outcome::NotStored,
        Err(_) => Outcome::Unknown,
    });
    let has_no_side_effects = false;
    let problem = first.clone().with_outcome(first.is_retryable(), has_no_side_effects);
    Err(problem.with("records", each.collect::<Vec<_>>()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_is_bound_to_its_principal_and_its_records_but_not_their_headers() {
        let bound = |principal, key: &str, record| bind(principal, key.as_bytes(), &[record]).as_ref().to_vec();
        let record = || Record::new("v").key("k");
        let first = bound("ab", "c", record());
        assert_eq!(bound("ab", "c", record().header("h", "1").timestamp_ms(5)), first);
        assert_ne!(bound("a", "bc", record()), first);
        assert_ne!(bound("b", "c", record()), first);
        let others = [Record::new("").key("kv"), Record::new("v"), Record::tombstone("k"), record().partition(0)];
        assert!(others.into_iter().all(|other| bound("ab", "c", other) != first));
        assert_eq!(first[..4], [106, 117, 222, 169], "a retry across an upgrade needs the same key");
    }

    #[test]
    fn a_failed_list_says_which_records_may_be_stored() {
        let stored = Ok(Stored {
            topic: "t".to_owned(),
            partition: 0,
            offset: 4,
            duplicate: None,
            unsplit: None,
            time_in_seconds: None,
        });
        let [full, unknown] = [Reason::DiskFull, Reason::OutcomeUnknown].map(|reason| Err(Problem::new(reason, "")));
        let problem = |outcomes| serde_json::to_value(respond(outcomes, true).err()).unwrap();
        let none = problem(vec![full.clone(), full.clone()]);
        assert_eq!((&none["side_effects"], none.get("records")), (&json!("none"), None));
        let some = problem(vec![stored, full, unknown]);
        let first = json!({"outcome": "stored", "topic": "t", "partition": 0, "offset": 4});
        assert_eq!(some["records"], json!([first, {"outcome": "not_stored"}, {"outcome": "unknown"}]));
        assert_eq!((&some["side_effects"], &some["reason"]), (&json!("possible"), &json!("DISK_FULL")));
    }

    #[test]
    fn an_outcome_declares_each_key_of_a_stored_record() {
        use utoipa::PartialSchema as _;

        let outcome = json!(RecordOutcome::schema());
        for key in json!(Stored::schema())["properties"].as_object().unwrap().keys() {
            assert!(outcome["properties"].get(key).is_some(), "{key}");
        }
    }
}
