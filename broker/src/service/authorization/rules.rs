//! This node's copy of the ACL rules, and the means to confirm that it is current.
//!
//! The copy is outside the catalog's lock, so a handler may ask for a decision while it reads the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{AclCommand, Acls, Command, FeatureLevel, Outcome};
use busbar_proto::{Reason, Refusal};
use tokio::sync::{Notify, watch};

use crate::cluster::LocalNode;

/// How long a request waits for a confirmation. It covers an election of the catalog's leader.
const CONFIRM_WAIT: Duration = Duration::from_secs(3);
/// The pause after a confirmation. Each is an entry in the catalog's log, and any denied client can ask for one.
const CONFIRM_PAUSE: Duration = Duration::from_millis(100);
/// How long this node waits to apply what the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// The rules as this node knows them.
pub(super) struct LocalRules {
    node: Arc<LocalNode>,
    acls: watch::Sender<Arc<Acls>>,
    rounds: watch::Sender<Rounds>,
    is_wanted: Notify,
}

/// Counts the attempts to catch up with the catalog. All requests that wait at one time share the next attempt.
#[derive(Clone, Copy, Default)]
struct Rounds {
    started: u64,
    /// The last one that succeeded.
    confirmed: u64,
}

impl LocalRules {
    pub(super) fn new(node: Arc<LocalNode>) -> Self {
        let acls = watch::Sender::new(node.catalog.read(|catalog| catalog.acls().clone()));
        Self { node, acls, rounds: watch::Sender::default(), is_wanted: Notify::new() }
    }

    pub(super) fn current(&self) -> Arc<Acls> {
        self.acls.borrow().clone()
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<Acls>> {
        self.acls.subscribe()
    }

    /// Whether the node has caught up with the catalog since it started.
    pub(super) fn is_confirmed(&self) -> bool {
        self.rounds.borrow().confirmed > 0
    }

    /// Waits briefly until [`Self::is_confirmed`]. Cancel safe.
    pub(super) async fn wait_confirmed(&self) -> Result<(), Refusal> {
        self.wait_for_round(1).await
    }

    /// Waits briefly until the node has everything that was committed before this call. Cancel safe.
    pub(super) async fn confirm(&self) -> Result<(), Refusal> {
        let next = self.rounds.borrow().started + 1;
        self.request_confirmation();
        self.wait_for_round(next).await
    }

    pub(super) fn request_confirmation(&self) {
        self.is_wanted.notify_one();
    }

    async fn wait_for_round(&self, round: u64) -> Result<(), Refusal> {
        let mut rounds = self.rounds.subscribe();
        let confirmed = tokio::time::timeout(CONFIRM_WAIT, rounds.wait_for(|rounds| rounds.confirmed >= round)).await;
        confirmed.map(drop).map_err(|_| unconfirmed())
    }

    /// Copies the rules whenever the catalog changes.
    pub(super) async fn follow(&self) {
        let mut applied = self.node.catalog.group().machine().watch();
        loop {
            self.refresh();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Catches up whenever that is requested, and retries until it succeeds.
    pub(super) async fn serve_confirmations(&self) {
        loop {
            self.is_wanted.notified().await;
            self.rounds.send_modify(|rounds| rounds.started += 1);
            let is_bootstrapped = self.node.catalog.read(|catalog| catalog.cluster().is_some());
            match is_bootstrapped && self.catch_up().await {
                true => self.rounds.send_modify(|rounds| rounds.confirmed = rounds.started),
                false => self.request_confirmation(),
            }
            tokio::time::sleep(CONFIRM_PAUSE).await;
        }
    }

    /// Waits until the copy has everything that was committed before this call. Returns false without a quorum.
    async fn catch_up(&self) -> bool {
        let catalog = &self.node.catalog;
        // The catalog's own barrier raises its version, which sends metadata to every client.
        if catalog.read(|catalog| catalog.feature_level()) >= FeatureLevel::V3 {
            return self.submit(AclCommand::Barrier).await.is_ok();
        }
        let is_current = catalog.catch_up().await;
        self.refresh();
        is_current
    }

    /// Runs a command, and waits until the copy has its effect.
    pub(super) async fn submit(&self, command: AclCommand) -> Result<(), Refusal> {
        let outcome = self.node.catalog.submit(Command::Acl(command)).await?;
        let Outcome::AclsApplied { version } = outcome else {
            return Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {outcome:?}")));
        };
        if !self.node.catalog.wait_until(APPLIED_WAIT, |catalog| catalog.version() >= version).await {
            let message = "the change is recorded, but this node lags behind: list the rules to check";
            return Err(Refusal::new(Reason::OutcomeUnknown, message));
        }
        self.refresh();
        Ok(())
    }

    fn refresh(&self) {
        let latest = self.node.catalog.read(|catalog| catalog.acls().clone());
        self.acls.send_if_modified(|acls| {
            let is_newer = latest.version() > acls.version();
            if is_newer {
                *acls = latest;
            }
            is_newer
        });
    }
}

pub(super) fn unconfirmed() -> Refusal {
    let message = "this node can't confirm that its users and ACLs are current: is a quorum of the nodes running?";
    Refusal::new(Reason::NoLeader, message).retry_after(CONFIRM_PAUSE)
}
