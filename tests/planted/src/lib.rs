//! Deliberate bugs that show that the simulator can find real ones (`busbar-sim --planted NAME`). Each is one switch at
//! the line that prevents the bug.
//!
//! Only the simulator enables the feature `armed`. Without it, [`planted`] is the constant `false`. With it, nothing
//! changes until [`choose`] is called.
//!
//! In any build, the simulator can also shrink the limits that its short runs would never reach ([`bound`]), and
//! widen a race that its network can't ([`stall`]).

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $Bug:ident = $name:literal,)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $doc])* $Bug,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Self] = &[$(Self::$Bug,)*];

            /// The name that `--planted` takes.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$Bug => $name,)*
                }
            }

            /// A one-sentence description.
            pub const fn story(self) -> &'static str {
                match self {
                    $(Self::$Bug => concat!($($doc,)*).trim_ascii(),)*
                }
            }
        }
    };
}

bugs! {
    /// A record is acknowledged before its fsync has returned.
    AckBeforeFsync = "ack-before-fsync",
    /// A record is acknowledged when the leader has it, without a quorum.
    AckOnLeader = "ack-on-leader",
    /// Damage in the middle of the journal is treated as a torn tail and truncated.
    CutAtDamage = "cut-at-damage",
    /// Checkpoints omit the producer table.
    ForgetProducers = "forget-producers",
    /// A duplicate batch is stored again.
    StoreDuplicates = "store-duplicates",
    /// Readers get records that are not committed.
    ReadUncommitted = "read-uncommitted",
    /// A vote is not persisted.
    ForgetVote = "forget-vote",
    /// A node that has lost its data continues under its old id.
    ReuseNodeId = "reuse-node-id",
    /// The log is trimmed before the checkpoint for what remains is stored.
    TrimBeforeCheckpoint = "trim-before-checkpoint",
    /// A restarted node trusts a checkpoint that is newer than its log.
    BelieveCheckpoint = "believe-checkpoint",
    /// A group member can commit for a partition that was reassigned.
    StaleCommit = "stale-commit",
    /// After a single crash, a group's next member delivers all that may have been in flight one record at a time.
    IsolateAfterOneCrash = "isolate-after-one-crash",
    /// A journal file is recycled before its records are durable in segments.
    RecycleEarly = "recycle-early",
    /// A node that was restored from an older copy votes and acknowledges as if it had lost nothing.
    TrustRestoredLog = "trust-restored-log",
    /// The section index of a shared group misses an entry when it resumes after a restart.
    IndexSkipsSection = "index-skips-section",
    /// A section is served without a check of its CRC.
    TrustSectionBytes = "trust-section-bytes",
    /// No node relays a broken link, so its two ends miss each other's leaders and commands.
    NoRelay = "no-relay",
    /// A node that is cut off from its peers keeps its Kafka clients, and lists only itself.
    TrapKafkaClients = "trap-kafka-clients",
    /// The catalog has three voters, however many nodes there are.
    ThreeVoters = "three-voters",
    /// A drain leaves the catalog to voters that have just failed.
    CountOnFailedVoters = "count-on-failed-voters",
    /// Nodes without a quorum of the catalog send their clients away, although partitions have theirs.
    StopWithCatalog = "stop-with-catalog",
    /// A reader takes a transaction for committed if its abort has left the list of recent ones.
    ForgetOldAborts = "forget-old-aborts",
    /// A coordinator completes a transaction although a marker was not stored.
    CompleteWithoutMarker = "complete-without-marker",
    /// An EndTxn request from an abandoned connection ends the producer's next transaction.
    AcceptLateEnd = "accept-late-end",
    /// A consumer that asks for stable offsets gets the old ones while a transaction has newer ones.
    IgnorePendingOffsets = "ignore-pending-offsets",
    /// A group accepts a transaction's offsets after its marker.
    StageAfterMarker = "stage-after-marker",
    /// Retention removes the records of an open transaction.
    TrimOpenTransaction = "trim-open-transaction",
    /// Retention removes what a transaction has held back as soon as that ends.
    TrimAtOutcome = "trim-at-outcome",
    /// A condition on a key is checked without the records that are in flight.
    KeysIgnoreInFlight = "keys-ignore-in-flight",
    /// The retry of a stored conditional publish is checked against its conditions again.
    ConditionBeforeDuplicate = "condition-before-duplicate",
    /// A mismatch is reported at once, although the conflicting record may fail and the leader may be replaced.
    UnconfirmedMismatch = "unconfirmed-mismatch",
    /// The tombstone of an expired key is stored although the key has got a new value meanwhile.
    ExpireRenewedKey = "expire-renewed-key",
    /// A shard accepts a queue's commit from a leader that has been replaced.
    StaleQueueCommit = "stale-queue-commit",
    /// A worker's acknowledgement is confirmed before it is committed.
    ConfirmBeforeCommit = "confirm-before-commit",
    /// A record that a queue has given up is done although its dead letter was not stored.
    LoseDeadLetter = "lose-dead-letter",
    /// A queue's new leader ignores the leases that are running.
    ForgetLeases = "forget-leases",
    /// After an election, a queue's partition stays closed until a worker asks for it.
    IdleQueueStaysClosed = "idle-queue-stays-closed",
    /// A queue reads no further while one of its records is in a backoff.
    BackoffBlocksQueue = "backoff-blocks-queue",
    /// Healing removes the replica of a dead node without adding another.
    HealingDropsReplica = "healing-drops-replica",
    /// With healing, dead nodes stay among the catalog's voters unless another node can take their place.
    HealingKeepsDeadVoters = "healing-keeps-dead-voters",
    /// The status counts on the replicas of a node whose disk is below its reserve.
    StatusHidesFullDisks = "status-hides-full-disks",
    /// A connection keeps its first HTTP/2 window for life, so idle clients leave little to a new producer.
    KeepFirstWindow = "keep-first-window",
    /// A partition's local start passes the end of what is uploaded.
    TrimBeforeUpload = "trim-before-upload",
    /// An upload that has failed counts as stored.
    TrustFailedUpload = "trust-failed-upload",
    /// A sweep also deletes the objects that are newer than its manifest.
    SweepNewObjects = "sweep-new-objects",
    /// Aborted batches are uploaded like committed ones.
    UploadAborted = "upload-aborted",
    /// Records leave the replicas without a look at their object in the bucket.
    TrimUnseenCopy = "trim-unseen-copy",
    /// A cluster takes every name under its prefix for its own.
    IgnoreOtherHistory = "ignore-other-history",
    /// A sweep does not notice that objects are missing.
    OverlookLostObjects = "overlook-lost-objects",
    /// A sweep does not have a missing or damaged manifest replaced.
    OverlookLostManifest = "overlook-lost-manifest",
    /// A restore does not check that the objects of its manifests are there.
    RestoreUnchecked = "restore-unchecked",
    /// A restore takes the newest offsets, whatever records the bucket has.
    RestoreSkipsWork = "restore-skips-work",
    /// A restore takes the ends of the manifests for the ends of the source.
    RestoreTrustsManifests = "restore-trusts-manifests",
    /// A manifest is stored before the replicas of a topic that acknowledges from memory have synced its records.
    UploadBeforeSync = "upload-before-sync",
    /// Compaction removes records that the stored key index has not reached.
    CompactPastKeyIndex = "compact-past-key-index",
    /// The index of due times answers for offsets that it has not read yet.
    TrustPartialDueIndex = "trust-partial-due-index",
    /// The groups of a topic that comes back from the trash have lost their progress in it.
    UndeleteForgetsProgress = "undelete-forgets-progress",
    /// A replica reports an erasure as done, and keeps the records.
    SkipErasure = "skip-erasure",
}

static HAS_SMALL_BOUNDS: AtomicBool = AtomicBool::new(false);

/// Makes [`bound`] return the small values. Replicas must agree on them, so the whole cluster must run in this process.
pub fn shrink_bounds() {
    HAS_SMALL_BOUNDS.store(true, Ordering::Relaxed);
}

/// A limit that is `small` in some simulated runs, and `normal` everywhere else.
#[inline]
pub fn bound<T>(normal: T, small: T) -> T {
    if HAS_SMALL_BOUNDS.load(Ordering::Relaxed) { small } else { normal }
}

/// How long a task pauses here, as on a busy machine. Always `None`, except in simulated runs with small bounds.
#[inline]
pub fn stall() -> Option<Duration> {
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let stalls = HAS_SMALL_BOUNDS.load(Ordering::Relaxed) && CALLS.fetch_add(1, Ordering::Relaxed).is_multiple_of(4);
    stalls.then_some(Duration::from_millis(400))
}

/// The chosen bug's index plus one, or 0 for none.
#[cfg(feature = "armed")]
static CHOSEN: AtomicUsize = AtomicUsize::new(0);

/// Switches one bug on for the whole process. Returns whether this build has the switches.
#[cfg(feature = "armed")]
#[must_use]
pub fn choose(bug: Bug) -> bool {
    CHOSEN.store(bug as usize + 1, Ordering::Relaxed);
    true
}

/// Returns false: this build has no switches.
#[cfg(not(feature = "armed"))]
#[must_use]
pub const fn choose(_: Bug) -> bool {
    false
}

/// Whether this bug is switched on.
#[cfg(feature = "armed")]
#[inline]
pub fn planted(bug: Bug) -> bool {
    CHOSEN.load(Ordering::Relaxed) == bug as usize + 1
}

/// Whether this bug is switched on: never.
#[cfg(not(feature = "armed"))]
#[inline(always)]
pub const fn planted(_: Bug) -> bool {
    false
}
