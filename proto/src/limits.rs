//! Every limit that a peer or a user can reach. Const assertions relate the limits that depend on each other, so an
//! inconsistent change does not compile.

/// Bytes of a topic name.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;
/// Partitions of one topic.
pub const PARTITIONS_PER_TOPIC_MAX: u32 = 10_000;
/// Partitions that share one Raft group.
pub const PARTITIONS_PER_SET_MAX: u32 = 256;
/// Partitions in one request to trim a topic.
pub const TRIM_PARTITIONS_MAX: usize = 256;
/// Topics of a cluster.
pub const TOPICS_MAX: usize = 10_000;
/// Replicas of one partition.
pub const REPLICAS_MAX: u32 = 7;
/// Default for a topic's maximum batch size on the wire, header included.
pub const BATCH_BYTES_DEFAULT: u32 = 1 << 20;
/// Upper bound on a topic's maximum batch size.
pub const LARGE_BATCH_BYTES_MAX: u32 = 64 << 20;
/// The batch size that budgets are sized for; a larger batch passes alone. It also bounds a topic's maximum batch size
/// when log entries from below feature level 5 are applied.
pub const BATCH_BYTES_MAX: u32 = 8 << 20;
/// Target size of a Raft entry that the sequencer builds. A single batch may exceed it.
pub const ENTRY_BYTES_TARGET: usize = 1 << 20;
/// Records in one batch.
pub const BATCH_RECORDS_MAX: u32 = 1 << 20;
/// Bytes of a records section after decompression.
pub const RECORDS_BYTES_MAX: usize = 64 << 20;
/// Headers of a record that is published over Kafka's protocol. A stored record may have more.
pub const RECORD_HEADERS_MAX: usize = 1 << 16;
/// Elements of all lists in one gRPC request.
pub const REQUEST_ELEMENTS_MAX: usize = 1 << 14;
/// The longest bearer token. A JWT with 200 groups of 60 characters fits.
pub const TOKEN_BYTES_MAX: usize = 24 << 10;
/// Elements of all lists in one gRPC response.
pub const RESPONSE_ELEMENTS_MAX: usize = 1 << 21;
/// Bytes of one gRPC message in either direction, unless it carries batches.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Bytes of a message that carries batches or entries.
pub const BATCH_MESSAGE_BYTES_MAX: usize = 80 << 20;
/// Bytes of a batch's header digest.
pub const DIGEST_BYTES_MAX: usize = 2 << 10;
/// Records in one batch that has a key digest.
pub const COMPACTED_BATCH_RECORDS_MAX: u32 = 16;
/// Bytes of the digest of a batch's keys.
pub const KEY_DIGEST_BYTES_MAX: usize = 3 + 2 + 16 * COMPACTED_BATCH_RECORDS_MAX as usize;
/// Conditions of one conditional write.
pub const KEY_CONDITIONS_MAX: usize = 16;
/// Conditional writes, or keys to read, in one request.
pub const KEYS_PER_REQUEST_MAX: usize = 1024;
/// Records in one page of a key's history.
pub const HISTORY_PAGE_RECORDS_MAX: usize = 1000;
/// Ranges of offsets in one request for due records.
pub const DUE_RANGES_MAX: usize = 8192;
/// Due records in one response.
pub const DUE_RECORDS_MAX: usize = 1000;
/// Offsets in one request that asks which records are erased.
pub const FIND_ERASED_OFFSETS_MAX: usize = 4096;
/// Target size of the records in the response to a read by key. A single record may exceed it.
pub const KEY_RESPONSE_BYTES_TARGET: usize = 1 << 20;
/// Tombstones that one tombstone horizon can exclude from removal.
pub const BLOCKED_TOMBSTONES_MAX: usize = 1024;
/// Credit that a subscription pays for a `Passed` message, which reports skipped offsets.
pub const PASSED_CREDIT_BYTES: usize = 64;
/// Bytes of the text of a subscription's filter.
pub const FILTER_BYTES_MAX: usize = 4 << 10;
/// Requests of one requester that wait for a reply.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 1 << 20;
/// Topics that one replier keeps a producer for.
pub const REPLY_TOPICS_MAX: usize = 64;
/// Bytes of the message in an error reply.
pub const REPLY_ERROR_BYTES_MAX: usize = 1 << 10;
/// Bytes of a record's header `tracestate`; W3C asks for at least 512.
pub const TRACESTATE_BYTES_MAX: usize = 2 << 10;
/// Bytes of a record's header `baggage`; W3C asks for at least 8,192.
pub const BAGGAGE_BYTES_MAX: usize = 8 << 10;
/// Bytes of one raft entry's payload in a journal or segment frame, unless it has a larger batch.
pub const ENTRY_BYTES_MAX: usize = 12 << 20;
/// Named producers that the cluster stores at one time.
pub const NAMED_PRODUCERS_MAX: usize = 10_000;
/// When the table of names is full, a name that was not claimed for this many milliseconds may be evicted.
pub const PRODUCER_NAME_KEPT_MS: i64 = 7 * 24 * 60 * 60 * 1_000;
/// Producers that a partition can fence before it has records of their new epoch.
pub const FENCES_PER_PARTITION_MAX: usize = NAMED_PRODUCERS_MAX;
/// Target payload size of one append request between brokers. A single entry may exceed it.
pub const APPEND_BYTES_TARGET: usize = 1 << 20;
/// Shards that consumer groups are spread over.
pub const GROUP_SHARDS_MAX: u32 = 256;
/// Consumer groups of one shard.
pub const GROUPS_PER_SHARD_MAX: usize = 10_000;
/// Bytes of a group name that a Kafka client chooses.
pub const GROUP_NAME_BYTES_MAX: usize = 512;
/// Members of one consumer group.
pub const LARGE_GROUP_MEMBERS_MAX: usize = 5_000;
/// Members of one consumer group, when log entries from below feature level 5 are applied.
pub const GROUP_MEMBERS_MAX: usize = 512;
/// Records that a replay of dead letters asks a group's coordinator about in one request.
pub const REREAD_RECORDS_MAX: usize = 1_000;
/// Partitions that one consumer group reads.
pub const GROUP_PARTITIONS_MAX: usize = 10_000;
/// Topic names and patterns that one member of a consumer group subscribes to.
pub const MEMBER_TOPICS_MAX: usize = 100;
/// Bytes of a member's instance id.
pub const MEMBER_INSTANCE_BYTES_MAX: usize = 64;
/// Minimum session timeout of a member, in milliseconds.
pub const SESSION_TIMEOUT_MS_MIN: u64 = 500;
/// Maximum session timeout of a member, in milliseconds.
pub const SESSION_TIMEOUT_MS_MAX: u64 = 3_600_000;
/// Bytes of client state stored beside a committed offset.
pub const COMMIT_STATE_BYTES_MAX: usize = 64 << 10;
/// Bytes of state stored for one partition of a queue.
pub const QUEUE_STATE_BYTES_MAX: usize = 8 << 20;
/// Bytes of one commit of a consumer group, all partitions together.
pub const COMMIT_BYTES_MAX: usize = 8 << 20;
/// Bytes of a consumer group shard's whole state.
pub const LARGE_SHARD_BYTES_MAX: usize = 120 << 20;
/// Bytes of a consumer group shard's whole state, when log entries from below feature level 5 are applied.
pub const SHARD_BYTES_MAX: usize = 12 << 20;
/// Keys of one erasure.
pub const ERASE_KEYS_MAX: usize = 10_000;
/// Bytes of all keys of one erasure.
pub const ERASE_KEY_BYTES_MAX: usize = 1 << 20;
/// Ranges of offsets of one erasure, with those of its records' copies.
pub const ERASE_RANGES_MAX: usize = 4_096;
/// Records that one erasure names by offset in topics with compaction or a key index.
pub const ERASE_KEYED_RECORDS_MAX: usize = 1_000;
/// Open erasures of a cluster. Each topic may also have one that the cluster has started by itself.
pub const OPEN_ERASURES_MAX: usize = 32;
/// Key tags, ranges and partition rules of all erasures together.
pub const ERASURE_ITEMS_MAX: usize = 50_000;
/// Receipts of erasures that a cluster keeps.
pub const ERASURE_RECEIPTS_MAX: usize = 1_000;
/// How long a closed erasure keeps its rule, in milliseconds, unless newer ones need the room.
pub const ERASURE_RULE_MS: i64 = 30 * 24 * 60 * 60 * 1_000;
/// Places in a topic where a key's history lacks an erased record. With more, all its histories count as truncated.
pub const BROKEN_HISTORIES_MAX: usize = 1_024;

const _: () = assert!(ERASE_KEYS_MAX + ERASE_RANGES_MAX < REQUEST_ELEMENTS_MAX);
const _: () = assert!(GROUP_PARTITIONS_MAX < REQUEST_ELEMENTS_MAX);
const _: () = assert!(REREAD_RECORDS_MAX < REQUEST_ELEMENTS_MAX);
const _: () = assert!(COMMIT_BYTES_MAX < ENTRY_BYTES_MAX);
const _: () = assert!(COMMIT_STATE_BYTES_MAX < COMMIT_BYTES_MAX);
const _: () = assert!(SHARD_BYTES_MAX + (1 << 20) < MESSAGE_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_DEFAULT <= LARGE_BATCH_BYTES_MAX);
const _: () = assert!(LARGE_BATCH_BYTES_MAX as usize <= RECORDS_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX as usize + ENTRY_BYTES_TARGET < ENTRY_BYTES_MAX);
const _: () = assert!(LARGE_BATCH_BYTES_MAX as usize + ENTRY_BYTES_MAX < BATCH_MESSAGE_BYTES_MAX);
const _: () = assert!(ENTRY_BYTES_MAX + (64 << 10) < MESSAGE_BYTES_MAX);
