//! Erases records on request: given offsets, or all records of given keys. The catalog records the erasure, and the
//! replicas and the bucket's writers carry it out.
//!
//! ```text
//!   dry run on all leaders ─▶ copies ─▶ limits ─▶ tombstones ─▶ catalog ─▶ every node hides ─▶ response
//! ```
//! | file | job |
//! |---|---|
//! | `family` | the topics that an erasure covers |
//! | `plan` | what each of them loses |
//! | `calls`, `leader`, `scan` | the steps that the partitions' leaders take |
//! | `copies` | which records are copies of others |
//! | `closer` | ends the stages, and adds the copies that come late |
//! | `receipt`, `notes` | what the caller is told |
//!
//! Invariants:
//! - Every call needs the admin right, because an erasure changes topics that the request does not name.
//! - No log, error, audit record or response has a key.

mod calls;
mod closer;
mod copies;
mod family;
pub(super) mod leader;
mod notes;
mod plan;
mod receipt;
mod scan;

use std::sync::Arc;

use busbar_machine::{
    catalog::{Access, ErasureId, FeatureLevel, Role, Topic, TopicKind},
    partition::erasure::Salt,
};
use busbar_macros::boxed;
use busbar_proto::{
    ErrorCode, NodeId, Offset, PartitionId, Reason, Refusal, TopicId,
    limits::{ERASE_KEY_BYTES_MAX, ERASE_KEYS_MAX, ERASE_RANGES_MAX},
    ops,
};

use self::{
    calls::Selection,
    family::Family,
    plan::{Part, Plan},
};
use super::{
    RequestContext,
    audit::{Audit, Changes},
    authorization::Authorizer,
};
use crate::cluster::{LocalNode, local_node::unknown_topic_id};

const AUDIT_ACTION: &str = "topic.erase";

/// Serves `busbar erase`.
pub struct ErasureHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl ErasureHandler {
    /// Also starts the task that closes erasures while this node leads the catalog.
    pub(super) fn start(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        node.tasks.spawn("close erasures", closer::run(node.clone()));
        Self { node, authorizer }
    }

    /// Starts an erasure, or previews one. A retry with the same `request_id` continues the erasure.
    #[boxed]
    pub async fn erase(
        &self,
        context: &RequestContext,
        request: &ops::EraseRequest,
    ) -> Result<ops::EraseResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        self.node.catalog.require_level(FeatureLevel::V15).await?;
        // A lagging catalog could lack a new partition or a new dead-letter topic.
        self.authorizer.catch_up().await?;

        let id = topic_id(&request.topic_id)?;
        let topic = self.node.catalog.read(|catalog| catalog.topics().stored_by_id(id).cloned());
        let topic = topic.ok_or_else(|| unknown_topic_id(id))?;
        let offsets = validate(&topic, request)?;
        let salt = self.salt(&request.request_id, id)?;
        if request.dry_run {
            let mut plan = Plan::of_request(self.node.clone(), id, salt, &request.keys, &offsets).await?;
            plan.count_keys().await?;
            return Ok(self.describe(&plan));
        }

        let mut record = AuditRecord::begin(self.authorizer.audit(), context, &topic, request);
        let erasing = async {
            let mut plan = Plan::of_request(self.node.clone(), id, salt, &request.keys, &offsets).await?;
            plan.commit().await.map_err(unfinished)?;
            self.confirm(&plan, salt).await.map_err(unfinished)
        };
        let result = erasing.await;
        record.finish(result.as_ref().map(|response| response.id));
        result
    }

    /// How far an erasure is, and where a copy may remain.
    #[boxed]
    pub async fn receipt(&self, context: &RequestContext, id: ErasureId) -> Result<ops::ErasureReceipt, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let down = self.node.unreachable_nodes();
        let found = self.node.catalog.read(|catalog| {
            let erasure = catalog.erasures().get(id).filter(|erasure| !erasure.is_quiet)?;
            Some(receipt::Writer { node: &self.node, catalog, erasure, down: &down }.receipt())
        });
        let message = || {
            format!(
                "there is no receipt {id}: `busbar erase --list` shows those that the cluster keeps. The automatic \
                 erasures of settled dead letters take ids too, and have no receipt"
            )
        };
        found.ok_or_else(|| ErrorCode::NotFound.refusal(message()))
    }

    /// The erasures of one topic, or of all if `topic` is empty. The newest comes first.
    #[boxed]
    pub async fn list(&self, context: &RequestContext, topic: &[u8]) -> Result<ops::ListErasuresResponse, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        let topic = (!topic.is_empty()).then(|| topic_id(topic)).transpose()?;
        let down = self.node.unreachable_nodes();

        let mut response = ops::ListErasuresResponse::default();
        self.node.catalog.read(|catalog| {
            for erasure in catalog.erasures().iter().filter(|erasure| !erasure.is_quiet) {
                if topic.is_none_or(|topic| erasure.topic == topic || erasure.targets.contains_key(&topic)) {
                    response
                        .erasures
                        .push(receipt::Writer { node: &self.node, catalog, erasure, down: &down }.summary());
                }
            }
        });
        response.erasures.sort_by_key(|erasure| std::cmp::Reverse(erasure.id));
        Ok(response)
    }

    fn salt(&self, request_id: &[u8], topic: TopicId) -> Result<Salt, Refusal> {
        if request_id.is_empty() {
            return Ok(Salt(rand::random()));
        }
        let salt = Salt::from_slice(request_id)
            .ok_or_else(|| invalid(format!("a request id has 16 bytes, not {}", request_id.len())))?;
        let known =
            self.node.catalog.read(|catalog| catalog.erasures().by_salt(salt).map(|it| (it.topic, it.is_quiet)));
        if known.is_some_and(|known| known != (topic, false)) {
            return Err(invalid("the request's id belongs to another erasure: choose a random one"));
        }
        Ok(salt)
    }

    /// Waits briefly until every node hides the records.
    async fn confirm(&self, plan: &Plan, salt: Salt) -> Result<ops::EraseResponse, Refusal> {
        self.authorizer.catch_up().await?;
        let found = self.node.catalog.read(|catalog| {
            let erasures = catalog.erasures();
            Some((erasures.by_salt(salt)?.id, erasures.version()))
        });
        let (id, version) = found.ok_or_else(|| Refusal::new(Reason::Internal, "the catalog lacks the erasure"))?;

        let unconfirmed = calls::confirm(&self.node, version).await;
        let mut response = self.describe(plan);
        response.id = id;
        response.unconfirmed_nodes = unconfirmed.into_iter().map(NodeId::get).collect();
        Ok(response)
    }

    fn describe(&self, plan: &Plan) -> ops::EraseResponse {
        let mut response = ops::EraseResponse::default();
        response.topics = plan.parts.iter().map(erased_topic).collect();
        response.notes = notes::of_plan(plan);
        self.node.catalog.read(|catalog| {
            let family = Family::of(catalog, plan.root, &[]);
            response.notes.extend(notes::other_topics(catalog, &family, plan.key_count() > 0));
            response.notes.extend(notes::purged_topics(&self.node, catalog, &family, None));
        });
        response
    }
}

/// Writes the audit record when it is dropped, so that a cancelled request has one too.
struct AuditRecord<'a> {
    audit: &'a Audit,
    context: &'a RequestContext,
    topic: &'a str,
    changes: Changes,
    error: Option<Refusal>,
    ranges: &'a [ops::ErasedRange],
}

impl<'a> AuditRecord<'a> {
    fn begin(audit: &'a Audit, context: &'a RequestContext, topic: &'a Topic, request: &'a ops::EraseRequest) -> Self {
        let mut changes = Changes::default();
        if !request.keys.is_empty() {
            changes.set("keys", request.keys.len());
        }
        let error = Some(Refusal::new(Reason::OutcomeUnknown, "the request was cancelled"));
        Self { audit, context, topic: topic.name.as_str(), changes, error, ranges: &request.ranges }
    }

    fn finish(&mut self, result: Result<ErasureId, &Refusal>) {
        self.error = result.err().cloned();
        if let Ok(id) = result {
            self.changes.set("erasure", id);
        }
    }
}

impl Drop for AuditRecord<'_> {
    fn drop(&mut self) {
        // The ranges come last, because a long list is cut.
        for range in self.ranges {
            let offsets = format!("{}-{}", range.start, range.end.saturating_sub(1));
            self.changes.set(&format!("{}/{} offsets", self.topic, range.partition), offsets);
        }
        self.audit.write_change(self.context, (AUDIT_ACTION, self.topic), &self.changes, self.error.as_ref());
    }
}

/// Returns the request's offsets, which are none if it has keys.
fn validate(topic: &Topic, request: &ops::EraseRequest) -> Result<Selection, Refusal> {
    let ops::EraseRequest { ranges, keys, .. } = request;
    if topic.kind != TopicKind::Records {
        return Err(invalid(format!("topic '{}' is internal: it has no records to erase", topic.name)));
    }
    if ranges.is_empty() == keys.is_empty() {
        return Err(invalid("give either keys or ranges of offsets"));
    }
    if keys.len() > ERASE_KEYS_MAX {
        return Err(invalid(format!("an erasure has at most {ERASE_KEYS_MAX} keys, not {}", keys.len())));
    }
    let bytes: usize = keys.iter().map(|key| key.len()).sum();
    if bytes > ERASE_KEY_BYTES_MAX {
        return Err(invalid(format!("the keys of an erasure have at most {ERASE_KEY_BYTES_MAX} bytes, not {bytes}")));
    }
    if ranges.len() > ERASE_RANGES_MAX {
        return Err(invalid(format!("an erasure has at most {ERASE_RANGES_MAX} ranges, not {}", ranges.len())));
    }

    let mut offsets = Selection::new();
    for range in ranges {
        if range.partition >= topic.partition_count() {
            return Err(topic.unknown_partition(PartitionId::new(range.partition)));
        }
        if range.start >= range.end {
            return Err(invalid(format!("the range from {} to before {} has no offset", range.start, range.end)));
        }
        offsets.entry(range.partition).or_default().insert(Offset::new(range.start), Offset::new(range.end));
    }
    Ok(offsets)
}

fn erased_topic(part: &Part) -> ops::ErasedTopic {
    let topic = &part.member.topic;
    let role = match part.member.role {
        None => "",
        Some(Role::DeadLetters) => "dead_letters",
        Some(Role::Journal) => "journal",
        Some(Role::Replays) => "replays",
        Some(Role::Replies) => "replies",
        Some(Role::Shadow) => "shadow",
    };

    let mut erased = ops::ErasedTopic::default();
    erased.name = topic.name.to_string();
    erased.role = role.to_owned();
    erased.is_in_trash = part.member.is_in_trash;
    erased.partitions = if part.has_keys { topic.partition_count() } else { part.offsets.len() as u32 };
    erased.records = if part.has_keys {
        part.counted.filter(|counted| counted.is_complete).map(|counted| counted.records + part.prepared.records)
    } else {
        Some(part.prepared.records)
    };
    erased.tombstones = part.prepared.tombstones;
    erased.erases_superseded = topic.config.cleanup.compacts() && (part.has_keys || !part.offsets.is_empty());
    erased
}

/// The error of a request that may have written tombstones, or a part of the erasure.
fn unfinished(cause: Refusal) -> Refusal {
    let message = format!("the erasure may have begun, and is not complete: repeat the request ({})", cause.message);
    Refusal::new(Reason::OutcomeUnknown, message)
}

fn topic_id(bytes: &[u8]) -> Result<TopicId, Refusal> {
    TopicId::from_slice(bytes).ok_or_else(|| invalid(format!("a topic id has 16 bytes, not {}", bytes.len())))
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}
