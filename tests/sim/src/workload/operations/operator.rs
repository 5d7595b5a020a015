//! The operator, who takes one action at a time.

use std::{fmt::Display, ops::Range};

use busbar_client::{Admin, Client, ClientError};
use busbar_machine::catalog::FeatureLevel;
use busbar_views::reporter::{Reporter, Step};
use clap::ValueEnum;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{GROUPS, Operations, RETRY_DELAY, TOPICS, model::Excuse};

const PAUSE_MS: Range<u64> = 200..2_500;
/// The share of runs that take only a few of the actions, so that those meet often.
const FOCUS_PERCENT: u64 = 50;
const FOCUS_ACTIONS: usize = 4;

/// What the operator may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Action {
    /// Rename a topic that is in use, perhaps to a former name of either topic
    Rename,
    /// Delete a topic, and undelete it, perhaps under another name
    Undelete,
    /// Purge a topic, at once or from the trash, and create another of its name
    Purge,
    /// Delete a topic, and create another of its name
    Recreate,
    /// Add a partition
    Grow,
    /// Replace a topic that is in use with a copy
    Copy,
    /// Trim a topic
    Trim,
    /// Set or remove a short retention time
    Retention,
    /// Publish and work off jobs in a topic that deletes what its groups have finished
    Finish,
    /// Give a topic a storage quota in which its retention fits, and publish more than the quota
    Quota,
    /// Reset a group to the start, the end or a time
    Reset,
    /// Pause a group, or resume it
    Pause,
    /// Skip a group's next record
    Skip,
    /// Evict a member for some seconds
    Evict,
    /// Replay dead letters to their groups
    Replay,
    /// Kill a program that has a transaction open
    Abandon,
}

impl Action {
    /// The name on the command line.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub(super) struct Operator {
    pub(super) operations: Operations,
    pub(super) client: Client,
    pub(super) admin: Admin,
    /// What the commands of the current action have said.
    pub(super) notes: Mutex<Vec<String>>,
}

impl Operator {
    pub(super) async fn connect(operations: &Operations) -> Self {
        let client = operations.workload.client().await;
        Self { operations: operations.clone(), admin: client.admin(), client, notes: Mutex::default() }
    }

    /// Acts until the faults have ended, and then lets all groups work.
    pub(super) async fn run(self, mut actions: Vec<Action>) {
        let mut rng = self.operations.workload.rng();
        if rng.percent(FOCUS_PERCENT) {
            actions.sort_by_cached_key(|_| rng.draw());
            actions.truncate(FOCUS_ACTIONS);
        }
        loop {
            sleep(rng.ms(PAUSE_MS)).await;
            if self.operations.is_calm() {
                self.insist("check the jobs", || self.check_jobs()).await;
                return self.release_groups().await;
            }
            let action = *rng.pick(&actions);
            let topic = rng.within(0..TOPICS as u64) as usize;
            let group = *rng.pick(&GROUPS);
            self.notes.lock().clear();
            self.operations
                .note(format!("operator: {action:?}, with {} and {group}", self.operations.topic(topic).name));
            let done = match action {
                Action::Rename => self.rename(topic, &mut rng).await,
                Action::Purge => self.purge(topic, &mut rng).await,
                Action::Undelete => self.undelete(topic, &mut rng).await,
                Action::Recreate => self.recreate(topic, &mut rng).await,
                Action::Grow => self.grow(topic).await,
                Action::Copy => self.copy(topic, &mut rng).await,
                Action::Trim => self.trim(topic, &mut rng).await,
                Action::Retention => self.set_retention(topic, &mut rng).await,
                Action::Finish => self.finish_jobs(&mut rng).await,
                Action::Quota => self.set_quota(topic).await,
                Action::Reset => self.reset(topic, group, &mut rng).await,
                Action::Pause => self.pause(group, &mut rng).await,
                Action::Skip => self.skip(topic, group).await,
                Action::Evict => self.evict(group, &mut rng).await,
                Action::Replay => self.replay(topic, group, &mut rng).await,
                Action::Abandon => self.abandon(topic).await,
            };
            match done {
                Ok(()) => self.operations.count(&action.name()),
                Err(error) => self.note(&format!("gives up: {error:#}")),
            }
        }
    }

    /// Repeats a step that the operator can't leave half done. If it never succeeds, work has stopped.
    pub(super) async fn insist<T, E, F>(&self, what: &str, attempt: impl Fn() -> F) -> T
    where
        E: Display,
        F: Future<Output = Result<T, E>>,
    {
        loop {
            match attempt().await {
                Ok(done) => return done,
                Err(error) => self.note(&format!("can't {what}: {error:#}")),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// The level may rise at any time, so only `true` stays valid.
    pub(super) async fn is_at_level_15(&self) -> Result<bool, ClientError> {
        Ok(self.client.monitoring().versions().await?.feature_level >= u32::from(FeatureLevel::V15))
    }

    pub(super) fn excuse(&self, excuse: Excuse) {
        self.operations.shared.lock().model.excuse(excuse);
    }
}

impl Reporter for Operator {
    fn note(&self, text: &str) {
        let mut notes = self.notes.lock();
        if !notes.iter().any(|known| known == text) {
            notes.push(text.to_owned());
            self.operations.note(format!("operator: {text}"));
        }
    }

    fn step(&self, _: &str, _: u64) -> Box<dyn Step> {
        Box::new(Unwatched)
    }
}

struct Unwatched;

impl Step for Unwatched {
    fn set(&self, _: u64, _: u64) {}

    fn set_message(&self, _: &str) {}
}
