//! A topic's settings for remote storage.
//!
//! A topic's records are uploaded if it has *remote storage*, or only a *backup*. A backup leaves every record on the
//! replicas, so it can end, and the topic can become compacted.
//!
//! Invariant: only the defaults are stored below feature level 8, and no [`Backup`] is stated below level 14.

use busbar_proto::topic_configs::UPLOAD_WITHIN_MS;
use serde::{Deserialize, Serialize};

use super::{Properties, TopicConfig, times::is_default};
use crate::retention::Limits;

/// The shortest time within which records are uploaded.
pub const UPLOAD_WITHIN_MS_MIN: u64 = 100;

/// Whether a topic without remote storage is uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Backup {
    /// The topic has remote storage, follows its origin's opt-out, or is backed up once the cluster has a bucket.
    #[default]
    Unstated,
    /// It is uploaded.
    On,
    /// It has opted out.
    Off,
}

/// The part of [`TopicConfig`] that is about the bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RemoteConfig {
    /// Whether the records are uploaded.
    #[serde(skip_serializing_if = "is_default")]
    pub is_enabled: bool,
    /// Invariant: `On` only with `is_enabled`, and `Off` only without.
    #[serde(skip_serializing_if = "is_default")]
    pub backup: Backup,
    /// Whether a backup has ever ended, so that the bucket may still have records. Only the catalog changes it.
    #[serde(skip_serializing_if = "is_default")]
    pub was_uploaded: bool,
    /// The minimum bytes of a partition that the replicas keep; `None` is all that is retained.
    #[serde(skip_serializing_if = "is_default")]
    pub local_retention_bytes: Option<u64>,
    /// The minimum time that the replicas keep a record, in milliseconds; `None` is as long as it is retained.
    #[serde(skip_serializing_if = "is_default")]
    pub local_retention_ms: Option<u64>,
    /// The time within which a record is in the bucket; `None` is the nodes' `remote.upload_within_ms`.
    #[serde(skip_serializing_if = "is_default")]
    pub upload_within_ms: Option<u64>,
    /// Whether a restore is in progress, during which the topic serves no client. Only the catalog changes it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_restoring: bool,
    /// No record expires by age before this time, so that the restore of an old backup does not delete it at once.
    #[serde(skip_serializing_if = "is_default")]
    pub expires_from_ms: Option<i64>,
}

impl RemoteConfig {
    /// Whether the uploads are more than a backup. That can't be turned off.
    pub fn has_remote_storage(&self) -> bool {
        self.is_enabled && self.backup != Backup::On
    }

    /// Makes a topic that is not uploaded a backed-up one. The time for uploads in its `configs` takes effect.
    pub fn start_backup(&mut self, configs: &Properties) {
        self.is_enabled = true;
        self.backup = Backup::On;
        self.upload_within_ms = configs.get(UPLOAD_WITHIN_MS).and_then(|ms| ms.parse().ok());
    }

    /// Whether the topic got records from a restore. Only a restore pauses expiry, and no change removes the time.
    pub fn was_restored(&self) -> bool {
        self.expires_from_ms.is_some()
    }

    /// Whether records expire by age at `now_ms`.
    pub(super) fn expires_at(&self, now_ms: i64) -> bool {
        !self.is_restoring && self.expires_from_ms.is_none_or(|from_ms| now_ms >= from_ms)
    }
}

impl TopicConfig {
    /// Whether retained records may be only in the bucket. Compaction and a key index need them all on the replicas.
    pub fn moves_records_to_bucket(&self) -> bool {
        self.remote.has_remote_storage() && !self.cleanup.compacts() && !self.key_index
    }

    /// What the replicas keep of the uploaded records.
    pub fn local_retention(&self) -> Limits {
        if self.moves_records_to_bucket() {
            Limits { bytes: self.remote.local_retention_bytes, ms: self.remote.local_retention_ms }
        } else {
            Limits::default()
        }
    }

    /// The limits beyond which records are deleted at `now_ms`.
    pub fn retention_at(&self, now_ms: i64) -> Limits {
        Limits {
            bytes: self.deleting_bytes().filter(|_| !self.remote.is_restoring),
            ms: self.retention_ms.filter(|_| self.remote.expires_at(now_ms)),
        }
    }

    /// What is wrong with the settings for remote storage.
    pub(super) fn remote_fault(&self) -> Option<String> {
        let ms = self.remote.upload_within_ms.filter(|ms| *ms < UPLOAD_WITHIN_MS_MIN)?;
        Some(format!("records can't be uploaded within {ms} ms: allow at least {UPLOAD_WITHIN_MS_MIN} ms"))
    }

    /// Why a topic with these settings can't get `new` ones.
    pub(super) fn remote_change_fault(&self, new: &Self) -> Option<&'static str> {
        if self.remote.has_remote_storage() && !new.remote.has_remote_storage() {
            return Some("has remote storage, which can't be turned off: its oldest records may be only in the bucket");
        }
        if self.moves_records_to_bucket() && new.cleanup.compacts() {
            return Some("has remote storage and can't become compacted: its oldest records may be only in the bucket");
        }
        self.remote.is_restoring.then_some("is being restored: change it afterwards")
    }
}
