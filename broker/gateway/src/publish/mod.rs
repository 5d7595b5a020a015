//! `POST /v1/topics/{topic}/records`. The response follows the acknowledgements of all records.

mod input;

use std::time::Duration;

use axum::{
    body::Body,
    extract::State,
    http::HeaderMap,
    response::{IntoResponse as _, Response},
};
use busbar_client::{Producer, Reason, Record};
use serde::Serialize;
use tokio::time::{Instant, timeout_at};
use utoipa::{IntoParams, ToSchema};

use crate::{
    caller::Caller,
    events::CloudEvent,
    extract::{Json, Path},
    problem::Problem,
    record::NewRecord,
    state::Gateway,
};

/// As much as the largest batch.
const BODY_BYTES_MAX: usize = 8 << 20;
/// How long records may wait for a rate limit or for buffer space.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// With the above, this stays below the timeouts of most proxies.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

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

/// An item of the member `records` in a problem.
#[derive(Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
enum Outcome<'a> {
    Stored(&'a Stored),
    NotStored,
    Unknown,
}

type Outcomes = Vec<Result<Stored, Problem>>;

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the headers that `input` reads")]
struct PublishHeaders {
    /// The record's key.
    #[param(nullable = false)]
    busbar_key: Option<String>,
    /// The key, if a header can't hold it.
    #[param(nullable = false)]
    busbar_key_base64: Option<String>,
    /// By default the key chooses the partition.
    #[param(nullable = false)]
    busbar_partition: Option<u32>,
    /// The time from which groups deliver the record, in milliseconds since the Unix epoch.
    #[param(nullable = false)]
    busbar_deliver_at: Option<u64>,
    /// The time from which they do not.
    #[param(nullable = false)]
    busbar_expires_at: Option<u64>,
    /// A request of the same principal with the same key and records stores nothing again, on any node.
    #[param(nullable = false, min_length = 1, max_length = 255)]
    idempotency_key: Option<String>,
}

/// Publish records
///
/// The content type chooses the format. Any type that is not listed makes the body the value of one record, and with
/// `ce-` headers that is a CloudEvent in binary mode. `Busbar-Header-NAME` adds the record header `name`. Request
/// headers are defaults for the records of a list. A body has at most 8 MiB and 10,000 records.
///
/// If a list fails after some of it was sent, the problem has `records`, with the `outcome` of each: `stored` (with its
/// offset), `not_stored` or `unknown`.
#[utoipa::path(
    post,
    path = "/v1/topics/{topic}/records",
    tag = "records",
    params(("topic" = String, Path), PublishHeaders),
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
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    // Principals' keys don't collide, but a publisher who predicts a key and its records can take it up over gRPC.
    let principal = caller.identity().principal().as_bytes();
    let idempotency_key = input::idempotency_key(&headers)?.map(|key| [principal, b"\0", &key].concat());
    let (body, _reservation) = gateway.bodies.read(&headers, body, BODY_BYTES_MAX).await?;
    let input = input::parse(&headers, body)?;
    let cache_key = (caller.key(), topic);
    let mut may_reopen = true;
    loop {
        let open =
            async || Ok(caller.client().producer(&cache_key.1).delivery_timeout(DELIVERY_TIMEOUT).build().await?);
        let producer = gateway.producers.get_or_open(&cache_key, open).await?;
        let outcomes = match &idempotency_key {
            Some(key) => send_once(&producer, key, &input.records).await,
            None => send(&producer, &input.records).await,
        };
        let is_gone = |problem: &Problem| problem.reason() == Reason::UnknownTopic;
        if outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(is_gone)) {
            gateway.producers.remove(&cache_key, &producer);
            // The topic may have been created again since the producer was opened.
            if std::mem::take(&mut may_reopen) && outcomes.iter().all(is_not_stored) {
                continue;
            }
        }
        return respond(outcomes, input.is_list).map(|published| Json(published).into_response());
    }
}

/// Stops at the first record that the producer does not accept.
async fn send(producer: &Producer, records: &[Record]) -> Outcomes {
    let (deadline, mut deliveries, mut refused) = (Instant::now() + ACCEPT_TIMEOUT, Vec::new(), None);
    for record in records {
        match timeout_at(deadline, producer.send(record.clone())).await {
            Ok(Ok(delivery)) => deliveries.push(delivery),
            Ok(Err(error)) => refused = Some(error.into()),
            Err(_) => {
                let detail =
                    format!("not sent within {ACCEPT_TIMEOUT:?}: a rate limit applies, or the topic is stalled");
                refused = Some(Problem::new(Reason::Overloaded, detail));
            }
        }
        if refused.is_some() {
            break;
        }
    }
    let mut outcomes = Vec::with_capacity(records.len());
    for delivery in deliveries {
        outcomes.push(delivery.await.map_err(Problem::from).map(|done| Stored {
            topic: done.topic().to_owned(),
            partition: done.partition,
            offset: done.offset,
            duplicate: None,
        }));
    }
    if let Some(problem) = refused {
        outcomes.resize(records.len(), Err(problem));
    }
    outcomes
}

async fn send_once(producer: &Producer, key: &[u8], records: &[Record]) -> Outcomes {
    let outcomes = producer.send_once(key, records).await.unwrap_or_else(|refusal| vec![Err(refusal); records.len()]);
    let stored = |done: busbar_client::StoredOnce| Stored {
        topic: producer.topic().to_owned(),
        partition: done.partition,
        offset: done.offset,
        duplicate: Some(done.duplicate),
    };
    outcomes.into_iter().map(|outcome| outcome.map(stored).map_err(Problem::from)).collect()
}

fn is_not_stored(outcome: &Result<Stored, Problem>) -> bool {
    outcome.as_ref().is_err_and(Problem::has_no_side_effects)
}

fn respond(outcomes: Outcomes, is_list: bool) -> Result<Published, Problem> {
    let Some(first) = outcomes.iter().find_map(|outcome| outcome.as_ref().err()) else {
        let mut records: Vec<_> = outcomes.into_iter().flatten().collect();
        return Ok(match records.pop_if(|_| !is_list) {
            Some(only) => Published::One(only),
            None => Published::List { records },
        });
    };
    if !is_list || outcomes.iter().all(is_not_stored) {
        return Err(first.clone());
    }
    let each = outcomes.iter().map(|outcome| match outcome {
        Ok(stored) => Outcome::Stored(stored),
        Err(problem) if problem.has_no_side_effects() => Outcome::NotStored,
        Err(_) => Outcome::Unknown,
    });
    Err(first.clone().with_outcome(first.is_retryable(), false).with("records", each.collect::<Vec<_>>()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_list_says_which_records_may_be_stored() {
        let stored = Ok(Stored { topic: "t".to_owned(), partition: 0, offset: 4, duplicate: None });
        let [full, unknown] = [Reason::DiskFull, Reason::OutcomeUnknown].map(|reason| Err(Problem::new(reason, "")));
        let problem = |outcomes| serde_json::to_value(respond(outcomes, true).err()).unwrap();
        let none = problem(vec![full.clone(), full.clone()]);
        assert_eq!((&none["side_effects"], none.get("records")), (&json!("none"), None));
        let some = problem(vec![stored, full, unknown]);
        let first = json!({"outcome": "stored", "topic": "t", "partition": 0, "offset": 4});
        assert_eq!(some["records"], json!([first, {"outcome": "not_stored"}, {"outcome": "unknown"}]));
        assert_eq!((&some["side_effects"], &some["reason"]), (&json!("possible"), &json!("DISK_FULL")));
    }
}
