//! The gRPC metadata with which a client makes sure that it has reached the cluster and the node that it meant.
//!
//! A broker sends its own values with every response. It refuses a request that has other values, without any effect.
//! Both are optional in a request.

/// The cluster id, which distinguishes clusters of the same name. A node that belongs to no cluster sends none.
pub const CLUSTER_ID: &str = "busbar-cluster-id";
/// The node id, in decimal. An address alone does not identify a node, because another node may take it.
pub const NODE_ID: &str = "busbar-node-id";
/// The version that a consumer group member names when it opens its stream. Policies select canaries by it.
pub const MEMBER_VERSION: &str = "busbar-member-version";
/// Set to `true` on a `Member` stream by a client that reads its group's replay topics.
pub const REPLAY_TOPICS: &str = "busbar-replay-topics";
/// The name that a client gives itself in its requests. Operators see the client and its rates under this name.
pub const CLIENT_NAME: &str = "busbar-client-name";
/// The start of the [`CLIENT_NAME`] of a client that publishes for callers of the HTTP API.
pub const HTTP_CLIENT_PREFIX: &str = "http:";
/// Set to `true` on a `Subscribe` stream by a client that reads *thinned* batches, from which compaction has removed
/// records. Other clients get the remaining records in batches without gaps.
pub const THINNED_BATCHES: &str = "busbar-thinned-batches";
/// Set to `true` on a `Subscribe` stream by a client that reads batches above 8 MiB.
pub const LARGE_BATCHES: &str = "busbar-large-batches";
/// Set to `true` on a `Subscribe` stream by a client that wants `Opened` again whenever the log start has moved.
pub const LOG_STARTS: &str = "busbar-log-starts";
/// The name of a consumer group, set by a member on its `Subscribe` streams so that rate limits can select the group.
/// On its `Member` stream, it says that the member does so.
pub const GROUP: &str = "busbar-group";
/// Set to `true` on a `Publish` stream by a client that reads [throttle notices](crate::throttle_notice), and on the
/// response by a broker that will send them.
pub const THROTTLE_NOTICES: &str = "busbar-throttle-notices";
/// Set to `true` on the response to an administrative read, or on its error, if it may lack a completed change: the
/// node could not confirm with a quorum that it is current, or a described topic has a partition without a leader.
pub const POSSIBLY_STALE: &str = "busbar-possibly-stale";
/// Set to `true` on an administrative read that the node should serve from what it has, without asking a quorum. The
/// response is not marked.
pub const ALLOW_STALE: &str = "busbar-allow-stale";
/// The transactional id of all batches on a `Publish` stream, in UTF-8. It is binary metadata, because an id is any text.
pub const TRANSACTIONAL_ID: &str = "busbar-transactional-id-bin";
