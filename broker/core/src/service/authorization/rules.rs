//! This node's copy of the ACL rules and of what they need from the ownership table, and the means to confirm that
//! it is current.
//!
//! The copy is outside the catalog's lock, so a handler may ask for a decision while it reads the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{AclCommand, Acls, Catalog, Command, Derivations, Outcome, RenamedTopics};
use busbar_proto::{Reason, Refusal};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::{
    cluster::{
        LocalNode,
        read_barrier::{self, Freshness, ReadWait},
    },
    config::SecurityMode,
};

/// How long a request waits for a confirmation. It covers an election of the catalog's leader.
const CONFIRM_WAIT: Duration = Duration::from_secs(3);
/// The pause before another attempt at a confirmation.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long this node waits to apply what the catalog's leader has committed.
const APPLIED_WAIT: Duration = Duration::from_secs(10);

/// The rules as this node knows them.
pub(super) struct LocalRules {
    node: Arc<LocalNode>,
    acls: watch::Sender<Arc<Acls>>,
    topics: RwLock<TopicFacts>,
    is_confirmed: watch::Sender<bool>,
}

/// What decisions depend on besides the rules. A change of it is signalled like a new rule.
#[derive(Default)]
struct TopicFacts {
    /// The version of the catalog that they are from.
    version: Option<u64>,
    /// Empty on an open node.
    derivations: Arc<Derivations>,
    /// Rules go by name, so a rename changes the decisions that are cached by id.
    renamed: RenamedTopics,
}

impl LocalRules {
    pub(super) fn new(node: Arc<LocalNode>) -> Self {
        let acls = watch::Sender::new(node.catalog.read(|catalog| catalog.acls().clone()));
        Self { node, acls, topics: RwLock::default(), is_confirmed: watch::Sender::new(false) }
    }

    pub(super) fn current(&self) -> Arc<Acls> {
        self.acls.borrow().clone()
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<Acls>> {
        self.acls.subscribe()
    }

    /// Call this after [`Self::current`], so that the result is at least as new as the rules.
    pub(super) fn derivations(&self) -> Arc<Derivations> {
        self.topics.read().derivations.clone()
    }

    /// Whether the node has caught up with the catalog since it started.
    pub(super) fn is_confirmed(&self) -> bool {
        *self.is_confirmed.borrow()
    }

    /// Waits briefly until [`Self::is_confirmed`]. Cancel safe.
    pub(super) async fn wait_confirmed(&self) -> Result<(), Refusal> {
        let mut is_confirmed = self.is_confirmed.subscribe();
        let confirmed = tokio::time::timeout(CONFIRM_WAIT, is_confirmed.wait_for(|is_confirmed| *is_confirmed)).await;
        confirmed.map(drop).map_err(|_| unconfirmed())
    }

    /// Waits briefly until the node has everything that was committed before this call. Cancel safe.
    pub(super) async fn confirm(&self) -> Result<(), Refusal> {
        let is_current = self.node.catalog.catch_up_within(CONFIRM_WAIT).await;
        (is_current && self.record_caught_up()).then_some(()).ok_or_else(unconfirmed)
    }

    /// Like [`Self::confirm`], for a read that is served without a quorum too. Cancel safe.
    pub(super) async fn before_read(&self, wait: ReadWait) -> Freshness {
        let freshness = read_barrier::before_read(&self.node, wait).await;
        if freshness == Freshness::Current {
            self.record_caught_up();
        }
        freshness
    }

    /// Tries to catch up until that has succeeded once, or a peer has vouched for the catalog.
    ///
    /// Until then, a node that can deny requests serves only its configured admins, because its stored rules may be
    /// long outdated. Without a quorum, a peer that has kept running *vouches* by reporting the version of the catalog
    /// that it uses. A copy that is at least as new is then good enough.
    pub(super) async fn confirm_after_start(&self) {
        while self.confirm().await.is_err() {
            if self.node.catalog.trust.evidence().is_vouched_for && self.record_caught_up() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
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

    /// Call after the catalog has caught up. Returns false if the cluster is not bootstrapped yet.
    fn record_caught_up(&self) -> bool {
        let is_bootstrapped = self.node.catalog.read(|catalog| catalog.cluster().is_some());
        self.refresh();
        if is_bootstrapped && !self.is_confirmed() {
            self.is_confirmed.send_replace(true);
        }
        is_bootstrapped
    }

    fn refresh(&self) {
        // The facts are stored under the catalog's lock, so that no older ones replace them, and before the rules, so
        // that no new rule meets older facts.
        let (latest, have_facts_changed) =
            self.node.catalog.read(|catalog| (catalog.acls().clone(), self.copy_topic_facts(catalog)));
        self.acls.send_if_modified(|acls| {
            let is_newer = latest.version() > acls.version();
            if is_newer {
                *acls = latest;
            }
            is_newer || have_facts_changed
        });
    }

    /// Returns whether they have changed.
    fn copy_topic_facts(&self, catalog: &Catalog) -> bool {
        // Each confirmation comes here, and must not visit every topic.
        let version = Some(catalog.version());
        if self.topics.read().version == version {
            return false;
        }

        let is_open = self.node.config.security.mode() == SecurityMode::Open;
        let derivations = if is_open { Derivations::default() } else { Derivations::of(catalog.topics()) };
        let latest = TopicFacts { version, derivations: Arc::new(derivations), renamed: catalog.topics().renamed() };
        let mut stored = self.topics.write();
        let has_changed = stored.derivations != latest.derivations || stored.renamed != latest.renamed;
        *stored = latest;
        has_changed
    }
}

pub(super) fn unconfirmed() -> Refusal {
    let message = "this node can't confirm that its users and ACLs are current: is a quorum of the nodes running?";
    Refusal::new(Reason::NoLeader, message).retry_after(RETRY_DELAY)
}
