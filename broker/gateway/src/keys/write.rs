//! Writes a key, if the request's preconditions hold: `PUT` and `schedule` publish a record, and `DELETE` and `cancel` a
//! tombstone.
//!
//! A broker checks for one exact version, or for absence. Any other precondition is evaluated here, on the version
//! that a broker has reported, and the record is then published on the condition that the key still has that version.

use axum::{
    extract::{Request, State},
    http::{HeaderMap, StatusCode, request::Parts},
    response::{IntoResponse as _, Response},
};
use busbar_client::{
    Condition, KeyCancel, KeyError, KeyRecord, Keys, Reason, Record, ScheduleTime, Version,
    internal::{self, Idempotency},
};
use busbar_views::{keys::mismatch_text, record::NewRecord};
use bytes::Bytes;
use serde::Serialize;
use utoipa::{IntoParams, ToSchema};

use super::{
    entity_tag,
    path::{KeyEncoding, KeyPath, KeySegments},
    preconditions::{PreconditionHeaders, Preconditions},
};
use crate::{
    caller::Caller,
    extract::Json,
    problem::Problem,
    publish::{
        self,
        input::{self, DELIVER_AT, EXPIRES_AT, Input, RecordHeaders},
    },
    state::Gateway,
};

/// How often a write starts again because the key has changed to another version that the preconditions allow.
const ATTEMPTS_MAX: usize = 32;
/// Stands for a version that is not known yet. The broker's mismatch then tells the real one.
const PLACEHOLDER: Version = Version::new(0, 0);
/// No key has this version, so a publish that requires it succeeds only as the repetition of an earlier one.
const UNREACHABLE: Version = Version::new(1 << 62, 0);

/// Makes the record of a request from its headers and body.
type Parse = fn(&HeaderMap, Bytes) -> Result<Record, Problem>;

const TOMBSTONE: Parse = |_, _| Ok(Record { tombstone: true, ..Record::default() });

/// What a request means by its record.
#[derive(Clone, Copy)]
enum Call {
    Put,
    Delete,
    Schedule,
    Cancel,
}

impl Call {
    /// Returns the record to publish, unless it would not do what the call says. `due_ms` is the request's time.
    async fn checked(
        self,
        keys: &Keys,
        key: &Bytes,
        mut record: Record,
        due_ms: Option<i64>,
    ) -> Result<Record, Problem> {
        match self {
            Self::Put if record.headers.iter().any(|(name, _)| name == EXPIRES_AT) => Err(Problem::invalid(
                "Busbar-Expires-At ends a record's deliveries, and its key would stay: to expire the key, send \
                 Busbar-Key-Expires-After or Busbar-Key-Expires-At",
            )),
            Self::Put => Ok(keys.put(key, record).checked_record().await?),
            Self::Delete if record.key_expires_at.is_some() => {
                Err(Problem::invalid("DELETE removes the key at once, so it takes no expiry"))
            }
            Self::Delete => Ok(record),
            Self::Schedule => {
                let due_ms = due_ms.ok_or_else(|| Problem::invalid("a timer needs the header Busbar-Deliver-At"))?;
                // The request's time replaces that of a record which was read and is now sent back.
                record.headers.retain(|(name, _)| name != DELIVER_AT);
                Ok(keys.schedule(key, record, ScheduleTime::AtMs(due_ms)).checked_record().await?)
            }
            Self::Cancel => Ok(Record { headers: record.headers, ..keys.cancel(key).checked_record().await? }),
        }
    }
}

/// A key's new version.
#[derive(Serialize, ToSchema)]
struct KeyVersion {
    version: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the header that `input` reads")]
struct IdempotencyHeader {
    /// A repetition by the same principal stores nothing again, and gets the first result, whatever the key's version
    /// is by then. If its value or its conditions differ, the status is 422.
    #[param(nullable = false, min_length = 1, max_length = 255)]
    idempotency_key: Option<String>,
}

/// Set a key's value
///
/// In a generated client, use `put_key`.
///
/// The body is one value, whatever its type. The limits and the other headers are those of `publish`, but
/// `Busbar-Expires-At` is refused: a key expires by `Busbar-Key-Expires-After`. A condition needs the right to read the
/// topic, too.
#[utoipa::path(
    put,
    path = "/v1/topics/{topic}/keys/{key}",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders, IdempotencyHeader, RecordHeaders),
    request_body(content(("application/octet-stream"))),
    responses(
        (status = OK, description = "The record is stored. `ETag` has its version.", body = KeyVersion),
        (status = CREATED, description = "The same, with `If-None-Match: *`.", body = KeyVersion),
    )
)]
pub(super) async fn put_value(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    request: Request,
) -> Result<Response, Problem> {
    let parse: Parse = if path.is_ambiguous { value_unless_record } else { input::one_value };
    write(caller, gateway, path, request, (Call::Put, parse)).await
}

/// Refuses a body that `put_key` would take, because the request may be meant for that: see `confirmation`.
fn value_unless_record(headers: &HeaderMap, body: Bytes) -> Result<Record, Problem> {
    if input::one_record(headers, &body).is_ok() {
        return Err(Problem::invalid(
            "to store this value under the key \"record\", send it to keys/cmVjb3Jk?base64=true: clients also send \
             this request for keys/KEY/record if the key is `.` or empty; such a key needs base64=true",
        ));
    }
    input::one_value(headers, body)
}

/// Publish a key's next record, in JSON
///
/// The limits and the headers are those of `put_value`. A condition needs the right to read the topic, too.
#[utoipa::path(
    put,
    path = "/v1/topics/{topic}/keys/{key}/record",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders, IdempotencyHeader, RecordHeaders),
    request_body = NewRecord,
    responses(
        (status = OK, description = "The record is stored.", body = KeyVersion),
        (status = CREATED, description = "The same, with `If-None-Match: *`.", body = KeyVersion),
    )
)]
pub(super) async fn put_key(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    request: Request,
) -> Result<Response, Problem> {
    write(caller, gateway, path, request, (Call::Put, record_with_value)).await
}

fn record_with_value(headers: &HeaderMap, body: Bytes) -> Result<Record, Problem> {
    let record = input::one_record(headers, &body)?;
    if record.tombstone {
        return Err(Problem::invalid("the value is null: to make the key absent, send DELETE"));
    }
    Ok(record)
}

/// Set or replace a key's timer
///
/// Groups and queues deliver the record at the time of `Busbar-Deliver-At`, which is required, unless the key is
/// written again before. The status is 409 unless the topic is compacted and has a key index.
#[utoipa::path(
    post,
    path = "/v1/topics/{topic}/keys/{key}/schedule",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders, IdempotencyHeader, RecordHeaders),
    request_body = NewRecord,
    responses(
        (status = OK, description = "The timer is stored.", body = KeyVersion),
        (status = CREATED, description = "The same, with `If-None-Match: *`.", body = KeyVersion),
    )
)]
pub(super) async fn schedule(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    request: Request,
) -> Result<Response, Problem> {
    write(caller, gateway, path, request, (Call::Schedule, record_with_value)).await
}

/// Cancel a key's timer, with a tombstone
///
/// The status is 409 unless the topic is compacted and has a key index, or if the key's last record is not scheduled.
/// The caller needs the right to read the topic, too.
#[utoipa::path(
    post,
    path = "/v1/topics/{topic}/keys/{key}/cancel",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders, IdempotencyHeader),
    responses((status = NO_CONTENT, description = "The tombstone is stored, or the key was absent already."))
)]
pub(super) async fn cancel(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    request: Request,
) -> Result<Response, Problem> {
    write(caller, gateway, path, request, (Call::Cancel, TOMBSTONE)).await
}

/// Make a key absent, with a tombstone
///
/// Only compaction, retention or a trim removes the key's earlier records.
#[utoipa::path(
    delete,
    path = "/v1/topics/{topic}/keys/{key}",
    tag = "keys",
    params(KeySegments, KeyEncoding, PreconditionHeaders, IdempotencyHeader, RecordHeaders),
    responses((status = NO_CONTENT, description = "The tombstone is stored."))
)]
pub(super) async fn delete_key(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    request: Request,
) -> Result<Response, Problem> {
    write(caller, gateway, path, request, (Call::Delete, TOMBSTONE)).await
}

async fn write(
    caller: Caller,
    gateway: Gateway,
    KeyPath { topic, key, .. }: KeyPath,
    request: Request,
    (call, parse): (Call, Parse),
) -> Result<Response, Problem> {
    let (Parts { headers, .. }, body) = request.into_parts();
    let preconditions = Preconditions::parse(&headers)?;
    let idempotency_key = input::idempotency_key(&headers)?;
    let due_ms = input::time(&headers, DELIVER_AT)?;

    let keys = caller.client().keys(&topic);
    let limit = publish::admit(&caller, &gateway, &(caller.key(), topic)).await?.body_bytes_max();
    let (body, reservation) = gateway.bodies.read(&headers, body, limit).await?;
    let parsing = gateway.bodies.parse(body, move |body| Input::of_one(&headers, parse(&headers, body)?, reservation));
    let mut input = parsing.await?;
    for record in &mut input.records {
        if *record.key.get_or_insert_with(|| key.clone()) != key {
            return Err(Problem::invalid("the record's key differs from the key in the path"));
        }
        *record = call.checked(&keys, &key, std::mem::take(record), due_ms).await?;
    }

    let is_tombstone = input.records.iter().any(|record| record.tombstone);
    let write = Write { keys, key, records: &input.records, preconditions: &preconditions, idempotency_key };
    if matches!(call, Call::Cancel) {
        write.cancel_timer().await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }

    let version = write.run().await?;
    if is_tombstone {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let status = if preconditions.requires_absence() { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, entity_tag(version), Json(KeyVersion { version: version.to_string() })).into_response())
}

fn contention() -> Problem {
    Problem::new(Reason::Overloaded, "other writers keep changing the key, so nothing was stored")
}

struct Write<'a> {
    keys: Keys,
    key: Bytes,
    records: &'a [Record],
    preconditions: &'a Preconditions,
    idempotency_key: Option<Bytes>,
}

impl Write<'_> {
    async fn run(self) -> Result<Version, Problem> {
        if self.preconditions.is_empty() {
            return self.publish(None).await?.map_err(|current| self.mismatch(current));
        }

        let mut expected = match self.first_guess() {
            Some(guess) => guess,
            None => self.keys.version(&self.key).await?,
        };
        for _ in 0..ATTEMPTS_MAX {
            if !self.preconditions.hold_for(expected) {
                return Err(self.mismatch(expected));
            }
            match self.publish(Some(Condition::at(self.key.clone(), expected))).await? {
                Ok(version) => return Ok(version),
                Err(current) => expected = current,
            }
        }
        Err(contention())
    }

    /// Publishes the tombstone only over a timer, and nothing if the key is absent.
    async fn cancel_timer(self) -> Result<(), Problem> {
        for _ in 0..ATTEMPTS_MAX {
            let last = self.keys.get(&self.key).await?;
            let current = last.as_ref().map(KeyRecord::version);
            if !self.preconditions.hold_for(current) {
                return self.refuse_unless_repeated(self.mismatch(current)).await;
            }
            let Some(last) = last else { return Ok(()) };
            if let Some(refusal) = KeyCancel::refusal_for(&last) {
                return self.refuse_unless_repeated(refusal.into()).await;
            }
            if self.publish(Some(Condition::at(self.key.clone(), current))).await?.is_ok() {
                return Ok(());
            }
        }
        Err(contention())
    }

    /// A repetition gets the first result, whatever has become of the key since.
    async fn refuse_unless_repeated(&self, problem: Problem) -> Result<(), Problem> {
        if self.idempotency_key.is_none() {
            return Err(problem);
        }
        let published = self.publish(Some(Condition::at(self.key.clone(), UNREACHABLE))).await?;
        if published.is_ok() { Ok(()) } else { Err(problem) }
    }

    /// A state of the key to try without reading its version. A request with an idempotency key must not start with a
    /// read: its first copy may have changed the key, and only a publish finds that copy.
    fn first_guess(&self) -> Option<Option<Version>> {
        let blind = [None, Some(PLACEHOLDER)].into_iter().filter(|_| self.idempotency_key.is_some());
        self.preconditions.named_states().chain(blind).find(|&state| self.preconditions.hold_for(state))
    }

    /// The new version or, after a mismatch, the current one.
    async fn publish(&self, condition: Option<Condition>) -> Result<Result<Version, Option<Version>>, Problem> {
        let records = self.records.to_vec();
        let conditions = Vec::from_iter(condition);
        let published = match &self.idempotency_key {
            Some(key) => {
                let stated = self.preconditions.canonical();
                let idempotency = Idempotency { key, conditions: Some(stated.as_bytes()) };
                internal::publish_if_once(&self.keys, records, conditions, idempotency).await
            }
            None => self.keys.publish_if(records, conditions).await.map(|version| (version, false)),
        };

        match published {
            Ok((version, false)) => Ok(Ok(version)),
            Ok((version, true)) => Err(Problem::invalid(format_args!(
                "the Idempotency-Key was used for another value or condition, which is stored at offset {}: repeat \
                 that request unchanged, or give a new one a new key",
                version.offset()
            ))
            .with_status(StatusCode::UNPROCESSABLE_ENTITY)),
            Err(KeyError::Mismatch { current, .. }) => Ok(Err(current)),
            Err(error) => Err(error.into()),
        }
    }

    fn mismatch(&self, current: Option<Version>) -> Problem {
        self.preconditions.mismatch(mismatch_text(&self.key, current), current)
    }
}
