//! The operator's actions on the settings and the records of topics.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use anyhow::ensure;
use busbar_client::{ClientError, Reason, Record, StartAt, TopicChanges, TopicOptions};
use busbar_proto::{GroupName, topic_configs::REMOTE_STORAGE};
use busbar_views::{
    copy::{self, CopyOptions, Topics},
    reporter::Reporter as _,
    stored::{Reader, Stored},
    trim::Trim,
};
use serde_json::json;
use tokio::time::sleep;

use super::{
    AUDIT, BILLING, GROUPS, INDEXED, Topic,
    model::{Effect, Excuse, Group, Log, Place},
    operator::Operator,
    producer::LARGE_RECORD_BYTES,
    record_in,
};
use crate::{os, rng::SimRng, workload::REPLICAS};

pub(super) const PARTITIONS: u32 = 2;
const PARTITIONS_MAX: u32 = 4;
/// The time between two commands of one action.
pub(super) const HESITATION_MS: Range<u64> = 0..3_000;
const TRIM_AGE_MS: Range<u64> = 0..5_000;
/// 0 is forever.
const RETENTION_MS: [u64; 3] = [0, 2_000, 6_000];
const RETENTION_BYTES: u64 = 64 << 10;
/// The quota for each replica. It has room for four times what retention keeps of the most partitions.
const QUOTA_BYTES: u64 = 4 * RETENTION_BYTES * PARTITIONS_MAX as u64;
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

impl Operator {
    pub(super) async fn create(&self, number: usize, name: &str) -> Log {
        self.insist("create the topic", || self.try_create(name, number == INDEXED)).await;
        self.operations.shared.lock().add_log(name)
    }

    async fn try_create(&self, name: &str, key_index: bool) -> Result<(), ClientError> {
        let has_bucket = self.operations.workload.bucket.is_some();
        let configs = BTreeMap::from_iter(has_bucket.then(|| (REMOTE_STORAGE.to_owned(), true.to_string())));
        let options = TopicOptions {
            partitions: PARTITIONS,
            replicas: REPLICAS as u32,
            configs,
            key_index,
            ..TopicOptions::default()
        };
        match self.admin.create_topic(name, options).await {
            // An earlier attempt has succeeded.
            Err(error) if error.reason() == Some(Reason::TopicExists) => Ok(()),
            created => created.map(drop),
        }
    }

    pub(super) async fn grow(&self, number: usize) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        let partitions = self.admin.describe_topic(name.as_str()).await?.partitions.len() as u32;
        if number == INDEXED {
            // The final check reports a topic that has grown nevertheless.
            return Ok(self.try_grow(&name, partitions + 1).await?);
        }
        ensure!(partitions < PARTITIONS_MAX, "the topic has enough partitions");
        // A growth that took effect later would make a copy fail for good.
        self.insist("grow the topic", || self.try_grow(&name, partitions + 1)).await;
        Ok(())
    }

    async fn try_grow(&self, name: &str, partitions: u32) -> Result<(), ClientError> {
        let described = self.admin.describe_topic(name).await?;
        if described.partitions.len() < partitions as usize {
            self.admin.allow_data_loss(true).grow_topic(name, partitions).await?;
        }
        Ok(())
    }

    /// Follows the manual: an open copy, a stop of the applications, the last copy, and the deletion of the source.
    pub(super) async fn copy(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let source = self.operations.topic(number);
        let name = self.operations.shared.lock().new_name();
        let log = self.operations.shared.lock().add_log(&name);
        let client = &self.client;
        let topics =
            Topics { source: client.clone(), from: &source.name, target: client.clone(), to: &name, reporter: self };
        let open = CopyOptions { keep_open: true, ..CopyOptions::default() };
        self.insist("copy", || copy::run(&topics, &open)).await;
        sleep(rng.ms(HESITATION_MS)).await;

        let _producer = self.operations.producers[number].lock().await;
        self.operations.shared.lock().stop_members.values().for_each(|stop| stop.cancel());
        let _members = self.operations.members.write().await;
        self.operations.shared.lock().restart_members(&GROUPS);
        self.note("has stopped the applications");

        let groups = self.insist("find the groups", || self.readers_of(&source.name)).await;
        let carries_progress = self.insist("read the level", || self.is_at_level_15()).await;
        let last = CopyOptions { groups, allow_data_loss: true, ..CopyOptions::default() };
        let copied = self.insist("finish the copy", || copy::run(&topics, &last)).await;
        self.note(&format!("{copied:?}"));
        self.judge_copy(source.log, &copied, carries_progress);
        self.insist("read the copy", || self.read_copies(&name, log)).await;
        // The deletion gives up only what the source had lost before it was copied.
        self.insist("describe the source", || self.excuse_removed(&source, &GROUPS)).await;
        // The source takes its dead letters with it, and the model must know which records had one.
        self.insist("read the dead letters", || self.read_letters()).await;
        self.delete(&source.name).await;
        self.operations.shared.lock().topics[number] = Topic::new(name.clone(), log);
        Ok(())
    }

    async fn readers_of(&self, topic: &str) -> anyhow::Result<Vec<GroupName>> {
        let mut readers = Vec::new();
        for group in GROUPS {
            let partitions = match self.admin.describe_group(group).await {
                Err(error) if error.reason() == Some(Reason::UnknownGroup) => continue,
                described => described?.partitions,
            };
            if partitions.iter().any(|state| state.topic == topic) {
                readers.push(group.parse()?);
            }
        }
        Ok(readers)
    }

    /// After a warning, a group loses its dead letters and waiting replays. Unless the copy `carries_progress`, the
    /// group repeats what it had finished out of order.
    fn judge_copy(&self, source: Log, copied: &copy::Copied, carries_progress: bool) {
        for group in GROUPS {
            let repeating = copied.groups.iter().filter(|it| it.group == group && !carries_progress);
            for position in repeating.flat_map(|it| &it.partitions) {
                let repeat = Excuse::new(Effect::Repeat, source).of_group(group);
                self.excuse(repeat.within(position.partition, position.from..u64::MAX));
            }
            let warning = format!("warning: group {group} has ");
            if self.notes.lock().iter().any(|note| note.starts_with(&warning)) {
                self.excuse(Excuse::new(Effect::LossOfReplays, source).of_group(group));
            }
        }
    }

    async fn read_copies(&self, name: &str, log: Log) -> anyhow::Result<()> {
        let stored = Stored::find(&self.client, name).await?;
        for (partition, offsets) in (0..).zip(stored.offsets) {
            let mut reader = Reader::new(&self.client, name, partition, &offsets);
            while let Some(copy) = reader.next().await? {
                if let Some(record) = record_in(copy.value()) {
                    self.operations.shared.lock().model.copy(record, Place { log, partition, offset: copy.offset() });
                }
            }
        }
        Ok(())
    }

    /// Takes the log starts as the report of a loss to these groups.
    pub(super) async fn excuse_removed(&self, topic: &Topic, groups: &[Group]) -> anyhow::Result<()> {
        let stored = Stored::find(&self.client, &topic.name).await?;
        for (partition, offsets) in (0..).zip(stored.offsets) {
            for group in groups {
                self.excuse(Excuse::new(Effect::Loss, topic.log).of_group(group).within(partition, 0..offsets.start));
            }
        }
        Ok(())
    }

    pub(super) async fn trim(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        self.require_offsets(&name).await?;
        let time = StartAt::Time(os::unix_ms() - rng.within(TRIM_AGE_MS) as i64);
        let before = *rng.pick(&[StartAt::Latest, time]);
        let trimmed = Trim { topic: &name, before, partition: None, dry_run: false }
            .run(&self.admin.allow_data_loss(true))
            .await?;
        self.note(&format!("{:?}", trimmed.partitions));
        Ok(())
    }

    pub(super) async fn set_retention(&self, number: usize, rng: &mut SimRng) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        self.require_offsets(&name).await?;
        let retention_ms = *rng.pick(&RETENTION_MS);
        self.note(&format!("sets the retention to {retention_ms} ms"));
        let changes = TopicChanges { retention_ms: Some(retention_ms), ..TopicChanges::default() };
        self.admin.allow_data_loss(true).alter_topic(name, changes).await?;
        Ok(())
    }

    pub(super) async fn set_quota(&self, number: usize) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        self.require_offsets(&name).await?;
        let changes = TopicChanges { retention_bytes: Some(RETENTION_BYTES), ..TopicChanges::default() };
        self.admin.allow_data_loss(true).alter_topic(name.as_str(), changes).await?;
        let quota = json!({"bytes": QUOTA_BYTES * REPLICAS as u64});
        let policy = json!({"name": quota_of(&name), "topics": [name], "storage_quota": quota}).to_string();
        self.admin.policies().apply(policy).await?;
        let records = QUOTA_BYTES / LARGE_RECORD_BYTES as u64;
        self.operations.shared.lock().topics[number].large_records = (records + records / 4) as u32;
        Ok(())
    }

    pub(super) async fn remove_quota(&self, topic: &str) -> Result<(), ClientError> {
        let policies = self.admin.policies();
        let name = quota_of(topic);
        let listed = policies.list().await?;
        if listed.policies.iter().any(|policy| policy.name == name) {
            policies.delete(name).await?;
        }
        Ok(())
    }

    /// A group that has no offset yet starts at the log start, so nothing would report removed records.
    async fn require_offsets(&self, topic: &str) -> anyhow::Result<()> {
        let partitions = self.admin.describe_topic(topic).await?.partitions.len();
        for group in [BILLING, AUDIT] {
            let states = self.admin.describe_group(group).await?.partitions;
            let begun = states.iter().filter(|state| state.topic == topic && state.committed.is_some()).count();
            ensure!(begun == partitions, "{group} has not begun all partitions");
        }
        Ok(())
    }

    /// The transaction stays open until its timeout, and holds back all later records of its partition.
    pub(super) async fn abandon(&self, number: usize) -> anyhow::Result<()> {
        let name = self.operations.topic(number).name;
        let client = self.operations.workload.client().await;
        let id = format!("abandoned-{}", self.operations.workload.next_process());
        let mut producer = client.transactional_producer().id(id).timeout(TRANSACTION_TIMEOUT).build().await?;
        // The trash gives way to a transaction whose marker it holds up.
        self.operations.allow_loss_of_trash();
        let mut transaction = producer.begin().await?;
        transaction.send(&name, Record::new("never")).await?.await?;
        // Dropping it would abort it.
        std::mem::forget(transaction);
        Ok(())
    }
}

fn quota_of(topic: &str) -> String {
    format!("quota.{topic}")
}
