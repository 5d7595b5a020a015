//! One client's watch: the policies that it may see, again whenever they change.
//!
//! A node that is cut off would leave its clients with old policies, so it ends their watches and they move on.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{Access, PolicyVersion};
use busbar_proto::{NamePattern, Reason, Refusal, ops};
use tokio::time::Instant;

use super::{
    clients::Registration,
    visibility::{self, Viewer},
};
use crate::{
    cluster::{LocalNode, quorum},
    env::clock::deadline_after,
    service::{RequestContext, authentication::Authenticator, authorization::Authorizer},
};

/// How often the caller's credentials and this node's contact with the catalog's leader are checked. The watch ends at
/// the second check without contact, so that it outlasts an election.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);

pub(crate) struct PolicyWatch {
    node: Arc<LocalNode>,
    authenticator: Arc<Authenticator>,
    authorizer: Arc<Authorizer>,
    context: RequestContext,
    registration: Registration,
    /// The version of the catalog that `sent` was checked against.
    catalog_version: Option<u64>,
    sent: Option<ops::PolicyUpdate>,
    next_check: Instant,
    had_contact: bool,
}

impl PolicyWatch {
    pub(super) fn new(
        node: Arc<LocalNode>,
        authenticator: Arc<Authenticator>,
        authorizer: Arc<Authorizer>,
        context: RequestContext,
        registration: Registration,
    ) -> Self {
        let (catalog_version, sent, next_check) = (None, None, deadline_after(Duration::ZERO));
        Self {
            node,
            authenticator,
            authorizer,
            context,
            registration,
            catalog_version,
            sent,
            next_check,
            had_contact: true,
        }
    }

    /// The first update at once, and then each that differs from the one before. Cancel safe.
    ///
    /// # Errors
    /// The credentials are no longer valid, or this node is cut off.
    pub(crate) async fn next(&mut self) -> Result<ops::PolicyUpdate, Refusal> {
        let mut applied = self.node.catalog.group().shared().watch();
        loop {
            if let Some(update) = self.changed_update() {
                self.authenticator.revalidate(&self.context.caller)?;
                return Ok(update);
            }
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(self.next_check) => self.check()?,
                Ok(()) = applied.changed() => {}
            }
        }
    }

    /// Records what the client runs.
    pub(crate) fn report(&self, report: &ops::PolicyReport) {
        self.node.catalog.read(|catalog| {
            self.registration.report(report, |id| {
                catalog.policies().versions(&id.name).rfind(|known| known.version == id.version).cloned()
            });
        });
    }

    fn check(&mut self) -> Result<(), Refusal> {
        self.next_check = deadline_after(CHECK_INTERVAL);
        self.authenticator.revalidate(&self.context.caller)?;
        let leader = quorum::confirmed_leader(self.node.catalog.group(), |peer| self.node.is_in_contact(peer));
        if std::mem::replace(&mut self.had_contact, leader.is_some()) || leader.is_some() {
            return Ok(());
        }
        Err(Refusal::new(Reason::NoLeader, "this node has no contact with the catalog's leader: watch on another"))
    }

    fn changed_update(&mut self) -> Option<ops::PolicyUpdate> {
        // The authorizer reads the catalog too, so it is asked after the lock is released.
        let (revision, versions) = self.node.catalog.read(|catalog| {
            let is_new = self.catalog_version.replace(catalog.version()) != Some(catalog.version());
            is_new.then(|| (catalog.policies().revision(), catalog.policies().in_force().cloned().collect::<Vec<_>>()))
        })?;
        let mut update = ops::PolicyUpdate::default();
        update.revision = revision;
        update.principal = self.principal().to_owned();
        update.policies = versions.iter().filter_map(|version| self.view(version)).collect();
        (self.sent.as_ref() != Some(&update)).then(|| self.sent.insert(update).clone())
    }

    fn view(&self, stored: &PolicyVersion) -> Option<ops::PolicyVersion> {
        let mut version = ops::PolicyVersion::default();
        version.document = visibility::visible_json(&stored.document, self)?;
        version.name = stored.document.name.clone();
        (version.version, version.applied_at_ms) = (stored.version, stored.applied.at_ms);
        Some(version)
    }
}

impl Viewer for PolicyWatch {
    fn principal(&self) -> &str {
        self.context.caller.principal()
    }

    fn sees_topic(&self, pattern: &NamePattern) -> bool {
        self.authorizer.allows(&self.context, Access::DescribeTopic(pattern.prefix().unwrap_or(pattern.as_str())))
    }

    fn sees_group(&self, pattern: &NamePattern) -> bool {
        self.authorizer.allows(&self.context, Access::Group(pattern.prefix().unwrap_or(pattern.as_str())))
    }
}
