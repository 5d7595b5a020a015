//! Kafka's topic configs: the type and the default of each, and what Busbar does with it.

use busbar_machine::catalog::{Backup, Durability, MATCH_PATTERNS, TopicConfig, UPLOAD_WITHIN_MS_MIN};
use busbar_proto::topic_configs::RETENTION_MIN_AGE_MS_DEFAULT;
pub use busbar_proto::topic_configs::{
    BACKUP, DELETE_RETENTION_MS, HISTORY_TRUNCATED, KEY_INDEX, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS,
    MAX_MESSAGE_BYTES, REMOTE_STORAGE, RETENTION_BYTES, RETENTION_GROUPS, RETENTION_MIN_AGE_MS, RETENTION_MS, TIMERS,
    UPLOAD_WITHIN_MS,
};

use crate::{config::Config, partition::KAFKA_BATCH_BYTES_DEFAULT};

pub const CLEANUP_POLICY: &str = "cleanup.policy";
pub const KEEP_LAST_RECORD: &str = "busbar.keep.last.record";
pub const MAX_COMPACTION_LAG_MS: &str = "max.compaction.lag.ms";
pub const MIN_COMPACTION_LAG_MS: &str = "min.compaction.lag.ms";
pub const RETENTION_BY: &str = "busbar.retention.by";
pub const TIMESTAMP_AFTER_MAX_MS: &str = "message.timestamp.after.max.ms";
pub const TIMESTAMP_BEFORE_MAX_MS: &str = "message.timestamp.before.max.ms";
pub const TIMESTAMP_DIFFERENCE_MAX_MS: &str = "message.timestamp.difference.max.ms";
pub const TIMESTAMP_TYPE: &str = "message.timestamp.type";
const COPY_LAG_BYTES: &str = "remote.copy.lag.bytes";
const COPY_LAG_MS: &str = "remote.copy.lag.ms";
const DECOMPRESSED_BYTES: &str = "max.decompressed.message.bytes";
const DOWNCONVERSION: &str = "message.downconversion.enable";
const FORMAT_VERSION: &str = "message.format.version";
const TAKES_DEAD_LETTERS: &str = "errors.deadletterqueue.group.enable";

// Values.
pub const LOG_APPEND_TIME: &str = "LogAppendTime";
pub const RECORD_TIME: &str = "record_time";

/// The values that a config may have.
#[derive(Clone, Copy)]
pub enum Kind {
    Boolean,
    /// One of these words; any text if there are none.
    Text(&'static [&'static str]),
    /// 32 bits, with a minimum.
    Int(i32),
    /// 64 bits, with a minimum.
    Long(i64),
    /// From 0 to 1.
    Ratio,
    /// Separated by commas.
    List,
}

impl Kind {
    /// Kafka's `config_type`.
    pub fn code(self) -> i8 {
        match self {
            Self::Boolean => 1,
            Self::Text(_) => 2,
            Self::Int(_) => 3,
            Self::Long(_) => 5,
            Self::Ratio => 6,
            Self::List => 7,
        }
    }

    /// The value as it is stored and compared, or what it should have been.
    pub fn normalize(self, value: &str) -> Result<String, String> {
        let value = value.trim();
        let integer = |min: i64, max: i64| match value.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            _ => Err(format!("a whole number from {min} to {max}")),
        };
        match self {
            Self::Boolean => Self::Text(&["true", "false"]).normalize(&value.to_ascii_lowercase()),
            Self::Text(words) if words.is_empty() || words.contains(&value) => Ok(value.to_owned()),
            Self::Text(words) => Err(format!("one of {}", words.join(", "))),
            Self::Int(min) => integer(min.into(), i32::MAX.into()),
            Self::Long(min) => integer(min, i64::MAX),
            Self::Ratio if value.parse().is_ok_and(|ratio: f64| (0.0..=1.0).contains(&ratio)) => Ok(value.to_owned()),
            Self::Ratio => Err("a number from 0 to 1".to_owned()),
            Self::List => Ok(items(value).collect::<Vec<_>>().join(",")),
        }
    }
}

/// The items of a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// What Busbar does with a config.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The config has an effect. All but [`MATCH_PATTERNS`], [`HISTORY_TRUNCATED`] and [`TIMERS`] set a field of the
    /// topic's [`TopicConfig`].
    Applied,
    /// Accepted if a majority of the replicas satisfies it.
    Quorum,
    /// Accepted if every write is synced, which satisfies any value.
    Fsync,
    /// Stored, and reported as ignored. Clients can read the same records with or without it.
    Ignored,
}

/// One config.
pub struct Key {
    pub name: &'static str,
    /// The broker config that has its default, or "".
    pub broker_name: &'static str,
    pub kind: Kind,
    /// The default, unless [`Key::default`] computes one.
    constant_default: &'static str,
    pub support: Support,
    /// What Busbar does instead, or how it applies the value.
    pub note: &'static str,
}

impl Key {
    pub fn find(name: &str) -> Option<&'static Self> {
        KEYS.iter().find(|key| key.name == name)
    }

    /// Whether every release of Kafka 4 has this config. Any other config is listed only if it is set, because tools copy
    /// what is listed, and a cluster refuses a topic with a config that it does not know.
    pub fn is_in_kafka_4(&self) -> bool {
        let is_removed = matches!(self.name, DOWNCONVERSION | FORMAT_VERSION | TIMESTAMP_DIFFERENCE_MAX_MS);
        let is_from_4_4 = matches!(self.name, COPY_LAG_BYTES | COPY_LAG_MS | DECOMPRESSED_BYTES | TAKES_DEAD_LETTERS);
        !is_removed && !is_from_4_4 && !self.name.starts_with("busbar.")
    }

    /// The value in force for a topic that does not set this config.
    pub fn default(&self, node: &Config, topic: &TopicConfig) -> String {
        match self.name {
            BACKUP if topic.remote.backup == Backup::Off => node.remote.url.is_some().to_string(),
            BACKUP => topic.remote.is_enabled.to_string(),
            DELETE_RETENTION_MS => node.compaction.delete_retention_ms.get().to_string(),
            MAX_MESSAGE_BYTES => KAFKA_BATCH_BYTES_DEFAULT.to_string(),
            RETENTION_MIN_AGE_MS => RETENTION_MIN_AGE_MS_DEFAULT.to_string(),
            UPLOAD_WITHIN_MS => node.remote.upload_within_ms.get().to_string(),
            "min.insync.replicas" => (topic.replicas / 2 + 1).to_string(),
            "segment.bytes" => node.log.segment_bytes.get().min(i32::MAX as u64).to_string(),
            "min.cleanable.dirty.ratio" => (f64::from(node.compaction.dirty_percent) / 100.0).to_string(),
            _ if self.support == Support::Fsync && topic.durability != Durability::Fsync => NEVER.to_owned(),
            _ => self.constant_default.to_owned(),
        }
    }
}

const NEVER: &str = "9223372036854775807";
const CODECS: &[&str] = &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];

const AS_PRODUCED: &str = "batches are stored as the producer has compressed them";
const COMPACTION: &str = "the nodes' compaction settings decide when a partition is compacted";
const MOVES: &str = "the nodes' move rate applies to all new replicas";
const NO_PAUSE: &str = "remote storage can't be paused or turned off";
const ONE_FORMAT: &str = "batches are always stored and sent in format 2";
const SEGMENTS: &str = "the nodes' log settings decide the layout of files";
const SYNCED: &str = "with durability fsync, a majority of the replicas syncs each batch before it is acknowledged";
const UPLOADS: &str = "busbar.upload.within.ms decides when records are uploaded";

macro_rules! keys {
    ($($name:expr, $broker_name:literal, $kind:expr, $default:expr, $support:ident, $note:expr;)*) => {
        /// Every topic config of Kafka 2 to 4 and Busbar's own, by name.
        pub const KEYS: &[Key] = {
            use Kind::{Boolean, Int, List, Long, Ratio, Text};
            &[$(Key {
                name: $name,
                broker_name: $broker_name,
                kind: $kind,
                constant_default: $default,
                support: Support::$support,
                note: $note,
            }),*]
        };
    };
}

keys! {
    BACKUP, "", Boolean, "", Applied, "whether the nodes' bucket has a backup of the records";
    HISTORY_TRUNCATED, "", Boolean, "false", Applied,
        "whether the topic is a copy that lacks the oldest records, so that a key's history may lack its start";
    KEEP_LAST_RECORD, "", Boolean, "false", Applied, "whether compaction keeps a partition's last tombstone";
    KEY_INDEX, "", Boolean, "false", Applied, "whether the topic has a key index; only its creation can set this";
    MATCH_PATTERNS, "", Boolean, "true", Applied,
        "whether a pattern such as orders.* can match the topic; if unset, not one for dead letters or replies";
    RETENTION_BY, "", Text(&["append_time", RECORD_TIME]), "append_time", Applied, "the time from which a record ages";
    RETENTION_GROUPS, "", List, "", Applied,
        "the groups that must have finished a record before it is deleted; retention.bytes then refuses publishes";
    RETENTION_MIN_AGE_MS, "", Long(0), "", Applied, "with such groups, how long a finished record is kept at least";
    TIMERS, "", Boolean, "false", Applied,
        "whether a topic with a key index has timers although it is not compacted; an open copy sets this";
    UPLOAD_WITHIN_MS, "", Long(UPLOAD_WITHIN_MS_MIN as i64), "", Applied,
        "with a backup or remote storage, the time within which a record is in the bucket";
    CLEANUP_POLICY, "log.cleanup.policy", List, "delete", Applied, "whether retention, compaction or both apply";
    "compression.gzip.level", "compression.gzip.level", Int(-1), "-1", Ignored, AS_PRODUCED;
    "compression.lz4.level", "compression.lz4.level", Int(1), "9", Ignored, AS_PRODUCED;
    "compression.type", "compression.type", Text(CODECS), "producer", Ignored, AS_PRODUCED;
    "compression.zstd.level", "compression.zstd.level", Int(-131_072), "3", Ignored, AS_PRODUCED;
    DELETE_RETENTION_MS, "log.cleaner.delete.retention.ms", Long(0), "", Applied, "how long a tombstone is kept";
    TAKES_DEAD_LETTERS, "", Boolean, "false", Ignored, "any topic can take a queue's dead letters";
    "file.delete.delay.ms", "log.segment.delete.delay.ms", Long(0), "0", Ignored, SEGMENTS;
    "flush.messages", "log.flush.interval.messages", Long(1), "1", Fsync, SYNCED;
    "flush.ms", "log.flush.interval.ms", Long(0), "0", Fsync, SYNCED;
    "follower.replication.throttled.replicas", "", List, "", Ignored, MOVES;
    "index.interval.bytes", "log.index.interval.bytes", Int(0), "4096", Ignored, SEGMENTS;
    "leader.replication.throttled.replicas", "", List, "", Ignored, MOVES;
    LOCAL_RETENTION_BYTES, "log.local.retention.bytes", Long(-2), "-2", Applied,
        "with remote storage, the bytes of a partition that stay on the nodes' disks at least";
    LOCAL_RETENTION_MS, "log.local.retention.ms", Long(-2), "-2", Applied,
        "with remote storage, how long a record stays on the nodes' disks at least";
    MAX_COMPACTION_LAG_MS, "log.cleaner.max.compaction.lag.ms", Long(1), NEVER, Applied,
        "an older record makes its partition due for compaction";
    DECOMPRESSED_BYTES, "max.decompressed.message.bytes", Int(1), "67108864", Ignored,
        "a batch's records may have 64 MiB after decompression";
    MAX_MESSAGE_BYTES, "message.max.bytes", Int(0), "", Applied, "the largest batch, up to 64 MiB";
    DOWNCONVERSION, "", Boolean, "true", Ignored, ONE_FORMAT;
    FORMAT_VERSION, "", Text(&[]), "3.0-IV1", Ignored, ONE_FORMAT;
    TIMESTAMP_AFTER_MAX_MS, "log.message.timestamp.after.max.ms", Long(0), NEVER, Applied,
        "how far a producer's timestamp may be ahead of the leader's clock";
    TIMESTAMP_BEFORE_MAX_MS, "log.message.timestamp.before.max.ms", Long(0), NEVER, Applied,
        "how far a producer's timestamp may be behind the leader's clock";
    TIMESTAMP_DIFFERENCE_MAX_MS, "", Long(0), NEVER, Applied,
        "the bound on a producer's timestamp in each direction that has no bound of its own";
    TIMESTAMP_TYPE, "log.message.timestamp.type", Text(&["CreateTime", LOG_APPEND_TIME]), "CreateTime", Applied,
        "whether a record has the producer's time or the leader's";
    "min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio", Ratio, "", Ignored, COMPACTION;
    MIN_COMPACTION_LAG_MS, "log.cleaner.min.compaction.lag.ms", Long(0), "0", Applied,
        "compaction removes no younger record";
    "min.insync.replicas", "min.insync.replicas", Int(1), "", Quorum,
        "a batch is acknowledged when a majority of the replicas has it";
    "preallocate", "log.preallocate", Boolean, "false", Ignored, SEGMENTS;
    COPY_LAG_BYTES, "log.remote.copy.lag.bytes", Long(-1), "-1", Ignored, UPLOADS;
    COPY_LAG_MS, "log.remote.copy.lag.ms", Long(-1), "0", Ignored, UPLOADS;
    "remote.log.copy.disable", "", Boolean, "false", Ignored, NO_PAUSE;
    "remote.log.delete.on.disable", "", Boolean, "false", Ignored, NO_PAUSE;
    REMOTE_STORAGE, "", Boolean, "false", Applied, "whether old records may be only in the nodes' bucket";
    RETENTION_BYTES, "log.retention.bytes", Long(i64::MIN), "-1", Applied, "the bytes that a partition keeps at least";
    RETENTION_MS, "log.retention.ms", Long(-1), "-1", Applied, "how long a record is kept at least";
    "segment.bytes", "log.segment.bytes", Int(14), "", Ignored, SEGMENTS;
    "segment.index.bytes", "log.index.size.max.bytes", Int(4), "10485760", Ignored, SEGMENTS;
    "segment.jitter.ms", "log.roll.jitter.ms", Long(0), "0", Ignored, SEGMENTS;
    "segment.ms", "log.roll.ms", Long(1), NEVER, Ignored, SEGMENTS;
    "unclean.leader.election.enable", "unclean.leader.election.enable", Boolean, "false", Ignored,
        "only a replica with every committed record can lead";
}
