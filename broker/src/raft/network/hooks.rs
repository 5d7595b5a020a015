//! The interface through which the peer server reaches the layers above Raft.

use busbar_proto::{
    GroupId, LogIndex, NodeId, Refusal,
    peer::{
        Checkpoint, Cleaned, DropFormerRequest, FetchEntriesRequest, FetchEntriesResponse, JoinRequest, JoinResponse,
        Leaders,
    },
};
use bytes::Bytes;
use futures::future::BoxFuture;

/// What peers ask of the node beyond raft.
pub trait PeerHooks: Send + Sync + 'static {
    /// A node reports which groups it leads.
    fn leaders(&self, node: NodeId, report: Leaders);
    /// A node tells what its replica of a compacted partition still holds.
    fn cleaned(&self, node: NodeId, group: GroupId, report: Cleaned);
    /// A node forwards a catalog command.
    fn forward(&self, command: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>>;
    /// Whether a node was removed from the cluster for good, as far as is known here.
    fn is_removed(&self, node: NodeId) -> bool;
    /// Whether the disk has room for records that other replicas have taken.
    fn has_room(&self) -> bool;
    /// A new node wants to join.
    fn join(&self, request: JoinRequest) -> BoxFuture<'static, Result<JoinResponse, Refusal>>;
    /// A group's state as of an entry, or a later one.
    fn checkpoint(&self, group: GroupId, at: LogIndex) -> BoxFuture<'static, Result<Option<Checkpoint>, Refusal>>;
    /// Copies of log entries that are damaged on the peer; it belongs to this cluster.
    fn entries(&self, request: FetchEntriesRequest) -> BoxFuture<'static, FetchEntriesResponse>;
    /// A leader of this cluster has this node drop its replica of an earlier membership.
    fn drop_stale_replica(&self, request: DropFormerRequest) -> BoxFuture<'static, Result<(), Refusal>>;
}
