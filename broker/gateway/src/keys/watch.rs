//! Watches the keys with a prefix, or one key.
//!
//! ```text
//!  load                          follow                          load
//!  reset, current values, ready  changes ... (the log has a gap)  reset, current values, ready
//! ```
//!
//! A *load* holds all current values, so only a few run at a time, and their values count in the node's budget until
//! they are sent. To *follow*, the client's watch gets no memory for values, so that it can't load by itself.
//!
//! Invariant: an event's id is a position from which a watch gives every later change, or else starts with `reset`.

use std::{convert::Infallible, time::Duration};

use axum::{extract::State, http::HeaderMap, response::Response};
use busbar_client::{KeyError, KeyEvent, KeyRecord, KeyWatch, Keys, Reason, WatchPosition};
use bytes::Bytes;
use serde_json::json;
use tokio::time::timeout;
use utoipa::IntoParams;

use super::{
    documents::payload_bytes,
    path::{KeyEncoding, KeyPath, KeySegments, Prefix, PrefixQuery},
    stream::{self, Events},
};
use crate::{caller::Caller, extract::Path, problem::Problem, read::ROOM_TIMEOUT, state::Gateway};

/// The loads that run at one time on a node. Each may take this fraction of the memory for responses.
pub(crate) const LOADS_MAX: usize = 4;
/// How long a load may wait for its turn and read. The client's watch would keep the turn through any outage.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// What a loaded record takes beside its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 200;
/// How often an idle watch sends its position, which also moves past the records of other keys.
const POSITION_INTERVAL: Duration = Duration::from_secs(5);
/// A longer id comes only with `ready` and while the watch is idle, because ids would outweigh the records.
const ID_ON_EACH_EVENT_BYTES_MAX: usize = 512;
/// A longer id is not sent, because it may not fit into a request's head. The watch then resumes with `reset`.
const ID_BYTES_MAX: usize = 16 << 10;

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the header that `respond` reads")]
struct ResumeHeader {
    /// Resumes after this event of a watch of the same keys, on any node.
    #[param(nullable = false)]
    last_event_id: Option<String>,
}

/// Watch the keys with a prefix
///
/// The response never ends. `Accept` chooses JSON lines or Server-Sent Events. First comes `reset`, then the current
/// record of each key, then `ready`, and then each change. A record has the form `VersionedRecord`, and its value is
/// null if the key was deleted or has expired. If the log no longer has all changes, `reset` comes again: forget all
/// keys then. A resumed watch gives the changes that it has missed, and then `ready`.
///
/// In JSON lines, the marks are `{"reset":{}}` and `{"ready":{}}`, and a failure is `{"error":Problem}`. Server-Sent
/// Events have the names `reset`, `ready` and `problem`, and records come in unnamed events.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/watch",
    tag = "keys",
    params(("topic" = String, Path, description = "A topic with a key index."), PrefixQuery, ResumeHeader),
    responses((status = OK, description = "The events.", content(("application/x-ndjson"), ("text/event-stream"))))
)]
pub(super) async fn watch_keys(
    caller: Caller,
    State(gateway): State<Gateway>,
    Path(topic): Path<String>,
    Prefix(prefix): Prefix,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let watched = Watched { keys: caller.client().keys(&topic), prefix, is_exact: false, gateway };
    watched.respond(caller, &headers).await
}

/// Watch one key
///
/// The response is that of `watch_keys`.
#[utoipa::path(
    get,
    path = "/v1/topics/{topic}/keys/{key}/watch",
    tag = "keys",
    params(KeySegments, KeyEncoding, ResumeHeader),
    responses((status = OK, description = "The events.", content(("application/x-ndjson"), ("text/event-stream"))))
)]
pub(super) async fn watch_key(
    caller: Caller,
    State(gateway): State<Gateway>,
    path: KeyPath,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let watched = Watched { keys: caller.client().keys(&path.topic), prefix: path.key, is_exact: true, gateway };
    watched.respond(caller, &headers).await
}

/// The keys of one request.
struct Watched {
    gateway: Gateway,
    keys: Keys,
    prefix: Bytes,
    /// Whether only the key that equals the prefix is watched.
    is_exact: bool,
}

impl Watched {
    async fn respond(self, caller: Caller, headers: &HeaderMap) -> Result<Response, Problem> {
        let last_id = headers.get("last-event-id").filter(|id| !id.is_empty());
        let resumed = last_id.map(|id| id.to_str().unwrap_or_default().parse::<WatchPosition>()).transpose();
        let resumed = resumed.map_err(|_| Problem::invalid("Last-Event-ID is not one that a watch has sent"))?;
        // A load may take long. This lookup lets the status tell of a missing topic, index or right.
        self.keys.version(&self.prefix).await?;

        Ok(stream::respond(caller, self.gateway.clone(), headers, move |events| async move {
            let Err(problem) = self.run(&events, resumed).await;
            problem
        }))
    }

    async fn run(&self, events: &Events, resumed: Option<WatchPosition>) -> Result<Infallible, Problem> {
        if let Some(position) = resumed {
            // By the HTML standard, a connection's first event clears the client's position unless it has an id.
            events.send_id(&position.to_string()).await;
            self.follow(events, position, false).await?;
        }
        loop {
            let position = self.send_current_values(events).await?;
            self.follow(events, position, true).await?;
        }
    }

    fn watch(&self, memory_bytes: usize) -> KeyWatch {
        let watch = if self.is_exact { self.keys.watch_key(&self.prefix) } else { self.keys.watch(&self.prefix) };
        watch.memory_bytes(memory_bytes)
    }

    /// Sends `reset`, the current values and `ready`. Returns the position of those values.
    async fn send_current_values(&self, events: &Events) -> Result<WatchPosition, Problem> {
        let loading = async {
            let _turn = self.gateway.key_loads.acquire().await;
            let _room = self.gateway.streams.reserve(0, ROOM_TIMEOUT).await?;
            let (records, position) = self.load().await?;
            let charge = self.gateway.streams.charge(records.len() * RECORD_OVERHEAD_BYTES + payload_bytes(&records));
            Ok::<_, Problem>((records, position, charge))
        };
        let (records, position, _charge) = timeout(LOAD_TIMEOUT, loading).await.map_err(|_| {
            let causes = "other watches are loading, a partition has no leader, or the topic is very large";
            Problem::new(Reason::Overloaded, format_args!("the keys were not read within {LOAD_TIMEOUT:?}: {causes}"))
        })??;

        // The empty id makes a client that is cut off before `ready` start again.
        events.send_named("reset", &json!({}), Some("")).await;
        for record in records {
            events.send_counted(&record, None).await;
        }
        events.send_named("ready", &json!({}), id_within(Some(&position), ID_BYTES_MAX).as_deref()).await;
        Ok(position)
    }

    async fn load(&self) -> Result<(Vec<KeyRecord>, WatchPosition), Problem> {
        let mut watch = self.watch(self.gateway.options.response_bytes / LOADS_MAX);
        let mut records = Vec::new();
        loop {
            match watch.next().await? {
                KeyEvent::Put(record) | KeyEvent::Delete(record) => records.push(record),
                KeyEvent::Reset => records.clear(),
                KeyEvent::CaughtUp => break,
            }
        }

        let position = watch.position().ok_or_else(|| Problem::new(Reason::Internal, "the watch has no position"))?;
        Ok((records, position.clone()))
    }

    /// Sends the changes after `position`, and `ready` unless the client has that already. Returns if the log no longer
    /// has all changes.
    async fn follow(&self, events: &Events, position: WatchPosition, has_ready: bool) -> Result<(), Problem> {
        let mut sent_id = id_within(Some(&position), ID_BYTES_MAX);
        let mut watch = self.watch(0).resume_from(position);
        loop {
            let next = timeout(POSITION_INTERVAL, watch.next()).await;
            match next {
                Ok(Ok(KeyEvent::Put(record) | KeyEvent::Delete(record))) => {
                    let id = id_within(watch.position(), ID_ON_EACH_EVENT_BYTES_MAX);
                    events.send_record(&record, id.as_deref()).await?;
                    sent_id = id.or(sent_id);
                }
                Ok(Ok(KeyEvent::CaughtUp)) if has_ready => {}
                Ok(Ok(KeyEvent::CaughtUp)) => {
                    sent_id = id_within(watch.position(), ID_BYTES_MAX);
                    events.send_named("ready", &json!({}), sent_id.as_deref()).await;
                }
                // Without memory, the watch's own load fails at the first value.
                Ok(Ok(KeyEvent::Reset) | Err(KeyError::TooLarge { .. })) => return Ok(()),
                Ok(Err(error)) => return Err(error.into()),
                Err(_idle) => {
                    let id = id_within(watch.position(), ID_BYTES_MAX);
                    if let Some(id) = id.filter(|id| sent_id.as_ref() != Some(id)) {
                        events.send_id(&id).await;
                        sent_id = Some(id);
                    }
                }
            }
        }
    }
}

fn id_within(position: Option<&WatchPosition>, bytes_max: usize) -> Option<String> {
    position.map(WatchPosition::to_string).filter(|id| id.len() <= bytes_max)
}
