//! An operator who acts at random, while two topics are written and read by a group, a group with a pattern and a queue.
//!
//! | module | job |
//! |---|---|
//! | `model` | what must become of each record (pure) |
//! | `producer`, `member` | the applications, which restart after any error |
//! | `operator`, `of_groups`, `of_names`, `of_topics` | the actions, which run the steps of the real commands |
//! | `of_jobs` | that a retention which follows groups deletes no unfinished record |
//! | `key_index` | that the index of one topic agrees with its log, whatever has happened to the topic |
//! | `final_check` | that work goes on after the faults, and the verdict |

mod final_check;
mod key_index;
mod member;
mod model;
mod of_groups;
mod of_jobs;
mod of_names;
mod of_topics;
mod operator;
mod producer;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_broker::service::queues::settings;
use parking_lot::Mutex;
use tokio::{sync::RwLock, task::JoinHandle};
use tokio_util::sync::CancellationToken;

pub use self::{final_check::Finding, operator::Action};
use self::{
    model::{Group, Log, Model, RecordId},
    operator::Operator,
};
use super::Workload;
use crate::timeline::Timeline;

/// It names its topics, and has key order.
const BILLING: Group = "billing";
/// It reads [`PATTERN`].
const AUDIT: Group = "audit";
/// A queue with key order.
const WORKERS: Group = "workers";
const GROUPS: [Group; 3] = [BILLING, AUDIT, WORKERS];
const MEMBERS: usize = 2;
const PATTERN: &str = "orders.*";
const TOPICS: usize = 2;
/// The number of the topic that has a key index, under each of its names.
const INDEXED: usize = 1;
/// The lease of the queue, and the session timeout of the groups.
const LEASE: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The applications and the operator of a run.
#[derive(Clone)]
pub struct Operations {
    workload: Workload,
    shared: Arc<Mutex<Shared>>,
    /// Each producer holds its lock while it has records in flight, so the operator stops a producer by taking it.
    producers: Arc<[tokio::sync::Mutex<()>; TOPICS]>,
    /// The same for all members.
    members: Arc<RwLock<()>>,
}

#[derive(Default)]
struct Shared {
    model: Model,
    jobs: of_jobs::Jobs,
    topics: Vec<Topic>,
    /// The latest log of each name that was ever used.
    logs: BTreeMap<String, Log>,
    log_count: usize,
    /// The names that a rename or an undelete has left free.
    former_names: Vec<String>,
    /// Asks the running members of each group to close.
    stop_members: BTreeMap<Group, CancellationToken>,
    /// A planned fault or an open transaction may make the cluster purge its trash.
    may_lose_trash: bool,
    /// What the operator has seen go wrong.
    findings: Vec<Finding>,
    /// The faults have ended, and so have the operator's actions and the members' crashes.
    is_calm: bool,
    counts: BTreeMap<String, u64>,
    timeline: Timeline,
}

/// A topic as the applications are configured with it.
#[derive(Clone, Debug)]
struct Topic {
    name: String,
    log: Log,
    /// The name is passing to another log.
    is_changing: bool,
    acknowledged: u64,
    /// The number of large records that its producer has yet to publish.
    large_records: u32,
}

impl Topic {
    fn new(name: String, log: Log) -> Self {
        Self { name, log, is_changing: false, acknowledged: 0, large_records: 0 }
    }
}

impl Shared {
    /// Gives a name to a new log.
    fn add_log(&mut self, name: &str) -> Log {
        let log = Log(self.log_count);
        self.log_count += 1;
        self.logs.insert(name.to_owned(), log);
        log
    }

    /// Asks the running members of these groups to close. Their successors use the current names.
    fn restart_members(&mut self, groups: &[Group]) {
        for group in groups {
            if let Some(stop) = self.stop_members.insert(*group, CancellationToken::new()) {
                stop.cancel();
            }
        }
    }

    /// A name that matches [`PATTERN`], and has not been used.
    fn new_name(&self) -> String {
        format!("orders.t{}", self.logs.len())
    }
}

impl Operations {
    /// Creates the workload without starting it.
    pub fn new(workload: Workload) -> Self {
        Self { workload, shared: Arc::default(), producers: Arc::default(), members: Arc::default() }
    }

    /// Creates the topics and the queue, and starts the applications. Returns the task of the operator.
    pub async fn begin(self, actions: Vec<Action>) -> JoinHandle<()> {
        self.shared.lock().restart_members(&GROUPS);
        let operator = Operator::connect(&self).await;
        let queue = operator.client.queue(WORKERS);
        let changes = [(settings::KEY_ORDER, true.to_string()), (settings::LEASE, LEASE.as_millis().to_string())];
        let changes = Vec::from(changes.map(|(name, value)| (name.to_owned(), Some(value))));
        operator.insist("configure the queue", || queue.configure(changes.clone())).await;
        for number in 0..TOPICS {
            let name = self.shared.lock().new_name();
            let log = operator.create(number, &name).await;
            self.shared.lock().topics.push(Topic::new(name, log));
            tokio::spawn(producer::run(self.clone(), number));
        }
        for group in GROUPS {
            for _ in 0..MEMBERS {
                tokio::spawn(member::run(self.clone(), group));
            }
        }
        tokio::spawn(operator.run(actions))
    }

    /// Accepts that a deleted topic leaves the trash early, as on a full disk.
    pub fn allow_loss_of_trash(&self) {
        self.shared.lock().may_lose_trash = true;
    }

    /// The number of acknowledged records.
    pub fn acknowledged(&self) -> u64 {
        self.shared.lock().model.acknowledged().count() as u64
    }

    /// How often each thing has happened.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.shared.lock().counts.clone()
    }

    /// Removes what the operator and the applications have noted.
    pub fn take_timeline(&self) -> Timeline {
        std::mem::take(&mut self.shared.lock().timeline)
    }

    fn topic(&self, number: usize) -> Topic {
        self.shared.lock().topics[number].clone()
    }

    fn is_calm(&self) -> bool {
        self.shared.lock().is_calm
    }

    fn note(&self, text: impl Into<String>) {
        self.shared.lock().timeline.note(text);
    }

    fn count(&self, name: &str) {
        *self.shared.lock().counts.entry(name.to_owned()).or_default() += 1;
    }
}

/// A record's value begins with its number.
fn record_in(value: &[u8]) -> Option<RecordId> {
    str::from_utf8(value).ok()?.split(' ').next()?.parse().ok()
}
