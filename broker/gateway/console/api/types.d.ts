// The parts of the API's responses that the console reads. /openapi.json describes them in full.

import type { Int } from "../lib/json.js";

export interface Identity {
  principal: string;
  method: "token" | "jwt" | "certificate" | "none";
  mode: "open" | "permissive" | "enforced";
  credentials_error: string | null;
}

export interface FlowPrincipal {
  principal: string;
  topic: string;
  records_per_second: number;
  bytes_per_second: number;
  read_records_per_second: number;
  read_bytes_per_second: number;
}

export interface Flow {
  principals: FlowPrincipal[];
  time_ms: number;
  topics: FlowTopic[];
  producers: FlowProducer[];
  groups: FlowGroup[];
  omitted: number;
  unreachable_nodes: number[];
}

export interface FlowTopic {
  name: string;
  partitions: number;
  leaderless: number;
  records_per_second: number;
  bytes_per_second: number;
  failures_per_second: number;
  read_records_per_second: number;
  read_bytes_per_second: number;
  size: { partitions: number; local_bytes: Int; replica_bytes: Int; remote_bytes: Int };
  held_back_partitions: number;
  held_back_ms: number;
  full_quota?: string | null;
  owners?: TopicOwner[];
}

export interface TopicOwner {
  topic: string | null;
  role: "dead_letters" | "journal" | "replays" | "replies" | "shadow";
}

export interface FlowProducer {
  principal: string;
  client: string;
  protocol: string;
  topic: string;
  records_per_second: number;
  bytes_per_second: number;
  failures_per_second: number;
  throttled_per_second: number;
  last_failure: string | null;
  policies: FlowPolicy[];
}

export interface FlowGroup {
  group: string;
  topic: string;
  members: number;
  records_per_second: number;
  lag: Int;
  delayed?: Int;
  lag_partial?: boolean;
  behind_seconds?: number | null;
  failures_per_second: number;
  dead_letters_per_second: number;
  unavailable_records?: Int;
  leased_records?: Int;
  dead_letter_topic: string | null;
  policies: FlowPolicy[];
  push?: { members: number; paused: number; concurrency: number; failure: string | null } | null;
  history?: { time_ms: number; lag: Int; records_per_second: number }[];
}

export interface FlowPolicy {
  name: string;
  version: number;
  sections: string[];
  targets: string[];
  conditional: boolean;
}

export interface Cluster {
  cluster: string;
  catalog_leader: number | null;
  time_ms: number;
  topics: number;
  partitions: number;
  leaderless: number;
  internal_partitions?: number;
  under_replicated: number;
  nodes: ClusterNode[];
  moves: { topic: string; partition: number; from: number[]; to: number[]; reason?: string | null }[];
  moving: number;
  rebalance: { done: number; moving: number; waiting: number } | null;
  problems: {
    severity: "critical" | "warning";
    kind: string;
    node: number | null;
    message: string;
    partitions: string[];
  }[];
}

export interface ClusterNode {
  id: number;
  address: string;
  http_address: string | null;
  alive: boolean;
  stalled: boolean;
  draining: boolean;
  ready: boolean | null;
  rack: string | null;
  version: string | null;
  leaders: number;
  replicas: number;
  disk: { total_bytes: number; free_bytes: number; low: boolean } | null;
  rates: Rates | null;
  history: Rates[];
}

export interface Rates {
  time_ms: number;
  records_per_second: number;
  bytes_per_second: number;
  read_records_per_second: number;
  read_bytes_per_second: number;
  failures_per_second: number;
  latency_p50_ms: number | null;
  latency_p99_ms: number | null;
}

export interface Topic {
  name: string;
  partitions: number;
  replicas: number;
  durability: "fsync" | "replicated";
  cleanup: "delete" | "compact" | "both";
  key_index: boolean;
  retention_ms: Int | null;
  retention_bytes: Int | null;
  max_batch_bytes: number | null;
  retention_groups?: string[];
  retention_min_age_ms?: Int;
  remote?: { local_retention_ms: Int | null; local_retention_bytes: Int | null; upload_within_ms: Int };
  backup_within_ms?: number;
  restoring?: boolean;
  owners?: TopicOwner[];
}

export interface DeletedTopic {
  name: string;
  id: string;
  deleted_by: string | null;
  deleted_at_ms: number;
  expires_at_ms: number;
  in_trash: boolean;
  owned_topics: string[];
}

export interface Undeleted {
  topics: string[];
  restoring: boolean;
  complete: boolean;
  warnings: string[];
}

export interface Renamed {
  topics: { name: string; new_name: string }[];
  effects: { text: string; needs_consent: boolean }[];
}

export interface TopicConfig {
  name: string;
  value: string;
  is_default: boolean;
  ignored: boolean;
}

export interface Partition {
  partition: number;
  leader: number | null;
  replicas: number[];
  in_sync: number[];
  moving_to: number[];
  log_start: Int | null;
  high_watermark: Int | null;
  asleep: boolean;
  raft_group?: number;
  remote?: {
    local_start: Int;
    uploaded_end: Int;
    upload_lag_ms: number;
    reads_source: boolean;
    failures: { job: string; message: string }[];
  };
}

export interface PartitionPage {
  partitions: Partition[];
  total: number;
}

export interface Position {
  topic: string;
  partition: number;
  offset: Int;
}

/** Read the key and the values with `field` of `lib/bytes.js`. */
export interface StoredRecord extends Position {
  timestamp: Int;
  headers: { name: string }[];
}

export interface KeyItem {
  version: string;
  record: StoredRecord;
  expires_at_ms?: Int;
  lock?: { value: string; token: Int };
}

export interface KeyPage {
  items: KeyItem[];
  next: string | null;
}

export interface KeyHistory extends KeyPage {
  current_version: string | null;
  log_start: Int;
  compacted: boolean;
}

export interface Why {
  record:
    | "stored"
    | "no_such_offset"
    | "removed_by_retention"
    | "removed_by_compaction"
    | "aborted"
    | "marker"
    | "held_back"
    | "unknown";
  transaction?: { id: string | null; producer_id: string; first_offset: Int };
  groups: Delivery[];
  unknown: string[];
}

export interface Delivery {
  group: string;
  client?: string;
  committed_offset?: number | bigint;
  committed_at_ms?: number;
  state: "waiting" | "delayed" | "in_flight" | "done" | "dead_letter" | "removed" | "unknown";
  detail: string;
  attempts: number | null;
  max_deliveries: number | null;
  last_reason: string | null;
  policy: string | null;
  dead_letter: (Position & { replayed: boolean }) | null;
  unknown: string[];
}

export interface GroupSummary {
  group: string;
  members: number;
  topics: string[];
  queue: boolean;
  paused: boolean | null;
}

export interface Group {
  group: string;
  leader: number;
  members: Member[];
  topics: string[];
  partitions: GroupPartition[];
  total: number;
  lag: Int | null;
  delayed?: Int | null;
  behind_seconds?: number | null;
  kafka: { protocol: string; protocol_type: string | null; state: string; assignor: string | null } | null;
  removed_records: Int | null;
  filter?: { expression: string | null; waiting_members: Int[] } | null;
  canary: { state: "active" | "rolled_back"; policy: string; summary: string } | null;
  queue: Queue | null;
  pause?: { policy: string; since_ms: number; warning: string | null } | null;
  unavailable?: { records: Int; reason: string | null } | null;
}

export interface ScheduledRecord extends Position {
  due_ms: Int;
  key: string | null;
  key_base64: string | null;
}

export interface QueueCounts {
  waiting: Int | null;
  leased: Int | null;
  delayed: Int | null;
  given_up: Int | null;
  dead_letters: Int;
  dropped: Int;
  oldest_seconds: number | null;
  breaker_open: boolean;
  dead_letter_error: string | null;
}

export interface Queue extends QueueCounts {
  workers: QueueWorker[];
}

export interface QueueWorker {
  id: string;
  name: string | null;
  host: string;
  topics: string[];
}

export interface Member {
  id: Int;
  name: string | null;
  version: string | null;
  topics: string[];
  silent_ms: number;
  session_timeout_ms: number;
  partitions: number;
  kafka: { member_id: string; instance_id: string | null; client_id: string; client_host: string } | null;
}

export interface GroupPartition {
  topic: string;
  partition: number;
  member: Int | null;
  committed: Int | null;
  oldest_due: Int | null;
  log_start: Int | null;
  high_watermark: Int | null;
  lag: Int | null;
  delayed?: Int | null;
  behind_seconds?: number | null;
  queue: QueueCounts | null;
}

export interface DeadLetterTopic {
  topic: string;
  letters: number;
  replayed: number;
  discarded: number;
  unread: number;
  groups: { group: string; topic: string; newest: Int | null }[];
}

export interface DeadLetter extends StoredRecord {
  replayed: boolean;
  discarded: boolean;
  metadata: Position & {
    group: string;
    topic_deleted: boolean;
    attempts: number;
    reason: string;
    last: Int | null;
    policy?: string | null;
  };
}

export interface DeadLetterPage {
  letters: DeadLetter[];
  next: string | null;
}

export interface Replay {
  replayed: number;
  taken_up: number;
  left_out: number;
  homeless: number;
  unverified: number;
  denied: number;
  repeated: number;
  superseded: number;
  finished: number;
  due_again: number;
  uncertain: number;
  refused: number;
  to: { topic: string; group?: string; letters: number }[];
  warnings: string[];
  group_warnings: string[];
  ends: number[];
}

export interface PolicyVersion {
  name: string;
  version: number;
  author: string;
  applied_at_ms: number;
  rollback_of: number | null;
  deleted_by: string | null;
  deleted_at_ms: number | null;
  fault_expires_at_ms: number | null;
  document: { topics?: string[]; principals?: string[]; groups?: string[]; [section: string]: unknown };
  text: string;
  storage_usage?: { bytes: number; topics: number; partitions: number };
}

export interface Reach {
  unreached?: {
    policy: string;
    section: string;
    reason: string;
    clients: { name: string; principal: string; host: string; group: string | null }[];
    client_count: number;
  }[];
}

export interface PolicyChange extends Reach {
  name: string;
  result: "created" | "changed" | "unchanged" | "deleted";
  version: number;
  previous_version: number | null;
  diff: { key: string; before: unknown; after: unknown }[];
  warnings?: string[];
}

/** By name. Null is the default. */
export type QueueSettings = Record<string, string | null>;

export interface TransactionSummary {
  id: string;
  state: string;
  producer_id: string;
  producer_epoch: number;
  timeout_ms: number;
  age_ms: number | null;
}

export interface Transaction extends TransactionSummary {
  topics: { topic: string; partitions: number[] }[];
  groups: string[];
}

export interface User {
  name: string;
  created_at_ms: number;
  token_issued_at_ms: number;
  old_token: {
    expires_at_ms: number;
    clients: { protocol: string; host: string; client: string | null; idle_seconds: number }[];
    uses_known_since_ms: number | null;
    complete: boolean;
  } | null;
}

export interface Rule {
  id: Int;
  effect: string;
  principal: string;
  role?: string;
  right: string;
  name: string | null;
  kafka?: { resource_type: string; pattern_type: string; operation: string; host: string };
}
