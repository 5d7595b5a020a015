//! The policies that a client runs. Producers and consumers read the policies here and watch for changes.
//!
//! One stream keeps the policies current. The stream runs while anything holds a receiver from [`PolicyStore::watch`],
//! so a receiver must not be stored in the [`Cluster`]: the stream would keep a dropped client alive.

mod stream;

use std::sync::Arc;

use busbar_proto::{
    ANONYMOUS, Refusal, ops,
    policy::{ActivePolicy, Policy, PolicyRef, PolicySet, Scope},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{cluster::Cluster, error::ClientError, runtime::task::Kind};

/// The last good policies from the cluster, and the principal that they are matched against.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientPolicies {
    pub(crate) set: Arc<PolicySet>,
    pub(crate) principal: Arc<str>,
    /// The versions with a split that have ended lately, newest first, each with the time of its end.
    pub(crate) former_splits: Arc<[(ActivePolicy, i64)]>,
    pub(crate) splits_idempotency_keys: bool,
}

impl ClientPolicies {
    /// The scope of this client's producer or consumer of `topic`.
    pub(crate) fn scope<'a>(&'a self, topic: &'a str, group: Option<&'a str>) -> Scope<'a> {
        Scope::new(topic, &self.principal, group)
    }
}

/// The state of the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Stopped,
    /// No node has responded since the stream started, so the policies may be old.
    Loading,
    /// A node has sent its policies.
    Loaded,
    /// A node has refused the client's credentials.
    Denied(Refusal),
}

/// Holds the current [`ClientPolicies`].
#[derive(Debug)]
pub(crate) struct PolicyStore {
    current: watch::Sender<ClientPolicies>,
    phase: watch::Sender<Phase>,
    /// The documents of the current revision that could not be read.
    skipped: Mutex<Vec<PolicyRef>>,
    /// Why the last stream ended.
    last_error: Mutex<String>,
    /// The client has started to use another topic.
    new_topic: Notify,
}

impl Default for PolicyStore {
    fn default() -> Self {
        Self {
            current: watch::Sender::new(ClientPolicies {
                set: Arc::default(),
                principal: ANONYMOUS.into(),
                former_splits: Arc::default(),
                splits_idempotency_keys: false,
            }),
            phase: watch::Sender::new(Phase::Stopped),
            skipped: Mutex::default(),
            last_error: Mutex::default(),
            new_topic: Notify::new(),
        }
    }
}

impl PolicyStore {
    /// Starts the stream unless it runs. The receiver keeps it running.
    pub(crate) fn start(cluster: &Arc<Cluster>) -> watch::Receiver<ClientPolicies> {
        let receiver = cluster.policies.watch();
        let mut was_stopped = false;
        cluster.policies.phase.send_modify(|phase| {
            was_stopped = *phase == Phase::Stopped;
            if *phase != Phase::Loaded {
                *phase = Phase::Loading;
            }
        });

        if was_stopped {
            let owned = cluster.clone();
            cluster.tasks.spawn(Kind::PolicyWatch, async move {
                tokio::select! {
                    biased;
                    () = owned.policies.stop_when_unused() => {}
                    () = stream::run(&owned) => {}
                }
            });
        }
        receiver
    }

    /// Waits until the policies have this revision, if the stream runs.
    pub(crate) async fn reached(&self, revision: u64) {
        if *self.phase.borrow() != Phase::Stopped {
            drop(self.watch().wait_for(|policies| policies.set.revision() >= revision).await);
        }
    }

    pub(crate) fn current(&self) -> ClientPolicies {
        self.current.borrow().clone()
    }

    pub(crate) fn revision(&self) -> u64 {
        self.current.borrow().set.revision()
    }

    /// The current policies, and each change.
    pub(crate) fn watch(&self) -> watch::Receiver<ClientPolicies> {
        self.current.subscribe()
    }

    /// Notifies the receivers only if something differs.
    pub(crate) fn replace(&self, policies: ClientPolicies) {
        self.current.send_if_modified(|current| {
            let differs = *current != policies;
            if differs {
                *current = policies;
            }
            differs
        });
    }

    /// Has the stream report the client's topics again.
    pub(crate) fn report_topics(&self) {
        self.new_topic.notify_one();
    }

    async fn stop_when_unused(&self) {
        // `start` may add a receiver just as the stream stops. The check runs under the phase's lock, so either `start`
        // finds the stream stopped and starts another, or the new receiver is counted here.
        let stop = |phase: &mut Phase| {
            let is_unused = self.current.is_closed();
            if is_unused {
                *phase = Phase::Stopped;
            }
            is_unused
        };
        while !self.phase.send_if_modified(stop) {
            self.current.closed().await;
        }
    }

    /// Takes an update, unless its revision is lower than the current revision, and returns whether the update was
    /// taken. Policies that this client can't parse are skipped, and unchanged policies keep their `Arc`.
    fn accept(&self, update: ops::PolicyUpdate) -> bool {
        let known = self.current.borrow().set.clone();
        if update.revision < known.revision() {
            return false;
        }

        let mut policies = Vec::new();
        let mut skipped = Vec::new();
        for version in update.policies {
            match Policy::from_json(&version.document) {
                Ok(policy) => {
                    let active = ActivePolicy::new(policy, version.version, version.applied_at_ms);
                    let same = known.policies().iter().find(|known| ***known == active);
                    policies.push(same.cloned().unwrap_or_else(|| Arc::new(active)));
                }
                Err(error) => {
                    let policy = PolicyRef::new(version.name, version.version);
                    if !self.skipped.lock().contains(&policy) {
                        tracing::warn!(%policy, %error, "skipping a policy that this client can't read; upgrade it");
                    }
                    skipped.push(policy);
                }
            }
        }

        *self.skipped.lock() = skipped;
        let set = Arc::new(PolicySet::new(update.revision, policies));
        self.replace(ClientPolicies {
            set,
            principal: update.principal.into(),
            former_splits: update.former_splits.into_iter().filter_map(former_split).collect(),
            splits_idempotency_keys: update.splits_idempotency_keys,
        });
        true
    }

    /// What this client runs.
    fn report(&self) -> ops::PolicyReport {
        let to_wire = |policy: &PolicyRef| {
            let mut id = ops::PolicyId::default();
            id.name = policy.name.to_string();
            id.version = policy.version;
            id
        };

        let set = self.current.borrow().set.clone();
        let mut report = ops::PolicyReport::default();
        report.revision = set.revision();
        report.running = set.policies().iter().map(|active| to_wire(&active.id)).collect();
        report.skipped = self.skipped.lock().iter().map(to_wire).collect();
        report.library = concat!(env!("CARGO_PKG_NAME"), " ", env!("CARGO_PKG_VERSION")).to_owned();
        report
    }
}

fn former_split(former: ops::FormerSplit) -> Option<(ActivePolicy, i64)> {
    let version = former.version?;
    let policy = Policy::from_json(&version.document).ok()?;
    Some((ActivePolicy::new(policy, version.version, version.applied_at_ms), former.ended_at_ms))
}

/// Waits until the started stream has brought the cluster's policies, or has found that the cluster has none.
///
/// # Errors
/// No node sends them. To go on without them could send records to the wrong topic.
pub(crate) async fn wait_loaded(cluster: &Cluster) -> Result<(), ClientError> {
    let mut phase = cluster.policies.phase.subscribe();
    let waited = cluster.request_timeout;
    match crate::time::timeout(waited, phase.wait_for(|phase| *phase != Phase::Loading)).await {
        Ok(phase) => match phase.as_deref() {
            Ok(Phase::Denied(refusal)) => Err(ClientError::Refused(refusal.clone())),
            _ => Ok(()),
        },
        Err(_) => {
            let last = cluster.policies.last_error.lock().clone();
            Err(ClientError::Timeout { what: "read the policies".to_owned(), waited, last })
        }
    }
}
