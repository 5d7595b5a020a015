//! Administration of policies, and the view of the policies that a client runs.

use std::{sync::Arc, time::Duration};

use busbar_proto::{
    ErrorCode, ops,
    policy::{PolicySet, limits::FILE_BYTES_MAX},
    v1,
};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;

use crate::{
    cluster::{
        Call, Cluster, Repeat,
        address::Address,
        channel::Channel,
        policies::{self, ClientPolicies, PolicyStore},
        rpc::Rpc,
    },
    error::ClientError,
    runtime::env::FAR,
};

/// How long a change waits for the other nodes to receive it. A node that takes longer does not fail the change.
const SPREAD_TIMEOUT: Duration = Duration::from_millis(500);
/// How long each node has to list its clients.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Applies, lists and deletes policies; see [`Admin::policies`](crate::Admin::policies). Cheap to clone.
///
/// A change returns when the nodes that respond have it, so a producer or consumer that starts afterwards runs it.
/// Until all nodes run a version that has policies, changes fail with
/// [`Reason::FailedPrecondition`](crate::Reason::FailedPrecondition).
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let policies = client.admin().policies();
/// let document = "{name: orders, topics: [orders], timeouts: {delivery: 10s}}";
/// policies.clone().dry_run(true).apply(document).await?;
/// policies.apply(document).await?;
/// println!("version {}", policies.get("orders").await?.version);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Policies {
    cluster: Arc<Cluster>,
    options: ops::PolicyChangeOptions,
}

/// One node's part of [`Policies::status`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodePolicyStatus {
    /// The node's id.
    pub node: u64,
    /// The clients that get their policies from this node, or why the node did not list them.
    pub clients: Result<ops::ListPolicyClientsResponse, ClientError>,
}

impl Policies {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, options: ops::PolicyChangeOptions::default() }
    }

    /// Makes this handle's changes run all checks and return their result, but store nothing.
    #[must_use]
    pub fn dry_run(mut self, dry_run: bool) -> Self {
        self.options.dry_run = dry_run;
        self
    }

    /// Makes this handle's changes fail with [`ErrorCode::VersionConflict`] unless this version of the policy is in
    /// force; 0 expects that no version is in force.
    #[must_use]
    pub fn expect_version(mut self, version: impl Into<Option<u64>>) -> Self {
        self.options.expected_version = version.into();
        self
    }

    /// Makes [`Self::apply`] start the file's faults again although they are unchanged. Other changes are then refused,
    /// as is a file without a fault.
    #[must_use]
    pub fn restart_fault(mut self, restart_fault: bool) -> Self {
        self.options.restart_fault = restart_fault;
        self
    }

    /// Stores the documents of a YAML or JSON file: all of them or none. An unchanged document gets no new version, and
    /// an unchanged fault does not start again.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`](crate::Reason::InvalidArgument) names the line of a mistake.
    /// [`Reason::FailedPrecondition`](crate::Reason::FailedPrecondition): a topic is missing, or the policy conflicts
    /// with another.
    pub async fn apply(&self, file: impl AsRef<[u8]>) -> Result<ops::PolicyChanges, ClientError> {
        let mut request = ops::ApplyPoliciesRequest::default();
        // One byte too many is enough for the broker to refuse the file and state its limit.
        let file = file.as_ref();
        request.file = Bytes::copy_from_slice(&file[..file.len().min(FILE_BYTES_MAX + 1)]);
        request.options = Some(self.options);
        self.change("apply the policy", &request).await
    }

    /// Applies an earlier version again, as a new version. The default is the version before the one in force, or the
    /// last one of a deleted policy.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`]; the errors of [`Self::apply`].
    pub async fn rollback(&self, name: impl Into<String>, to: Option<u64>) -> Result<ops::PolicyChanges, ClientError> {
        let mut request = ops::RollbackPolicyRequest::default();
        request.name = name.into();
        request.to_version = to;
        request.options = Some(self.options);
        self.change("roll the policy back", &request).await
    }

    /// Ends a policy. Its history stays, so [`Self::rollback`] can restore it.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`].
    pub async fn delete(&self, name: impl Into<String>) -> Result<ops::PolicyChanges, ClientError> {
        let mut request = ops::DeletePolicyRequest::default();
        request.name = name.into();
        request.options = Some(self.options);
        self.change("delete the policy", &request).await
    }

    /// Stops all deliveries to a consumer group or a queue, which need not exist yet. The pause is a policy of its own.
    /// Returns false if an earlier call has paused the group already. The right to use the group suffices.
    /// The cluster resumes the group at `until_ms`, since the Unix epoch. A repeated call replaces that end.
    ///
    /// Kafka consumers outside of share groups ignore a pause.
    /// [`Admin::describe_canary`](crate::Admin::describe_canary) lists the members that have not confirmed it.
    ///
    /// # Errors
    /// [`Reason::FailedPrecondition`](crate::Reason::FailedPrecondition): another policy has the name of the pause.
    pub async fn pause_group(&self, group: impl Into<String>, until_ms: Option<u64>) -> Result<bool, ClientError> {
        super::pause::pause(self, group.into(), until_ms).await
    }

    /// Ends the pause that [`Self::pause_group`] began. Returns false if the group is not paused.
    ///
    /// # Errors
    /// [`Reason::FailedPrecondition`](crate::Reason::FailedPrecondition): another policy pauses the group. Nothing is
    /// changed then.
    pub async fn resume_group(&self, group: impl Into<String>) -> Result<bool, ClientError> {
        super::pause::resume(self, group.into()).await
    }

    /// The policies in force.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list(&self) -> Result<ops::ListPoliciesResponse, ClientError> {
        let request = ops::ListPoliciesRequest::default();
        self.cluster.ask("list policies", &request).await
    }

    /// Like [`Self::list`], and needs no right. A caller who is no administrator gets the policies that can apply to it,
    /// such as its storage quota with the usage, without the names that it may not see.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn list_visible(&self) -> Result<ops::ListPoliciesResponse, ClientError> {
        let mut request = ops::ListPoliciesRequest::default();
        request.visible = true;
        self.cluster.ask("list policies", &request).await
    }

    /// The version of a policy that is in force.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`].
    pub async fn get(&self, name: impl Into<String>) -> Result<ops::PolicyVersion, ClientError> {
        let name = name.into();
        let last = self.history(&name).await?.pop().filter(|last| last.deleted_at_ms.is_none());
        last.ok_or_else(|| ClientError::Refused(ErrorCode::NotFound.refusal(format!("policy '{name}' was deleted"))))
    }

    /// The versions that are kept of a policy, oldest first. A deleted policy has a history too.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`].
    pub async fn history(&self, name: impl Into<String>) -> Result<Vec<ops::PolicyVersion>, ClientError> {
        let mut request = ops::GetPolicyHistoryRequest::default();
        request.name = name.into();
        Ok(self.cluster.ask("read a policy", &request).await?.versions)
    }

    /// Asks every node which clients get their policies from it, and what they run. Waits for each node for `timeout`,
    /// by default 3 s.
    ///
    /// # Errors
    /// No node lists its clients.
    pub async fn status(&self, timeout: Option<Duration>) -> Result<Vec<NodePolicyStatus>, ClientError> {
        self.gather_status(timeout.unwrap_or(STATUS_TIMEOUT).min(FAR)).await
    }

    fn gather_status(&self, timeout: Duration) -> BoxFuture<'_, Result<Vec<NodePolicyStatus>, ClientError>> {
        Box::pin(async move {
            let call = Call { what: "list the clients' policies", repeat: Repeat::Safe, timeout };

            // No topic can have these names. An empty list would return all topics, and a single unknown name would
            // return an error.
            let request = v1::MetadataRequest { topics: vec![String::new(), " ".to_owned()] };
            let nodes = self.cluster.ask("list the nodes", &request).await?.nodes;

            let ask = |node: v1::Node| async move {
                let request = ops::ListPolicyClientsRequest::default();
                let send = |channel: Channel| request.send(channel.only(busbar_proto::NodeId::new(node.id)));
                let clients = async { self.cluster.call_at(call, &node.address.parse::<Address>()?, send).await }.await;
                NodePolicyStatus { node: node.id, clients }
            };
            let statuses = join_all(nodes.into_iter().map(ask)).await;

            match error_if_all_failed(&statuses) {
                Some(error) => Err(error),
                None => Ok(statuses),
            }
        })
    }

    async fn change(
        &self,
        what: &'static str,
        request: &impl Rpc<Response = ops::PolicyChanges>,
    ) -> Result<ops::PolicyChanges, ClientError> {
        if self.options.dry_run {
            return self.cluster.ask(what, request).await;
        }
        let changes = self.cluster.change(what, request).await?;
        drop(crate::time::timeout(SPREAD_TIMEOUT, self.await_revision(changes.revision)).await);
        Ok(changes)
    }

    /// Waits until each reachable node, and this client, has the revision.
    fn await_revision(&self, revision: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut request = ops::AwaitPolicyRevisionRequest::default();
            request.revision = revision;
            let channels = self.cluster.members().into_iter().filter_map(|node| self.cluster.pool.channel(&node).ok());
            join_all(channels.map(|channel| request.send(channel))).await;
            self.cluster.policies.reached(revision).await;
        })
    }
}

/// The error to report if no node has listed its clients. A refusal says more than an unreachable node.
fn error_if_all_failed(statuses: &[NodePolicyStatus]) -> Option<ClientError> {
    let mut last_error = None;
    let mut last_refusal = None;
    for status in statuses {
        match &status.clients {
            Ok(_) => return None,
            Err(error) if error.reason().is_some() => last_refusal = Some(error),
            Err(error) => last_error = Some(error),
        }
    }
    last_refusal.or(last_error).cloned()
}

/// The policies that a client runs; see [`Client::policies`](crate::Client::policies). The policies are kept current
/// while this handle, a producer or a consumer of the client exists.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
/// let mut running = client.policies().await?;
/// loop {
///     for active in running.current().policies() {
///         println!("{} runs {}", running.principal(), active.id);
///     }
///     running.changed().await;
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RunningPolicies {
    current: watch::Receiver<ClientPolicies>,
}

impl RunningPolicies {
    pub(crate) async fn open(cluster: &Arc<Cluster>) -> Result<Self, ClientError> {
        let mut current = PolicyStore::start(cluster);
        policies::wait_loaded(cluster).await?;
        current.mark_unchanged();
        Ok(Self { current })
    }

    /// The policies that can apply to this client, without the names that it may not see.
    pub fn current(&self) -> Arc<PolicySet> {
        self.current.borrow().set.clone()
    }

    /// The client's principal, which a policy's `principals` are matched against.
    pub fn principal(&self) -> Arc<str> {
        self.current.borrow().principal.clone()
    }

    /// Waits for a change since this handle was created or this method last returned. Cancel safe.
    pub async fn changed(&mut self) -> Arc<PolicySet> {
        if self.current.changed().await.is_err() {
            // The client's runtime has shut down.
            std::future::pending::<()>().await;
        }
        self.current()
    }
}
