//! The catalog on this node: its raft group, and commands from anyone to its leader, here or elsewhere.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_machine::catalog::{Catalog, Command, Outcome};
use busbar_proto::{NodeId, Reason, Refusal};
use bytes::Bytes;

use crate::{
    env::Clock,
    raft::{
        Applied, Group, Proposal, ProposeError,
        network::{AddressBook, rpc_client::RpcClient},
    },
};

/// How long a command may look for a leader.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Bytes of a command. The longest names, with a thousand nodes that can't be reached, take a quarter of it.
const COMMAND_BYTES_MAX: usize = 64 << 10;

/// The catalog group and the way to its leader.
pub struct Cluster {
    node: NodeId,
    group: Group<Catalog>,
    calls: Arc<RpcClient>,
    addresses: Arc<AddressBook>,
    clock: Arc<dyn Clock>,
}

impl Cluster {
    /// Over a started group.
    pub fn new(
        node: NodeId,
        group: Group<Catalog>,
        calls: Arc<RpcClient>,
        addresses: Arc<AddressBook>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { node, group, calls, addresses, clock }
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The raft group.
    pub fn group(&self) -> &Group<Catalog> {
        &self.group
    }

    /// Looks at the applied catalog.
    pub fn read<T>(&self, look: impl FnOnce(&Catalog) -> T) -> T {
        look(&self.group.shared().read())
    }

    /// Carries out a command wherever the catalog's leader is; retries while there is none, up to a deadline.
    /// A retried command may run twice: commands are made so that a repetition changes nothing more.
    pub async fn submit(&self, command: Command) -> Result<Outcome, Refusal> {
        let bytes = command.encode();
        check_size(&bytes)?;
        let may_be_done = AtomicBool::new(false);
        let attempts = async {
            loop {
                let before = may_be_done.swap(true, Ordering::Relaxed);
                let refusal = match self.attempt(bytes.clone()).await {
                    Ok(outcome) => return outcome.into_result(),
                    Err(refusal) => refusal,
                };
                // That this attempt came to nothing says nothing of those before it.
                may_be_done.store(before || !refusal.reason.has_no_side_effects(), Ordering::Relaxed);
                if !refusal.reason.is_retryable() {
                    return Err(refusal);
                }
                tokio::time::sleep(refusal.retry_after.unwrap_or(RETRY_PAUSE)).await;
            }
        };
        let outcome = tokio::time::timeout(COMMAND_TIMEOUT, attempts).await;
        outcome.unwrap_or_else(|_| match may_be_done.load(Ordering::Relaxed) {
            // Its leader may have it in its log, and may yet find a majority for it.
            true => {
                let message = "the catalog's leader has not reached a majority for 10 s: is one running? \
                               It may yet be done, so look before repeating";
                Err(Refusal::new(Reason::OutcomeUnknown, message))
            }
            false => {
                let message = "the catalog has had no leader for 10 s: is a majority of the cluster's nodes running?";
                Err(Refusal::new(Reason::NoLeader, message))
            }
        })
    }

    async fn attempt(&self, command: Bytes) -> Result<Outcome, Refusal> {
        let leadership = self.group.leadership();
        match leadership.leader {
            Some(leader) if leader == self.node => self.propose(command).await,
            Some(leader) => {
                let no_address = || Refusal::new(Reason::NoLeader, format!("no address of node {leader} is known"));
                let address = self.addresses.get(leader).ok_or_else(no_address)?;
                let outcome = self.calls.forward(&address, command).await?;
                Outcome::decode(&outcome).map_err(|error| Refusal::new(Reason::Internal, error.to_string()))
            }
            None => Err(Refusal::new(Reason::NoLeader, "the catalog has no leader now").retry_after(RETRY_PAUSE)),
        }
    }

    /// Carries out an encoded command here; refused unless this node leads the catalog.
    pub async fn propose(&self, command: Bytes) -> Result<Outcome, Refusal> {
        check_size(&command)?;
        let decoded =
            Command::decode(&command).map_err(|error| Refusal::new(Reason::InvalidArgument, error.to_string()))?;
        self.check_removal(&decoded)?;
        let head_len = u32::try_from(command.len())
            .map_err(|_| Refusal::new(Reason::InvalidArgument, "a catalog command of more than 4 GiB"))?;
        let proposal = Proposal { mark: 0, time_ms: self.clock.unix_ms(), head_len, payload: command };
        match self.group.propose(proposal).await {
            Ok(Applied::Catalog(outcome)) => Ok(outcome),
            Ok(other) => Err(Refusal::new(Reason::Internal, format!("the catalog answered {other:?}"))),
            Err(ProposeError::NotLeader { leader }) => {
                Err(Refusal::new(Reason::NotLeader, "this node does not lead the catalog").led_by(leader))
            }
            Err(error @ ProposeError::NoQuorum) => {
                Err(Refusal::new(Reason::NoLeader, error.to_string()).retry_after(RETRY_PAUSE))
            }
            Err(error @ ProposeError::Unknown) => {
                Err(Refusal::new(Reason::OutcomeUnknown, error.to_string()).retry_after(RETRY_PAUSE))
            }
            Err(error @ ProposeError::Stopped(_)) => Err(Refusal::new(Reason::ShuttingDown, error.to_string())),
        }
    }

    /// The others refuse a removed node at once. While it votes on the catalog, the rest might be no majority of the
    /// voters, and could not even change them: only their leader surely knows who they are.
    fn check_removal(&self, command: &Command) -> Result<(), Refusal> {
        let Command::RemoveNode { node } = command else { return Ok(()) };
        let is_draining = self.read(|catalog| catalog.node(*node).is_some_and(|known| known.draining));
        if !is_draining || !self.group.leadership().is_self || !self.group.members().0.contains(node) {
            return Ok(());
        }
        let message =
            format!("node {node} still votes on the catalog: that changes as soon as a majority of its voters answers");
        Err(Refusal::new(Reason::FailedPrecondition, message))
    }

    /// Waits until the catalog's core here has ended by itself; why, for the operator. This node would hear of no change any
    /// more. Cancel safe.
    pub async fn ended(&self) -> String {
        let why = self.group.wait_failed().await;
        format!("the catalog here has ended, start the node again: {why}")
    }

    /// Waits until the catalog here has all that was agreed on before this was called; `false` when it does not get
    /// there in time. Takes a producer id, which nobody gets then: a copy that knows of it is as new.
    pub async fn catch_up(&self) -> bool {
        match self.submit(Command::AllocateProducerIds { count: 1 }).await {
            Ok(Outcome::ProducerIds { start, .. }) => {
                self.applied(COMMAND_TIMEOUT, |catalog| catalog.next_producer_id() > start).await
            }
            _ => false,
        }
    }

    /// Waits until this node's catalog has applied what `done` looks for, at most `limit`. Cancel safe.
    pub async fn applied(&self, limit: Duration, mut done: impl FnMut(&Catalog) -> bool) -> bool {
        let mut watch = self.group.shared().watch();
        let reached = watch.wait_for(|_| self.read(&mut done));
        tokio::time::timeout(limit, reached).await.is_ok_and(|seen| seen.is_ok())
    }
}

/// An entry that the log can't take would end the group on its leader, and on the next one that it is sent to.
fn check_size(command: &Bytes) -> Result<(), Refusal> {
    if command.len() <= COMMAND_BYTES_MAX {
        return Ok(());
    }
    let message = format!("{} bytes are too many for a change of the catalog: shorten its names", command.len());
    Err(Refusal::new(Reason::InvalidArgument, message))
}

#[cfg(test)]
mod tests;
