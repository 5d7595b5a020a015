//! Audit records of administrative changes and denials: log events with the target `audit`.
//!
//! Invariants: every change gets a record, even if its caller disconnects. Every denial gets a record or is counted in
//! one. Users' text is only ever a field's value, which both log formats escape.

mod changes;
mod commits;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_proto::{NodeId, Reason, Refusal};
use parking_lot::Mutex;

pub(crate) use self::changes::{Changes, topic_name};
use self::commits::CommitStreaks;
use super::RequestContext;
use crate::{cluster::LocalNode, config::SecurityMode, telemetry::exposition::Exposition};

/// The log target of audit records.
pub const TARGET: &str = "audit";

/// The period to which the limits on denial records apply.
const WINDOW: Duration = Duration::from_secs(10);
/// The records for one principal in a window.
const RECORDS_MAX: usize = 20;
/// The records with the same text for one principal in a window, so that a client that retries does not hide its other
/// denials.
const REPEATS_MAX: usize = 3;
/// The principals that have their own limit in a window. All others share one, under [`OTHER_PRINCIPALS`].
const PRINCIPALS_MAX: usize = 256;
const OTHER_PRINCIPALS: &str = "*";
/// Users' text is cut to this length.
const TEXT_BYTES_MAX: usize = 1 << 10;

/// Writes audit records.
pub struct Audit {
    node: NodeId,
    mode: SecurityMode,
    denials: Mutex<DenialWindow>,
    commits: Mutex<CommitStreaks>,
    counters: Counters,
}

#[derive(Default)]
struct Counters {
    changes: AtomicU64,
    denied: AtomicU64,
    would_deny: AtomicU64,
    suppressed: AtomicU64,
}

impl Audit {
    /// Starts the task that reports suppressed denials.
    pub(crate) fn start(node: &LocalNode) -> Arc<Self> {
        let mode = node.config.security.mode();
        let audit = Arc::new(Self {
            node: node.id(),
            mode,
            denials: Mutex::default(),
            commits: Mutex::default(),
            counters: Counters::default(),
        });

        let running = audit.clone();
        node.tasks.spawn("audit", async move {
            loop {
                tokio::time::sleep(WINDOW).await;
                running.end_window();
            }
        });
        audit
    }

    /// Records an attempted change, such as `action` "user.create" of `resource` "shop", and its result.
    pub fn change<T>(&self, context: &RequestContext, action: &str, resource: &str, result: &Result<T, Refusal>) {
        self.write_change(context, (action, resource), &Changes::default(), result.as_ref().err());
    }

    /// Like [`Self::change`], with the values of the change. `error` is `None` if it has succeeded.
    pub(crate) fn write_change(
        &self,
        context: &RequestContext,
        (action, resource): (&str, &str),
        changes: &Changes,
        error: Option<&Refusal>,
    ) {
        let changes = changes.text();
        let result = error.map_or("ok", |error| if error.reason.has_no_side_effects() { "failed" } else { "unknown" });
        self.counters.changes.fetch_add(1, Relaxed);
        tracing::info!(
            target: TARGET,
            node = self.node.get(),
            principal = context.caller.principal(),
            remote_address = context.remote_address.as_deref(),
            action,
            resource = cut(resource),
            result,
            changes = changes.as_deref(),
            error = error.map(|error| cut(&error.message)),
            "change"
        );
    }

    /// Records a change that the node has made without a request, and why.
    pub(crate) fn own_change(&self, action: &str, resource: &str, cause: &str) {
        self.counters.changes.fetch_add(1, Relaxed);
        tracing::info!(target: TARGET, node = self.node.get(), action, resource, result = "ok", cause, "change");
    }

    /// Runs a change and records it. If the future is dropped, the result is recorded as unknown.
    ///
    /// # Errors
    /// The error that `change` returns.
    pub async fn record<T>(
        &self,
        context: &RequestContext,
        action: &str,
        resource: &str,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        self.record_changes(context, (action, resource), Changes::default(), change).await
    }

    /// Like [`Self::record`], with the values that the change sets if it succeeds.
    pub(crate) async fn record_changes<T>(
        &self,
        context: &RequestContext,
        (action, resource): (&str, &str),
        changes: Changes,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        self.record_each_with_changes(context, action, vec![(resource.to_owned(), changes)], change).await
    }

    /// Like [`Self::record`], with one record for each resource.
    pub(crate) async fn record_each<T>(
        &self,
        context: &RequestContext,
        action: &str,
        resources: &[String],
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let resources = resources.iter().map(|resource| (resource.clone(), Changes::default())).collect();
        self.record_each_with_changes(context, action, resources, change).await
    }

    /// Like [`Self::record_each`], with the values that the change sets in each resource.
    pub(crate) async fn record_each_with_changes<T>(
        &self,
        context: &RequestContext,
        action: &str,
        resources: Vec<(String, Changes)>,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let cancelled = Err(Refusal::new(Reason::OutcomeUnknown, "the request was cancelled"));
        let mut running = RunningChange { audit: self, context, action, resources, result: cancelled };
        let result = change.await;
        running.result = result.as_ref().map(drop).map_err(Refusal::clone);
        drop(running);
        result
    }

    /// Counts a commit without a member that only advances the offsets of `group`. Returns how many more such commits
    /// get a record after this one, or `None` if this one gets none.
    pub(crate) fn admit_commit(&self, context: &RequestContext, group: &str) -> Option<u32> {
        self.commits.lock().admit((group, context.caller.principal(), context.client_id.as_deref()))
    }

    /// Records a failed login or a denied request, or one that only an enforcing node would deny. Rate-limited.
    pub fn denial(&self, context: &RequestContext, refusal: &Refusal) {
        self.record_denial(context, refusal, self.mode == SecurityMode::Enforced);
    }

    /// Like [`Self::denial`], where the mode does not tell whether the request is refused.
    pub(crate) fn record_denial(&self, context: &RequestContext, refusal: &Refusal, is_refused: bool) {
        self.record_failed_login(context, None, refusal, is_refused);
    }

    /// Like [`Self::record_denial`], with the name under which the login was tried. That must be no secret.
    pub(crate) fn record_failed_login(
        &self,
        context: &RequestContext,
        login: Option<&str>,
        refusal: &Refusal,
        is_refused: bool,
    ) {
        let (result, counter) =
            if is_refused { ("denied", &self.counters.denied) } else { ("would_deny", &self.counters.would_deny) };
        counter.fetch_add(1, Relaxed);

        let principal = context.caller.principal();
        let error = cut(&refusal.message);
        // All failed logins have one principal, so the retries under one name must not hide those under another.
        let text = format!("{} {error}", login.unwrap_or_default());
        if !self.denials.lock().admit(principal, &text) {
            self.counters.suppressed.fetch_add(1, Relaxed);
            return;
        }

        let node = self.node.get();
        let remote_address = context.remote_address.as_deref();
        tracing::warn!(target: TARGET, node, principal, remote_address, result, login, error, "denial");
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        let Counters { changes, denied, would_deny, suppressed } = &self.counters;
        let help = "Administrative changes that were attempted through this node.";
        out.counter("busbar_audit_changes_total", help, changes.load(Relaxed));
        let series = [("denied", denied), ("would_deny", would_deny)]
            .map(|(result, count)| (vec![("result", result.to_owned())], count.load(Relaxed)));
        let help = "Requests that lacked credentials or rights: `denied`, or `would_deny` on a permissive node and for \
                    a failed SASL login that continues as `anonymous`.";
        out.counters("busbar_audit_denials_total", help, series);
        let help = "Denials that the rate limit left without a separate audit record.";
        out.counter("busbar_audit_suppressed_total", help, suppressed.load(Relaxed));
    }

    fn end_window(&self) {
        self.commits.lock().end_window();
        let window = std::mem::take(&mut *self.denials.lock());
        for (principal, suppressed) in window.suppressed() {
            tracing::warn!(target: TARGET, node = self.node.get(), principal, suppressed, "suppressed denials");
        }
    }
}

/// Records a change when it is dropped, because the catalog may apply a change whose caller has gone.
struct RunningChange<'a> {
    audit: &'a Audit,
    context: &'a RequestContext,
    action: &'a str,
    resources: Vec<(String, Changes)>,
    result: Result<(), Refusal>,
}

impl Drop for RunningChange<'_> {
    fn drop(&mut self) {
        for (resource, changes) in &self.resources {
            self.audit.write_change(
                self.context,
                (self.action, resource.as_str()),
                changes,
                self.result.as_ref().err(),
            );
        }
    }
}

/// The denials of the current window, by principal.
#[derive(Default)]
struct DenialWindow(BTreeMap<String, Denials>);

#[derive(Default)]
struct Denials {
    recorded: Vec<String>,
    suppressed: u64,
}

impl DenialWindow {
    /// Whether this denial gets a record. If not, it is counted.
    fn admit(&mut self, principal: &str, text: &str) -> bool {
        let has_limit = self.0.len() < PRINCIPALS_MAX || self.0.contains_key(principal);
        let denials = self.0.entry(if has_limit { principal } else { OTHER_PRINCIPALS }.to_owned()).or_default();

        let repeats = denials.recorded.iter().filter(|recorded| *recorded == text).count();
        let is_admitted = denials.recorded.len() < RECORDS_MAX && repeats < REPEATS_MAX;
        if is_admitted {
            denials.recorded.push(text.to_owned());
        } else {
            denials.suppressed += 1;
        }
        is_admitted
    }

    fn suppressed(&self) -> impl Iterator<Item = (&str, u64)> {
        let counts = self.0.iter().map(|(principal, denials)| (principal.as_str(), denials.suppressed));
        counts.filter(|(_, suppressed)| *suppressed > 0)
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_denial_is_recorded_or_counted_under_its_principal() {
        let mut window = DenialWindow::default();
        assert_eq!((0..100).filter(|_| window.admit("shop", "the same")).count(), REPEATS_MAX);
        assert_eq!((0..100).filter(|n| window.admit("shop", &n.to_string())).count(), RECORDS_MAX - REPEATS_MAX);
        assert!(window.admit("billing", "the same"));
        assert_eq!(window.suppressed().collect::<Vec<_>>(), [("shop", 200 - RECORDS_MAX as u64)]);
    }

    #[test]
    fn any_number_of_principals_takes_bounded_memory() {
        let mut window = DenialWindow::default();
        let recorded = (0..10_000).filter(|n| window.admit(&n.to_string(), &n.to_string())).count();
        assert_eq!((recorded, window.0.len()), (PRINCIPALS_MAX + RECORDS_MAX, PRINCIPALS_MAX + 1));
        assert_eq!(window.suppressed().collect::<Vec<_>>(), [(OTHER_PRINCIPALS, 10_000 - recorded as u64)]);
    }
}
