//! One client's watch: the policies that it may see, again whenever they change.
//!
//! A node that is cut off would leave its clients with old policies, so it ends their watches and they move on.

use std::{borrow::Cow, sync::Arc, time::Duration};

use busbar_machine::catalog::{FeatureLevel, PolicyVersion};
use busbar_proto::{Reason, Refusal, once, ops};
use tokio::{sync::Notify, time::Instant};

use super::{clients::Registration, visibility};
use crate::{
    cluster::{LocalNode, quorum},
    env::clock::deadline_after,
    service::{
        RequestContext,
        authorization::{Authorizer, visible_names::VisibleNames},
    },
};

/// How often this node's contact with the catalog's leader is checked. A watch ends at the second check without
/// contact, so that it outlasts an election.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);

/// Starts the task that checks the contact for all watches, so that an idle client needs no timer. The result is
/// notified at each check without contact.
pub(super) fn monitor_contact(node: &Arc<LocalNode>) -> Arc<Notify> {
    let no_contact = Arc::new(Notify::new());
    let watches = no_contact.clone();
    let monitored = node.clone();
    node.tasks.spawn("policy watches", async move {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !has_contact(&monitored) {
                watches.notify_waiters();
            }
        }
    });
    no_contact
}

fn has_contact(node: &LocalNode) -> bool {
    quorum::confirmed_leader(node.catalog.group(), |peer| node.is_in_contact(peer)).is_some()
}

pub struct PolicyWatch {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    context: RequestContext,
    registration: Registration,
    /// The revision of the policies, the version of the ACLs and the level that the last update was checked against.
    checked: Option<(u64, u64, FeatureLevel)>,
    sent: Option<Update>,
    no_contact: Arc<Notify>,
    /// The time of the second check, after a first one without contact.
    recheck_at: Option<Instant>,
}

/// What the caller is told.
#[derive(PartialEq)]
struct Update {
    revision: u64,
    in_force: Vec<Visible>,
    /// Each with the time of its end.
    former_splits: Vec<(Visible, i64)>,
    splits_idempotency_keys: bool,
}

/// A version as the caller sees it. Most are unedited, and then hold no memory of their own.
#[derive(PartialEq)]
struct Visible {
    stored: Arc<PolicyVersion>,
    edited: Option<String>,
}

impl PolicyWatch {
    pub(super) fn new(
        node: Arc<LocalNode>,
        authorizer: Arc<Authorizer>,
        context: RequestContext,
        registration: Registration,
        no_contact: Arc<Notify>,
    ) -> Self {
        let recheck_at = (!has_contact(&node)).then(|| deadline_after(CHECK_INTERVAL));
        Self { node, authorizer, context, registration, checked: None, sent: None, no_contact, recheck_at }
    }

    /// The first update at once, and then each that differs from the one before. Cancel safe.
    ///
    /// # Errors
    /// The credentials are no longer valid, or this node is cut off.
    pub async fn next(&mut self) -> Result<ops::PolicyUpdate, Refusal> {
        let mut applied = self.node.catalog.group().machine().watch();
        let mut rules = VisibleNames::rules(&self.authorizer);
        loop {
            self.authorizer.admit(&self.context).await?;
            let rules_version = rules.borrow_and_update().version();
            if let Some(update) = self.changed_update(rules_version) {
                return Ok(update);
            }

            tokio::select! {
                biased;
                refusal = self.authorizer.revoked(&self.context, &[]) => return Err(refusal),
                () = self.check_due() => self.check_contact()?,
                Ok(()) = applied.changed() => {}
                Ok(()) = rules.changed() => {}
            }
        }
    }

    /// Records what the client runs.
    pub fn report(&self, report: &ops::PolicyReport) {
        self.node.catalog.read(|catalog| {
            self.registration.report(report, |id| {
                catalog.policies().versions(&id.name).rfind(|known| known.version == id.version).cloned()
            });
        });
    }

    async fn check_due(&self) {
        match self.recheck_at {
            Some(at) => tokio::time::sleep_until(at).await,
            None => self.no_contact.notified().await,
        }
    }

    fn check_contact(&mut self) -> Result<(), Refusal> {
        let is_first_check = self.recheck_at.take().is_none();
        if has_contact(&self.node) {
            return Ok(());
        }
        if is_first_check {
            self.recheck_at = Some(deadline_after(CHECK_INTERVAL));
            return Ok(());
        }
        Err(Refusal::new(Reason::NoLeader, "this node has no contact with the catalog's leader: watch on another"))
    }

    /// The next update, if the policies or the ACLs have changed and the result differs from the last update sent.
    fn changed_update(&mut self, rules_version: u64) -> Option<ops::PolicyUpdate> {
        let (revision, level, in_force, former_splits) = self.node.catalog.read(|catalog| {
            let policies = catalog.policies();
            let level = catalog.feature_level();
            let checked = Some((policies.revision(), rules_version, level));
            if self.checked == checked {
                return None;
            }
            self.checked = checked;

            let former_splits = policies.former_splits(self.node.clock.unix_ms().saturating_sub(once::KEPT_MS));
            Some((policies.revision(), level, policies.in_force().cloned().collect::<Vec<_>>(), former_splits))
        })?;

        let names = VisibleNames::new(&self.authorizer, &self.context);
        let visible_former = |(stored, ended_at_ms)| Some((Visible::of(stored, &names)?, ended_at_ms));
        let update = Update {
            revision,
            in_force: in_force.into_iter().filter_map(|stored| Visible::of(stored, &names)).collect(),
            former_splits: former_splits.into_iter().filter_map(visible_former).collect(),
            splits_idempotency_keys: level >= FeatureLevel::V15,
        };
        // A change of the ACLs may not affect this caller.
        if self.sent.as_ref() == Some(&update) {
            return None;
        }

        let wire = update.to_wire(names.principal());
        self.sent = Some(update);
        Some(wire)
    }
}

impl Update {
    fn to_wire(&self, principal: &str) -> ops::PolicyUpdate {
        let mut update = ops::PolicyUpdate::default();
        update.revision = self.revision;
        update.principal = principal.to_owned();
        update.policies = self.in_force.iter().map(Visible::to_wire).collect();
        update.splits_idempotency_keys = self.splits_idempotency_keys;
        for (visible, ended_at_ms) in &self.former_splits {
            let mut former = ops::FormerSplit::default();
            former.version = Some(visible.to_wire());
            former.ended_at_ms = *ended_at_ms;
            update.former_splits.push(former);
        }
        update
    }
}

impl Visible {
    /// `None` if the policy can't apply to the caller.
    fn of(stored: Arc<PolicyVersion>, names: &VisibleNames<'_>) -> Option<Self> {
        let edited = match visibility::visible_json(&stored.document, names)? {
            Cow::Borrowed(_) => None,
            Cow::Owned(edited) => Some(edited),
        };
        Some(Self { stored, edited })
    }

    fn to_wire(&self) -> ops::PolicyVersion {
        let PolicyVersion { version: number, document, .. } = &*self.stored;
        let mut version = ops::PolicyVersion::default();
        version.name = document.name.clone();
        version.version = *number;
        version.applied_at_ms = self.stored.fault_start_ms();
        version.document = self.edited.as_ref().unwrap_or(&document.json).clone();
        version
    }
}
