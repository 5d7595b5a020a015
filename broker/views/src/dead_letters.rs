//! Dead letters: their counts, their metadata, and the result of a replay or a discard.

use std::collections::BTreeMap;

use busbar_client::{
    Admin, Client, ClientError, DeadLetterError, DeadLetterFilter, DeadLetterMetadata, DeadLetters, GroupReplay,
    Permission, ReplayReport, Staleness,
    internal::{self, LOOKUPS_AT_ONCE, LossWarning},
};
use busbar_proto::{derived::ReplayTopic, limits::GROUP_NAME_BYTES_MAX};
use serde::Serialize;
use utoipa::ToSchema;

use crate::topics::topic_id_text;

/// A publisher of dead letters chooses the names in them, so their number and their length are bounded.
const SOURCES_MAX: usize = 1_000;

/// The dead-letter topics that the caller may read, by name.
///
/// # Errors
/// No broker responds.
pub async fn readable_topics(client: &Client) -> Result<Vec<String>, ClientError> {
    let admin = client.admin();
    let mut topics = admin.list_topics().await?;
    let links = crate::ownership::Links::all(&admin).await?;
    topics.retain(|topic| links.holds_dead_letters(&topic.name));

    let checks = Vec::from_iter(topics.into_iter().map(|topic| if_readable(&admin, topic.name)));
    let checked = internal::all(LOOKUPS_AT_ONCE, checks).await;
    Ok(checked.into_iter().flatten().collect())
}

/// The caller may see a topic that it may not read. A listing must have brought the node up to date.
async fn if_readable(admin: &Admin, topic: String) -> Option<String> {
    let checked = Staleness::allow(admin.acls().check(None, &[], Permission::Subscribe(topic.clone()))).await;
    let is_denied = checked.is_ok_and(|checked| checked.enforced && !checked.allowed);
    (!is_denied).then_some(topic)
}

#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterTopic {
    pub topic: String,
    pub letters: u64,
    pub replayed: u64,
    pub discarded: u64,
    /// Records that are not dead letters.
    pub others: u64,
    /// Older records, which were not counted.
    pub unread: u64,
    /// The first 1,000 that occur.
    pub groups: Vec<DeadLetterSource>,
}

/// The dead letters of one group from one topic.
#[derive(Debug, Serialize, ToSchema)]
pub struct DeadLetterSource {
    pub group: String,
    pub topic: String,
    /// The topic is deleted. A topic that has its name now is another one.
    pub topic_deleted: bool,
    pub letters: u64,
    pub replayed: u64,
    pub discarded: u64,
    /// Milliseconds since the Unix epoch.
    pub oldest: i64,
    pub newest: i64,
}

impl DeadLetterTopic {
    /// Counts among the last `newest` records of each partition.
    ///
    /// # Errors
    /// The topic can't be read.
    pub async fn count(client: &Client, topic: String, newest: u64) -> Result<Self, DeadLetterError> {
        let mut letters = client.dead_letters(&topic).read(DeadLetterFilter::all().newest(newest)).await?;
        let mut groups = BTreeMap::new();
        let mut all = 0;
        let mut replayed = 0;
        let mut discarded = 0;
        while let Some(letter) = letters.next().await? {
            let DeadLetterMetadata { group, topic, is_topic_deleted, .. } = letter.metadata();
            let time = letter.timestamp_ms();
            all += 1;
            replayed += u64::from(letter.was_replayed());
            discarded += u64::from(letter.was_discarded());

            let names = [group, topic].map(|name| name[..name.floor_char_boundary(GROUP_NAME_BYTES_MAX)].to_owned());
            let key = (names, *is_topic_deleted);
            if groups.len() >= SOURCES_MAX && !groups.contains_key(&key) {
                continue;
            }

            let source = groups.entry(key).or_insert_with_key(|([group, topic], is_deleted)| DeadLetterSource {
                group: group.clone(),
                topic: topic.clone(),
                topic_deleted: *is_deleted,
                letters: 0,
                replayed: 0,
                discarded: 0,
                oldest: time,
                newest: time,
            });
            source.letters += 1;
            source.replayed += u64::from(letter.was_replayed());
            source.discarded += u64::from(letter.was_discarded());
            source.oldest = source.oldest.min(time);
            source.newest = source.newest.max(time);
        }

        let others = letters.non_dead_letters();
        let unread = letters.unread();
        Ok(Self { topic, letters: all, replayed, discarded, others, unread, groups: groups.into_values().collect() })
    }
}

/// Where a dead letter came from, and why it was given up. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
#[schema(as = DeadLetterMetadata)]
pub struct Metadata {
    pub group: String,
    /// The name that the topic has now, if the dead letter has its id and the topic is not deleted.
    pub topic: String,
    /// The topic's id at the time of the failure. Dead letters from releases before 0.8.0 lack it.
    #[schema(required)]
    pub topic_id: Option<String>,
    /// The topic is deleted. A topic that has its name now is another one.
    pub topic_deleted: bool,
    pub partition: u32,
    pub offset: u64,
    #[schema(required)]
    pub timestamp: Option<i64>,
    #[schema(required)]
    pub attempts: Option<u32>,
    pub reason: String,
    /// When it was first delivered.
    #[schema(required)]
    pub first: Option<i64>,
    /// When it last failed.
    #[schema(required)]
    pub last: Option<i64>,
    /// The size of the value, if the dead letter was stored without it.
    #[schema(required)]
    pub left_out_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_version: Option<u64>,
}

impl Metadata {
    pub fn of(metadata: &DeadLetterMetadata) -> Self {
        Self {
            group: metadata.group.clone(),
            topic: metadata.topic.clone(),
            topic_id: metadata.topic_id.map(|id| topic_id_text(id.as_bytes())),
            topic_deleted: metadata.is_topic_deleted,
            partition: metadata.partition,
            offset: metadata.offset,
            timestamp: metadata.timestamp_ms,
            attempts: metadata.attempts,
            reason: metadata.reason.clone(),
            first: metadata.first_ms,
            last: metadata.last_ms,
            left_out_bytes: metadata.left_out_bytes,
            policy: metadata.policy.as_ref().map(|policy| policy.name.to_string()),
            policy_version: metadata.policy.as_ref().map(|policy| policy.version),
        }
    }
}

#[derive(Debug, Default, Serialize, ToSchema)]
pub struct Replay {
    pub topic: String,
    pub dry_run: bool,
    /// False if the replay has failed, because it left dead letters out.
    pub complete: bool,
    pub replayed: u64,
    /// Of those replayed, the ones that an interrupted replay had left.
    pub taken_up: u64,
    /// Too large, or without their value or a required key.
    pub left_out: u64,
    /// Dead letters whose topic was deleted.
    pub homeless: u64,
    /// Dead letters that have no matching original record.
    pub unverified: u64,
    /// Dead letters from topics that the caller may neither publish to nor manage, or compacted ones that it may not read.
    pub denied: u64,
    /// Dead letters whose record another dead letter has replayed. They count as replayed from now on.
    pub repeated: u64,
    /// Dead letters whose key has a later record in a compacted topic.
    pub superseded: u64,
    /// Dead letters whose record the group has finished after a reset.
    pub finished: u64,
    /// Dead letters whose record the group is about to get again after a reset.
    pub due_again: u64,
    /// Dead letters whose record the group may have finished since it was reset or created again.
    pub uncertain: u64,
    /// Records that are not dead letters.
    pub others: u64,
    pub to: Vec<ReplayTarget>,
    /// Of those replayed, the ones for compacted topics. Each becomes the value of its key.
    pub compacted: u64,
    /// What the replay overwrites, for people.
    pub warnings: Vec<String>,
    /// Dead letters whose group can't get a replay, such as a Kafka group.
    pub refused: u64,
    /// The groups whose replayed records wait for a member.
    pub waiting_groups: Vec<String>,
    /// The groups that get records which they had not given up, among those that the caller may see.
    pub other_groups: Vec<String>,
    /// The last two keys, and the records that the replay has stored again, for people.
    pub group_warnings: Vec<String>,
    /// Why dead letters were left out and what to do, for people.
    pub omissions: Vec<String>,
    /// The end offset of each partition of the dead-letter topic.
    pub ends: Vec<u64>,
}

/// Who gets the replayed records.
#[derive(Debug)]
pub enum Recipient {
    /// The group that gave each record up.
    Group(GroupReplay),
    /// All readers of each record's original topic.
    Origin,
    /// All readers of this topic.
    Topic(String),
}

#[derive(Debug, Serialize, ToSchema)]
pub struct ReplayTarget {
    /// For a replay to a group, the topic that the records came from.
    pub topic: String,
    /// The only group that gets them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    pub letters: u64,
}

impl ReplayTarget {
    fn of((topic, letters): (String, u64)) -> Self {
        match ReplayTopic::of(&topic) {
            Some(replays) => Self { topic: replays.origin.to_owned(), group: Some(replays.group.to_owned()), letters },
            None => Self { topic, group: None, letters },
        }
    }
}

impl Replay {
    /// Replays the selected dead letters, or in a dry run only counts them. The advice writes `option_prefix` before
    /// the names of options. The caller must check [`Self::failure`].
    ///
    /// # Errors
    /// The other errors of [`DeadLetters::replay`].
    pub async fn run(
        dead: &DeadLetters,
        selection: DeadLetterFilter,
        recipient: Recipient,
        dry_run: bool,
        option_prefix: &str,
    ) -> Result<Self, DeadLetterError> {
        let result = match recipient {
            Recipient::Group(options) if dry_run => dead.plan_replay_to_group(selection, options).await,
            Recipient::Group(options) => dead.replay_to_group(selection, options).await,
            Recipient::Origin if dry_run => dead.plan_republish(selection).await,
            Recipient::Origin => dead.republish(selection).await,
            Recipient::Topic(to) if dry_run => dead.plan_replay(selection, Some(to)).await,
            Recipient::Topic(to) => dead.replay(selection, Some(to)).await,
        };
        let report = match result {
            Err(DeadLetterError::Incomplete(report)) => *report,
            other => other?,
        };

        let complete = report.is_complete();
        let omissions = report.omissions(option_prefix);
        let topic = dead.topic().to_owned();
        let replayed = report.replayed();
        let compacted = report.compacted.iter().filter_map(|topic| report.to.get(topic)).sum();
        let warnings =
            report.compacted.iter().map(|topic| LossWarning::CompactedReplay { topic }.to_string()).collect();

        let ReplayReport { taken_up, left_out, homeless, unverified, denied, others, .. } = report;
        Ok(Self {
            topic,
            dry_run,
            complete,
            replayed,
            taken_up,
            left_out,
            homeless,
            unverified,
            denied,
            repeated: report.repeated,
            superseded: report.superseded,
            finished: report.finished,
            due_again: report.due_again,
            uncertain: report.uncertain,
            others,
            to: report.to.into_iter().map(ReplayTarget::of).collect(),
            compacted,
            warnings,
            refused: report.refused.values().sum(),
            waiting_groups: report.waiting_groups.into_iter().collect(),
            other_groups: report.other_groups.into_iter().collect(),
            group_warnings: report.warnings,
            omissions,
            ends: report.ends,
        })
    }

    /// Why the replay has failed, unless it is complete.
    pub fn failure(&self) -> Option<String> {
        (!self.complete).then(|| format!("not all dead letters can be replayed: {}", self.omissions.join("; ")))
    }
}

#[derive(Debug, Serialize, ToSchema)]
pub struct Discard {
    pub topic: String,
    pub dry_run: bool,
    pub discarded: u64,
    /// Records that are not dead letters.
    pub others: u64,
    /// The end offset of each partition of the dead-letter topic.
    pub ends: Vec<u64>,
}

impl Discard {
    /// Discards the selected dead letters, or in a dry run only counts them.
    ///
    /// # Errors
    /// The errors of [`DeadLetters::discard`].
    pub async fn run(dead: &DeadLetters, selection: DeadLetterFilter, dry_run: bool) -> Result<Self, DeadLetterError> {
        let report = if dry_run { dead.plan_discard(selection).await? } else { dead.discard(selection).await? };
        Ok(Self {
            topic: dead.topic().to_owned(),
            dry_run,
            discarded: report.discarded,
            others: report.others,
            ends: report.ends,
        })
    }
}
