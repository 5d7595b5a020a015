//! The configuration schema: the type, default, minimum and description of every key. The descriptions are the help
//! text of `busbar serve`. `docs/reference/CONFIGURATION.md` is generated from the schema.

use std::path::PathBuf;

use busbar_proto::limits;

use super::{
    NamedListeners, Providers, SecurityMode,
    key::schema,
    units::{ByteSize, HostPort, InitialNode, Millis},
};

schema! {
    /// This node's identity and storage location.
    node: Node {
        /// This node's id: 1 or more, and never used by another node. If not set, the node uses the id stored in its
        /// data directory, or the id that it is assigned when it joins, or 1 in a single-node cluster.
        id: Option<u64> = None;
        /// Directory for all of this node's data. It is created if missing. Only one process can use it at a time.
        data_dir: PathBuf = PathBuf::from("busbar-data");
        /// The rack, zone or other failure domain of this node. The replicas of a partition are spread over racks. A
        /// node without one counts as a rack of its own.
        rack: Option<String> = None;
        /// How long a node that is told to stop may go on serving, until no Raft group would lose its quorum and no
        /// other node is stopping. 0 stops it at once.
        stop_wait_ms: Millis = Millis::new(0);
    }

    /// The cluster this node belongs to.
    cluster: Cluster {
        /// Name of the cluster. Nodes with different cluster names reject each other.
        name: String = "busbar".to_owned();
        /// The nodes that bootstrap the cluster; use the same list on each of them. Write `{ id, address, peer_address
        /// }` in the file and `ID=ADDRESS/PEER_ADDRESS` elsewhere. Later it only tells where to look for these
        /// nodes. Without this, `cluster.join` and `cluster.seeds`, a new node forms a single-node cluster.
        initial_nodes: Vec<InitialNode> = Vec::new();
        /// Peer addresses of a running cluster to join, tried in order. A node that is already a member looks there for
        /// peers that have changed their address.
        join: Vec<HostPort> = Vec::new();
        /// Peer addresses of some nodes; use the same list on all nodes, in place of `cluster.initial_nodes`,
        /// `cluster.join` and `node.id`. An empty node joins the cluster of any seed. The seeds form a cluster only if
        /// all of them respond and are empty.
        seeds: Vec<HostPort> = Vec::new();
        /// Whether a node that joins at a dead node's peer address drains and removes that node. It does so only while
        /// all Raft groups of that node have a quorum.
        replace_dead_node: bool = false;
        /// Turns healing on: the replicas of a node that is down for this long are rebuilt on the others, new nodes get
        /// their share, and replicas leave a disk that fills. 0 = off. Use the same value on all nodes.
        heal_after_ms: Millis = Millis::new(0);
        /// The highest feature level that this node agrees to. Set it to the cluster's level during an upgrade to keep
        /// a downgrade possible. If not set, the level rises as soon as all nodes support a higher one. A cluster below
        /// level 14 serves no clients. Use the same value on all nodes.
        feature_level_max: Option<u32> = None;
        /// Whether this node holds an existing cluster at its current feature level. A new cluster still gets the
        /// latest level, or `cluster.feature_level_max`. The variable `BUSBAR_KEEP_FEATURE_LEVEL` sets the default.
        keep_feature_level: bool = false;
    }

    /// The addresses that this node listens on and advertises.
    listen: Listen {
        /// Address to listen on for clients.
        address: HostPort = HostPort::new("127.0.0.1", 7400);
        /// Address to listen on for other nodes.
        peer_address: HostPort = HostPort::new("127.0.0.1", 7500);
        /// Address advertised to clients. Defaults to `listen.address`.
        advertise: Option<HostPort> = None;
        /// Address advertised to other nodes. Defaults to `listen.peer_address`.
        advertise_peer: Option<HostPort> = None;
        /// Address to listen on for HTTP: probes, metrics, the API and the console. If not set, the node serves no
        /// HTTP.
        http_address: Option<HostPort> = None;
        /// Whether that port serves the API and the console. If not set, it does, unless that would give other machines
        /// access without credentials while `listen.address` is on loopback.
        http_api: Option<bool> = None;
        /// Host names under which a browser may use the API, the console and the metrics, beside IP addresses,
        /// `localhost` and this node's own names. `*` allows any, as does `security.mode = "enforced"`.
        http_hosts: Vec<String> = Vec::new();
        /// How long an HTTP connection stays open between requests. Keep this above the idle timeout of any proxy
        /// in front, which may otherwise send a request just as the node closes the connection.
        http_idle_timeout_ms: Millis = Millis::new(660_000), min Millis::new(1_000);
        /// Address to listen on for Kafka clients. Set it on all nodes or on none. If not set, the node serves no Kafka
        /// clients.
        kafka_address: Option<HostPort> = None;
        /// Address advertised to Kafka clients. Defaults to `listen.kafka_address`.
        advertise_kafka: Option<HostPort> = None;
        /// Up to 8 more listeners for clients in other networks, each a table with `name`, `address`, `advertise`,
        /// `kafka_address`, `advertise_kafka`, `cert_file` and `key_file`. Clients get the addresses of the listener
        /// that they use, so use the same names on all nodes. In a variable or a flag, write the list in TOML.
        named: NamedListeners = NamedListeners::default();
    }

    /// Authentication and access control. Use the same values on all nodes.
    security: Security {
        /// `open` allows every request. `enforced` requires TLS, credentials and rights. `permissive` is the step
        /// between them: it accepts TLS and plaintext, and logs the requests that `enforced` would deny. Required if
        /// the node listens beyond loopback, or has administrators, a client CA or a JWT provider; otherwise `open`.
        mode: Option<SecurityMode> = None;
        /// Principals that may do everything, whatever the ACLs say.
        admins: Vec<String> = Vec::new();
    }

    /// Certificates and keys, in PEM files. The node reloads them when they change.
    tls: Tls {
        /// Certificate chain for the client, Kafka and HTTP ports. If set, these ports require TLS.
        cert_file: Option<PathBuf> = None;
        /// Private key of `tls.cert_file`.
        key_file: Option<PathBuf> = None;
        /// CAs whose client certificates name a principal. If not set, clients are not asked for a certificate.
        client_ca_file: Option<PathBuf> = None;
        /// Certificate chain for connections to and from other nodes. If set, the peer port requires mutual TLS.
        peer_cert_file: Option<PathBuf> = None;
        /// Private key of `tls.peer_cert_file`.
        peer_key_file: Option<PathBuf> = None;
        /// CAs of the nodes. Any peer with a certificate from one of them is trusted as a node of the cluster.
        peer_ca_file: Option<PathBuf> = None;
    }

    /// JSON Web Tokens from an identity provider.
    jwt: Jwt {
        /// File with the provider's public keys, as a JWK set. The node reloads it when it changes.
        jwks_file: Option<PathBuf> = None;
        /// URL of the provider's JWK set: `https`, or `http` on loopback.
        jwks_url: Option<String> = None;
        /// CAs to trust for `jwt.jwks_url`. Defaults to those of the system.
        jwks_ca_file: Option<PathBuf> = None;
        /// File with a bearer token to send to `jwt.jwks_url`. It is read for each request.
        jwks_token_file: Option<PathBuf> = None;
        /// The required value of the claim `iss`. For SPIFFE tokens without one, `spiffe://TRUST_DOMAIN`.
        issuer: Option<String> = None;
        /// A value that the claim in `jwt.audience_claim` must contain.
        audience: Option<String> = None;
        /// The claim that names the audience, such as `client_id` for tokens without `aud`.
        audience_claim: String = "aud".to_owned();
        /// Turn this off, in place of `jwt.audience`, to accept every token of the issuer, also one for another
        /// service.
        check_audience: bool = true;
        /// The claim that names the principal.
        principal_claim: String = "sub".to_owned();
        /// Text put before that name, so that the provider's subjects can't be mistaken for Busbar's users.
        principal_prefix: String = "jwt:".to_owned();
        /// The claims that list the caller's roles, such as `groups` and `realm_access.roles`. Without one, tokens have
        /// no roles.
        roles_claim: Option<Vec<String>> = None;
        /// Text put before each role, so that one provider can't give the roles of another.
        role_prefix: String = String::new();
        /// Up to 16 more providers, each a table with the other keys of this section. In a variable or a flag, write
        /// the list in TOML.
        providers: Providers = Providers::default();
    }

    /// The log engine: one journal shared by all partitions, and segments for each partition.
    log: Log {
        /// Size of one journal file. Journal files are zero-filled once and then recycled.
        journal_file_bytes: ByteSize = ByteSize::mib(64), min ByteSize::mib(16);
        /// Maximum number of journal files; exceeded while no file can be freed. This number times the file size bounds
        /// what a restart reads. With hundreds of partitions writing at once, the journal can be four times as large.
        journal_files_max: u32 = 8, min 4;
        /// Size at which a partition's segment is closed. Retention by size deletes whole segments.
        segment_bytes: ByteSize = ByteSize::mib(128), min ByteSize::mib(1);
        /// Size of the node-wide cache of recent records. It serves consumers that read near the end of a partition.
        tail_cache_bytes: ByteSize = ByteSize::mib(64), min ByteSize::mib(8);
        /// How much of the newest segments of the partitions that this node leads stays in the kernel's page cache. The
        /// kernel takes that memory back when it needs it. If not set, half of `limits.memory_bytes`, or everything above
        /// 2 GiB if that is more. At most 75 % of the machine's memory counts, also without that key.
        page_cache_bytes: ByteSize = ByteSize::mib(1024);
        /// The node rejects publishes when free disk space falls below this. Reads continue.
        reserve_disk_bytes: ByteSize = ByteSize::mib(256), min ByteSize::mib(16);
        /// Write the journal and read backlogs with direct I/O, bypassing the page cache, if the file system supports it.
        direct_io: bool = true;
        /// Sync many segments with one `syncfs` where the kernel and the file system make that reliable. Turn it off if
        /// other programs write to the same file system: it waits for their writes, and their failures stop the node.
        syncfs: bool = true;
        /// Maximum time that a record of a topic with durability "replicated" waits for its fsync.
        flush_interval_ms: Millis = Millis::new(50), min Millis::new(1);
    }

    /// Raft groups, failure detection and leader election. Use the same values on all nodes.
    raft: Raft {
        /// Interval between the heartbeats that a node sends to every other node.
        heartbeat_ms: Millis = Millis::new(100), min Millis::new(10);
        /// Node failure timeout: when a node is silent for this long, other replicas start elections for the partitions
        /// that it leads. Eight times this value is the minimum of a partition's own election timeout.
        election_min_ms: Millis = Millis::new(400), min Millis::new(40);
        /// A partition's own election timeout lies between 8 times `raft.election_min_ms` and 8 times this value, which
        /// is also the leader lease. Connections and requests between nodes time out after 4 times this value.
        election_max_ms: Millis = Millis::new(650), min Millis::new(50);
        /// Idle time after which a partition hibernates: its heartbeats and timers stop until it is used again. A node
        /// with thousands of awake replicas waits 1 s at most. 0 disables hibernation.
        hibernate_after_ms: Millis = Millis::new(10_000);
        /// When more partitions than this are created at once, they share a few Raft groups, which makes small
        /// publishes much cheaper. The partitions of a group move together.
        share_above_partitions: u32 = 8;
        /// Once the nodes have this many replicas with records on average, up to 8 partitions that are created at once
        /// share one Raft group, and so one leader. It has no effect if `raft.share_above_partitions` is over 8.
        share_from_replicas: u32 = 16;
    }

    /// Limits on the resources that clients can use on this node.
    limits: Limits {
        /// The memory that the node plans with, at least 256 MiB. Its budgets follow from it, unless their keys are
        /// set. If not set, 75 % of the cgroup's limit. Without such a limit, or with 0, only `log.page_cache_bytes`
        /// follows the machine.
        memory_bytes: Option<ByteSize> = None;
        /// Maximum bytes of accepted but unacknowledged publishes on this node. At the limit the node stops reading
        /// publish streams.
        node_in_flight_bytes: ByteSize = ByteSize::mib(128), min ByteSize::new(2 * limits::BATCH_BYTES_MAX as u64);
        /// Maximum bytes of accepted but unacknowledged publishes for one partition, or all that share a Raft group.
        partition_in_flight_bytes: ByteSize = ByteSize::mib(16), min ByteSize::new(limits::BATCH_BYTES_MAX as u64);
        /// Maximum memory for partially received requests. Near the limit the node closes the connections that are slow
        /// to send the rest.
        unfinished_bytes: ByteSize = ByteSize::mib(128), min ByteSize::new(2 * limits::BATCH_BYTES_MAX as u64),
            alias partial_request_bytes;
        /// Maximum memory for responses, including read-ahead, that clients have not yet received. Near the limit the
        /// node closes the connections with the largest and oldest backlog.
        untaken_bytes: ByteSize = ByteSize::mib(128), min ByteSize::mib(1), alias pending_response_bytes;
        /// How much longer the average publish may take while consumers read old records, before they are throttled.
        /// Half of its usual time is always allowed.
        catch_up_latency_ms: Millis = Millis::new(5);
        /// Maximum number of open client connections.
        connections_max: u32 = 4096, min 1;
        /// Maximum number of concurrent streams and calls on one connection. Busbar's client opens up to 64 streams.
        streams_per_connection_max: u32 = 256, min 80;
        /// Maximum number of open subscriptions on one stream.
        subscriptions_per_stream_max: u32 = 10_000, min 1;
        /// Maximum number of replicas per node, averaged over the nodes. Partitions that share a Raft group count as
        /// one. Beyond it, only applications with few replicas get topics, up to a further tenth.
        replicas_max: u32 = 6000, min 1;
    }

    /// Consumer groups.
    groups: Groups {
        /// Number of shards that consumer groups are spread over. Each shard is a Raft group. Read once, when the first
        /// consumer group is created.
        shards: u32 = 8, min 1;
        /// How long a group or queue without members keeps its offsets, even with unfinished records. 0 keeps them
        /// forever. If not set, they are kept unless a nearly full table needs the room.
        offsets_retention_ms: Option<Millis> = None;
        /// Default session timeout: when a member is silent for this long, its partitions are reassigned. A member can
        /// request a different timeout.
        session_timeout_ms: Millis = Millis::new(10_000), min Millis::new(limits::SESSION_TIMEOUT_MS_MIN);
        /// The memory for the queues whose partitions this node leads. It limits how many unfinished records fit.
        queue_memory_bytes: ByteSize = ByteSize::mib(128), min ByteSize::mib(1);
    }

    /// Transactions. Use the same values on all nodes.
    transactions: Transactions {
        /// The longest timeout that a producer may request. An open transaction holds back the readers of its
        /// partitions for up to this long.
        timeout_max_ms: Millis = Millis::new(900_000), min Millis::new(1);
        /// How long an unused transactional id keeps its epoch and its last outcomes.
        id_retention_ms: Millis = Millis::new(7 * 24 * 3_600_000), min Millis::new(1_000);
    }

    /// The Kafka protocol. Use the same values on all nodes.
    kafka: Kafka {
        /// Create a topic when a Kafka client that may do so first asks for it.
        auto_create_topics: bool = false;
        /// Apply Kafka's ACLs even if `security.mode` is not `enforced`. A resource without any then stays open to all.
        enforce_acls: bool = false;
        /// Without TLS, send verified records from the page cache without a copy, which takes less CPU.
        sendfile: bool = true;
        /// Number of partitions of a topic that a Kafka client creates without giving a number.
        default_partitions: u32 = 1, min 1;
        /// How long the first rebalance of an empty classic group waits for more members.
        initial_rebalance_delay_ms: Millis = Millis::new(3_000);
        /// The shortest session timeout that a member of a classic group may request.
        session_timeout_min_ms: Millis = Millis::new(6_000), min Millis::new(1);
        /// The longest session timeout that a member of a classic group may request.
        session_timeout_max_ms: Millis = Millis::new(1_800_000), min Millis::new(1);
        /// The session timeout of a member that uses the consumer protocol (KIP-848).
        consumer_session_timeout_ms: Millis = Millis::new(45_000), min Millis::new(limits::SESSION_TIMEOUT_MS_MIN);
        /// How often such a member sends a heartbeat. Keep it well below the session timeout.
        consumer_heartbeat_interval_ms: Millis = Millis::new(5_000), min Millis::new(10);
        /// Maximum size of a request, capped at `limits.unfinished_bytes`; under a memory limit, at no less than
        /// 80 MiB. The node closes a connection that announces a larger one.
        request_bytes_max: ByteSize = ByteSize::mib(100), min ByteSize::mib(1);
    }

    /// Moves of partitions, including those of drains and rebalances. Use the same values on all nodes.
    moves: Moves {
        /// Maximum number of Raft groups that this node copies to new replicas at once. A rebalance also keeps at most
        /// this many moves in progress in the whole cluster.
        in_flight_max: u32 = 8, min 1;
        /// Maximum rate at which this node copies stored records to new replicas. Records that are published during a
        /// move are sent in addition.
        bytes_per_second: ByteSize = ByteSize::mib(32), min ByteSize::new(64 << 10);
    }

    /// Key compaction.
    compaction: Compaction {
        /// Interval between checks of whether a partition needs compaction.
        check_interval_ms: Millis = Millis::new(15_000), min Millis::new(100);
        /// Percentage of a partition's closed segments that must be new before the partition is compacted again.
        dirty_percent: u32 = 50, min 1;
        /// Memory for the key map of the partition being compacted. If the keys do not fit, compaction takes several
        /// passes.
        memory_bytes: ByteSize = ByteSize::mib(64), min ByteSize::mib(1);
        /// Maximum read rate while compaction scans for keys. Segment rewrites are throttled like the move from journal
        /// to segments: they use a third of the disk's time, and pause while publishes need the disk.
        bytes_per_second: ByteSize = ByteSize::mib(32), min ByteSize::mib(1);
        /// How long a tombstone is kept after all replicas have removed the older records of its key. A consumer that
        /// takes longer to read from an old record to the end may miss the deletion. Use the same value on all nodes.
        delete_retention_ms: Millis = Millis::new(24 * 3_600_000);
        /// Whether a topic may keep each partition's last record even if it is a tombstone, as Kafka's applications
        /// expect. With false, that key is erased like any other.
        keep_last_record: bool = true;
    }

    /// Background verification of segments. It finds disk corruption while another replica still has an intact copy.
    scrub: Scrub {
        /// Interval between scrubs, which verify the checksums of all closed segments. 0 disables scrubbing.
        every_ms: Millis = Millis::new(24 * 3_600_000), alias interval_ms;
        /// Maximum read rate of a scrub, which bypasses the page cache. If a scrub takes longer than the interval, the
        /// next one starts at once.
        bytes_per_second: ByteSize = ByteSize::mib(8), min ByteSize::mib(1);
    }

    /// Deletion of old records.
    retention: Retention {
        /// Interval between checks of each partition against its topic's retention limits.
        check_interval_ms: Millis = Millis::new(10_000), min Millis::new(100);
        /// How long records stay after a transaction has stopped holding them back. A shorter retention time applies.
        after_transaction_ms: Millis = Millis::new(60_000), min Millis::new(100);
        /// Time within which expired and superseded records, and those of deleted topics, leave the disk. Twice in this
        /// time the node empties its journal and rewrites the files that still hold such records.
        erase_within_ms: Millis = Millis::new(24 * 3_600_000), min Millis::new(200);
    }

    /// The bucket for topics with remote storage, and for the backup of the catalog and the groups' offsets. Use the same
    /// values on all nodes.
    remote: Remote {
        /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, or `file:///DIRECTORY` for a directory
        /// that all nodes share. Credentials come from the provider's usual environment variables. A directory must exist
        /// and not be empty: for a new one, create the file `.busbar-bucket` in it.
        url: Option<String> = None;
        /// The URL of the service, for one other than the provider's own: `https`, or `http` with `remote.allow_http`
        /// or on loopback.
        endpoint: Option<String> = None;
        /// Allow a `remote.endpoint` without TLS beyond loopback.
        allow_http: bool = false;
        /// The bucket's region, for S3.
        region: Option<String> = None;
        /// CAs to trust for the service. Defaults to those of the system.
        ca_file: Option<PathBuf> = None;
        /// The service that restores read from, if it is not `remote.endpoint`.
        source_endpoint: Option<String> = None;
        /// The region that restores read from, if it is not `remote.region`.
        source_region: Option<String> = None;
        /// CAs to trust for `remote.source_endpoint`. Defaults to those of the system.
        source_ca_file: Option<PathBuf> = None;
        /// Time within which records, groups' offsets and changes of the catalog are in the bucket. While uploads
        /// keep up, a restore loses at most this much. Each active Raft group makes three or four requests in this
        /// time. A topic can set its own.
        upload_within_ms: Millis = Millis::new(60_000), min Millis::new(100);
        /// How long a stopping node may upload, if its stop leaves Raft groups without a quorum. 0 uploads nothing.
        stop_upload_ms: Millis = Millis::new(10_000);
        /// Size at which a Raft group's new records are uploaded at once, as one object. At most 256 MiB.
        object_bytes: ByteSize = ByteSize::mib(16), min ByteSize::new(1 << 10);
        /// Memory for records and indexes that were read from the bucket.
        cache_bytes: ByteSize = ByteSize::mib(128), min ByteSize::mib(16);
        /// Time after which a request to the bucket counts as failed. A large transfer gets longer, while the bucket
        /// responds to others.
        request_timeout_ms: Millis = Millis::new(30_000), min Millis::new(100);
        /// How long an obsolete object stays for readers and restores that have just found it. At most an eighth
        /// of `retention.erase_within_ms` is used. The cluster stores three heartbeats in this time.
        delete_delay_ms: Millis = Millis::new(600_000), min Millis::new(100);
    }

    /// Protection against a wrong system clock.
    clock: Clock {
        /// How long a jump of the system clock must last before the node follows it. After a longer downtime, a node
        /// that no other node confirms waits this long before it counts the downtime towards retention.
        step_delay_ms: Millis = Millis::new(600_000);
    }
}
