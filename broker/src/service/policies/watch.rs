//! One client's watch: the policies that it may see, again whenever they change.
//!
//! A node that is cut off would leave its clients with old policies, so it ends their watches and they move on.

use std::{borrow::Cow, sync::Arc, time::Duration};

use busbar_machine::catalog::PolicyVersion;
use busbar_proto::{Reason, Refusal, ops};
use tokio::time::Instant;

use super::{clients::Registration, visibility};
use crate::{
    cluster::{LocalNode, quorum},
    env::clock::{deadline_after, timer_now},
    service::{
        RequestContext,
        authorization::{Authorizer, visible_names::VisibleNames},
    },
};

/// How often the caller's credentials and this node's contact with the catalog's leader are checked. The watch ends at
/// the second check without contact, so that it outlasts an election.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);

pub struct PolicyWatch {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    context: RequestContext,
    registration: Registration,
    /// The revision of the policies and the version of the ACLs that the last update was checked against.
    checked: Option<(u64, u64)>,
    /// The revision and the documents of the last update.
    sent: Option<(u64, Vec<Visible>)>,
    next_check: Instant,
    had_contact: bool,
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
    ) -> Self {
        let next_check = timer_now();
        Self { node, authorizer, context, registration, checked: None, sent: None, next_check, had_contact: true }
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
                () = tokio::time::sleep_until(self.next_check) => self.check_contact()?,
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

    fn check_contact(&mut self) -> Result<(), Refusal> {
        self.next_check = deadline_after(CHECK_INTERVAL);
        let leader = quorum::confirmed_leader(self.node.catalog.group(), |peer| self.node.is_in_contact(peer));
        if std::mem::replace(&mut self.had_contact, leader.is_some()) || leader.is_some() {
            return Ok(());
        }
        Err(Refusal::new(Reason::NoLeader, "this node has no contact with the catalog's leader: watch on another"))
    }

    fn changed_update(&mut self, rules_version: u64) -> Option<ops::PolicyUpdate> {
        let (revision, versions) = self.node.catalog.read(|catalog| {
            let revision = catalog.policies().revision();
            let is_new = self.checked.replace((revision, rules_version)) != Some((revision, rules_version));
            is_new.then(|| (revision, catalog.policies().in_force().cloned().collect::<Vec<_>>()))
        })?;
        let names = VisibleNames::new(&self.authorizer, &self.context);
        let view = |stored: Arc<PolicyVersion>| {
            let edited = match visibility::visible_json(&stored.document, &names)? {
                Cow::Borrowed(_) => None,
                Cow::Owned(edited) => Some(edited),
            };
            Some(Visible { stored, edited })
        };
        let latest = (revision, versions.into_iter().filter_map(view).collect());
        if self.sent.as_ref() == Some(&latest) {
            return None;
        }
        let mut update = ops::PolicyUpdate::default();
        update.revision = revision;
        update.principal = names.principal().to_owned();
        update.policies = self.sent.insert(latest).1.iter().map(Visible::to_wire).collect();
        Some(update)
    }
}

impl Visible {
    fn to_wire(&self) -> ops::PolicyVersion {
        let PolicyVersion { version: number, applied, document, .. } = &*self.stored;
        let mut version = ops::PolicyVersion::default();
        version.name = document.name.clone();
        version.version = *number;
        version.applied_at_ms = applied.at_ms;
        version.document = self.edited.as_ref().unwrap_or(&document.json).clone();
        version
    }
}
