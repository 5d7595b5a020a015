//! This node's replica of the catalog: local reads, and commands that are forwarded to the catalog's leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_machine::catalog::{Catalog, Command, FeatureLevel, Outcome};
use busbar_macros::boxed;
use busbar_proto::{ErrorCode, NodeId, Reason, Refusal};
use bytes::Bytes;

use super::{
    catalog_trust::CatalogTrust,
    isolation::QuorumIsolation,
    refresh::Refresh,
    storage_quotas::{Expansion, StorageQuotas},
    trash::TrashState,
};
use crate::{
    env::Clock,
    raft::{
        Applied, Group, Proposal, ProposeError,
        network::{AddressBook, rpc_client::RpcClient},
    },
};

/// How long a command is retried while there is no leader.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a command waits for the feature level that it needs, which another node may have seen first.
const LEVEL_WAIT: Duration = Duration::from_secs(3);
/// The maximum size of a command. The longest names plus a thousand unreachable nodes take a quarter of this size.
pub(crate) const COMMAND_BYTES_MAX: usize = 64 << 10;

/// The catalog's Raft group and the route to its leader.
pub struct ReplicatedCatalog {
    node: NodeId,
    group: Group<Catalog>,
    rpc: Arc<RpcClient>,
    addresses: Arc<AddressBook>,
    clock: Arc<dyn Clock>,
    /// Keeps a join and a raise of the feature level from being in flight together. The new node might be too old to
    /// decode the raise, even one that is refused.
    admitting: tokio::sync::Mutex<()>,
    /// Served by [`super::read_barrier::serve`].
    barrier_rounds: Refresh,
    pub(crate) isolation: QuorumIsolation,
    pub(crate) trust: CatalogTrust,
    pub(crate) storage_quotas: StorageQuotas,
    pub(crate) trash: TrashState,
}

impl ReplicatedCatalog {
    /// Wraps a started group.
    pub fn new(
        node: NodeId,
        group: Group<Catalog>,
        rpc: Arc<RpcClient>,
        addresses: Arc<AddressBook>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            node,
            group,
            rpc,
            addresses,
            clock,
            admitting: tokio::sync::Mutex::default(),
            barrier_rounds: Refresh::default(),
            isolation: QuorumIsolation::default(),
            trust: CatalogTrust::default(),
            storage_quotas: StorageQuotas::default(),
            trash: TrashState::default(),
        }
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The Raft group.
    pub fn group(&self) -> &Group<Catalog> {
        &self.group
    }

    /// Reads the applied catalog.
    pub fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        read(&self.group.machine().read())
    }

    /// Runs a command on the catalog's leader, retrying up to a deadline while there is none. A retried command may run
    /// twice, so commands are idempotent.
    #[boxed]
    pub async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        self.submit_noting_repeats(command).await.map(|(outcome, _)| outcome)
    }

    /// Like [`Self::submit`], and says whether the outcome may be that of the command's second run.
    pub(crate) async fn submit_noting_repeats(&self, command: Command) -> Result<(Outcome, bool), Refusal> {
        self.require_level(command.required_level()).await?;
        let bytes = command.encode();
        check_size(&bytes)?;
        self.isolation.require_quorum().await?;

        let maybe_applied = AtomicBool::new(false);
        let attempts = self.retry(&bytes, &maybe_applied);
        if let Some(outcome) = self.isolation.timeout(COMMAND_TIMEOUT, attempts).await {
            return outcome;
        }

        if maybe_applied.load(Ordering::Relaxed) {
            // The leader may have the command in its log and may still commit it.
            let message = "no quorum has confirmed the change: are most nodes running? \
                           The change may still be applied, so check before you retry";
            Err(Refusal::new(Reason::OutcomeUnknown, message))
        } else {
            let message = "this node finds no leader of the catalog: is a quorum of the cluster's nodes running?";
            Err(Refusal::new(Reason::NoLeader, message))
        }
    }

    /// Repeats `command` until it has an outcome or is refused for good. If the caller cancels this at any point,
    /// `maybe_applied` says whether an attempt may have taken effect.
    async fn retry(&self, command: &Bytes, maybe_applied: &AtomicBool) -> Result<(Outcome, bool), Refusal> {
        loop {
            // The leader may have received an attempt that is cancelled, so the flag is set during each attempt.
            let maybe_applied_earlier = maybe_applied.swap(true, Ordering::Relaxed);
            let refusal = match self.attempt(command.clone()).await {
                Ok(outcome) => return Ok((outcome.into_result()?, maybe_applied_earlier)),
                Err(refusal) => refusal,
            };

            let maybe_applied_now = !refusal.reason.has_no_side_effects();
            maybe_applied.store(maybe_applied_earlier || maybe_applied_now, Ordering::Relaxed);
            // A storage quota may stay full for long, and a timeout here would blame the quorum.
            if !refusal.reason.is_retryable() || refusal.error_code() == Some(ErrorCode::Throttled) {
                return Err(refusal);
            }
            tokio::time::sleep(refusal.retry_after.unwrap_or(RETRY_DELAY)).await;
        }
    }

    /// Checks that the cluster has reached a feature level, and waits briefly for it.
    pub async fn require_level(&self, level: FeatureLevel) -> Result<(), Refusal> {
        self.wait_until(LEVEL_WAIT, |catalog| catalog.feature_level() >= level).await;
        self.read(|catalog| catalog.feature_level().require(level))
    }

    async fn attempt(&self, command: Bytes) -> Result<Outcome, Refusal> {
        let leadership = self.group.leadership();
        match leadership.leader {
            Some(leader) if leader == self.node => self.propose_submitted(command).await,
            Some(leader) => {
                let no_address = || Refusal::new(Reason::NoLeader, format!("no address of node {leader} is known"));
                let address = self.addresses.get(leader).ok_or_else(no_address)?;
                let outcome = tokio::select! {
                    biased;
                    outcome = self.rpc.forward(&address, command) => outcome?,
                    // A leader that is cut off never responds.
                    () = self.wait_replaced(leader) => {
                        return Err(Refusal::new(Reason::OutcomeUnknown, "the catalog's leader has changed"));
                    }
                };
                Outcome::decode(&outcome).map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
            }
            None => Err(Refusal::new(Reason::NoLeader, "the catalog has no leader now").retry_after(RETRY_DELAY)),
        }
    }

    /// Waits until another node than `leader` leads the catalog. Cancel safe.
    async fn wait_replaced(&self, leader: NodeId) {
        let mut watch = self.group.watch_leadership();
        while watch.current().leader.is_none_or(|current| current == leader) && watch.changed().await {}
    }

    /// Proposes an encoded command. Fails unless this node leads the catalog.
    pub async fn propose(&self, command: Bytes) -> Result<Outcome, Refusal> {
        self.require_level(decode(&command)?.required_level()).await?;
        self.propose_submitted(command).await
    }

    /// Like [`Self::propose`], for a command whose level the submitting node has checked. Below the floor, that may be
    /// a node of an earlier release, which still serves, and must not be stopped by this leader.
    pub(crate) async fn propose_submitted(&self, command: Bytes) -> Result<Outcome, Refusal> {
        let decoded = decode(&command)?;
        if matches!(decoded, Command::Recover { .. }) {
            return Err(Refusal::new(Reason::InvalidArgument, "a running cluster can't be recovered"));
        }
        self.check_removal(&decoded)?;

        let _admitting = match &decoded {
            Command::JoinNode { .. } | Command::RaiseFeatureLevel { .. } => Some(self.admitting.lock().await),
            _ => None,
        };
        if let Command::RaiseFeatureLevel { level, nodes } = &decoded {
            self.read(|catalog| catalog.nodes().require_support(*level, nodes))?;
        }

        let expands_under_quota = self.read(|catalog| Expansion::of(catalog, &decoded).is_some());
        let _expanding = if expands_under_quota { Some(self.storage_quotas.expanding.lock().await) } else { None };
        self.read(|catalog| self.storage_quotas.check_command(catalog, &decoded))?;

        let head_len = u32::try_from(command.len())
            .map_err(|_| Refusal::new(Reason::InvalidArgument, "a catalog command of more than 4 GiB"))?;
        let proposal = Proposal { mark: 0, time_ms: self.clock.unix_ms(), head_len, payload: command };
        match self.group.propose(proposal).await {
            Ok(Applied::Catalog(outcome)) => Ok(outcome),
            Ok(other) => {
                Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}")))
            }
            Err(ProposeError::NotLeader { leader }) => {
                Err(Refusal::new(Reason::NotLeader, "this node does not lead the catalog").led_by(leader))
            }
            Err(error @ ProposeError::NoQuorum) => {
                Err(Refusal::new(Reason::NoLeader, error.to_string()).retry_after(RETRY_DELAY))
            }
            Err(error @ ProposeError::Unknown) => {
                Err(Refusal::new(Reason::OutcomeUnknown, error.to_string()).retry_after(RETRY_DELAY))
            }
            Err(error @ ProposeError::Stopped(_)) => Err(Refusal::new(Reason::ShuttingDown, error.to_string())),
        }
    }

    /// Refuses to remove a voter of the catalog. Peers reject a removed node at once, so the remaining voters might
    /// have no quorum, not even to change the membership. Only the leader knows the voters for certain.
    fn check_removal(&self, command: &Command) -> Result<(), Refusal> {
        let Command::RemoveNode { node } = command else { return Ok(()) };
        let is_draining = self.read(|catalog| catalog.nodes().get(*node).is_some_and(|known| known.draining));
        if !is_draining || !self.group.leadership().is_self || !self.group.members().0.contains(node) {
            return Ok(());
        }

        let message =
            format!("node {node} still votes on the catalog: retry when a quorum of the catalog's voters is reachable");
        Err(Refusal::new(Reason::FailedPrecondition, message))
    }

    /// Waits until the catalog's Raft core on this node fails, and returns a message for the operator. After that the
    /// node would miss every change. Cancel safe.
    pub async fn wait_failed(&self) -> String {
        let cause = self.group.wait_failed().await;
        format!("the catalog on this node has failed; restart the node: {cause}")
    }

    /// Waits until the local catalog has applied everything that was committed before this call. Returns false on
    /// timeout. Cancel safe.
    pub async fn catch_up(&self) -> bool {
        self.catch_up_within(COMMAND_TIMEOUT).await
    }

    /// Like [`Self::catch_up`], for at most `limit`.
    pub(crate) async fn catch_up_within(&self, limit: Duration) -> bool {
        self.isolation.timeout(limit, async { while !self.barrier_rounds.wait(limit).await {} }).await.is_some()
    }

    pub(super) fn barrier_rounds(&self) -> &Refresh {
        &self.barrier_rounds
    }

    /// Waits at most `limit` until the local catalog satisfies `condition`, and less on an isolated node.
    /// Cancel safe.
    pub async fn wait_until(&self, limit: Duration, mut condition: impl FnMut(&Catalog) -> bool) -> bool {
        let mut watch = self.group.machine().watch();
        let reached = watch.wait_for(|_| self.read(&mut condition));
        self.isolation.timeout(limit, async { reached.await.is_ok() }).await == Some(true)
    }
}

fn decode(command: &Bytes) -> Result<Command, Refusal> {
    check_size(command)?;
    Command::decode(command).map_err(|error| Refusal::new(Reason::InvalidArgument, error.to_string()))
}

/// Refuses an oversized command. An entry that is too large for the log would stop the Raft group on the leader, and
/// again on each later leader that gets the command.
fn check_size(command: &Bytes) -> Result<(), Refusal> {
    if command.len() <= COMMAND_BYTES_MAX {
        return Ok(());
    }
    let message = format!("a catalog command of {} bytes is too large: use shorter names", command.len());
    Err(Refusal::new(Reason::InvalidArgument, message))
}

#[cfg(test)]
mod tests;
