//! Decides when idle groups go to sleep. [`super::replica`] describes what sleeping means.
//!
//! Once a group has been idle for long enough, its leader asks the followers to sleep. When all of them do, the leader
//! sleeps too. A follower that lags or is unreachable keeps the group awake.
//!
//! Staying awake saves one round trip for the next record and costs heartbeats until then. Thousands of groups can't
//! afford that, so groups sleep as soon as possible on a node with many awake replicas.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_env::Clock;
use busbar_macros::boxed;
use busbar_peer::{self as wire, frame::Body};
use busbar_proto::GroupId;
use futures::{StreamExt as _, future, stream};

use super::replica::IdleState;
use crate::{
    adapter::convert,
    control::RaftControl,
    network::{Links, link::Lane},
    registry::{AWAKE_REPLICAS_HIGH, Registry},
};

const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Groups that one scan puts to sleep, concurrently. The others wait for the next scan.
const GROUPS_PER_SCAN: usize = 768;
/// The longest idle time that is required while more than [`AWAKE_REPLICAS_HIGH`] replicas are awake.
const IDLE_TIME_HIGH_LOAD: Duration = Duration::from_secs(1);
/// How long a follower may take to respond. Long, because a node that responds late most needs its groups to sleep.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The dependencies of [`Hibernation`].
pub struct HibernationOptions {
    /// The groups on this node.
    pub registry: Arc<Registry>,
    /// The links to the followers.
    pub links: Arc<Links>,
    pub clock: Arc<dyn Clock>,
    /// How long a group must be idle before it sleeps.
    pub after: Duration,
}

/// The task that puts the idle groups that this node leads to sleep.
pub struct Hibernation {
    options: HibernationOptions,
    /// The state of each idle group, and the time at which it last changed or the group was last asked to sleep.
    /// Sorted by group, like the groups of a scan.
    idle: Vec<(GroupId, IdleState, Instant)>,
}

impl Hibernation {
    /// Creates the task without starting it.
    pub fn new(options: HibernationOptions) -> Self {
        Self { options, idle: Vec::new() }
    }

    /// Runs until the node stops.
    #[boxed]
    pub async fn run(mut self) {
        let mut interval = tokio::time::interval(SCAN_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for scan in 0.. {
            interval.tick().await;
            let due = self.scan(scan);
            let links = &self.options.links;
            let ask = |(group, control, idle)| put_to_sleep(links, group, control, idle);
            stream::iter(due).for_each_concurrent(None, ask).await;
        }
    }

    /// Returns the groups that have been idle for long enough.
    fn scan(&mut self, scan: u64) -> Vec<(GroupId, Arc<RaftControl>, IdleState)> {
        let now = self.options.clock.now();
        let mut before = std::mem::take(&mut self.idle).into_iter().peekable();
        let mut due = Vec::new();
        let groups = self.options.registry.due_in_scan(scan);
        let awake = groups.iter().filter(|(_, control)| !control.sleep.is_asleep()).count();
        let after = required_idle_time(self.options.after, awake);

        for (group, control) in groups {
            control.sleep.wake_if_log_grew();
            // The catalog never sleeps: it is a single group, and every node depends on its updates.
            let Some(idle) = control.sleep.idle_state().filter(|_| group != GroupId::CATALOG) else { continue };

            // Both lists are sorted by group, so one pass finds each group's entry from the previous scan.
            while before.next_if(|(known, ..)| *known < group).is_some() {}
            let since = match before.next_if(|(known, ..)| *known == group) {
                Some((_, known, since)) if known == idle => since,
                _ => now,
            };

            if now.saturating_duration_since(since) >= after {
                due.push((since, self.idle.len(), control));
            }
            self.idle.push((group, idle, since));
        }

        // A group that is asked moves to the back. Groups that can't sleep because a member is unreachable must not
        // keep the others awake.
        due.sort_by_key(|(since, ..)| *since);
        let mut asked = Vec::new();
        for (_, position, control) in due.into_iter().take(GROUPS_PER_SCAN) {
            let (group, idle, since) = &mut self.idle[position];
            *since = now;
            asked.push((*group, control, *idle));
        }
        asked
    }
}

/// How long a group must be idle while `awake` replicas are awake on its leader's node.
fn required_idle_time(configured: Duration, awake: usize) -> Duration {
    if awake > AWAKE_REPLICAS_HIGH { configured.min(IDLE_TIME_HIGH_LOAD) } else { configured }
}

async fn put_to_sleep(links: &Links, group: GroupId, control: Arc<RaftControl>, idle: IdleState) {
    let message =
        wire::Hibernate { vote: Some(convert::vote_to_wire(&idle.vote)), last: Some(convert::id_to_wire(&idle.last)) };
    let ask = |follower| {
        let link = links.get(follower, Lane::Control);
        async move { link.call(group, Body::Hibernate(message), RESPONSE_TIMEOUT).await }
    };

    // A later membership has a later entry, so the check below notices it.
    let (mut followers, learners) = control.core.members();
    followers.extend(learners);
    followers.retain(|node| !control.core.is_node(*node));

    let responses = future::join_all(followers.into_iter().map(ask)).await;
    let all_sleep = responses.iter().all(|response| matches!(response, Ok(Body::Done(_))));
    // The group may have become active in the meantime.
    if all_sleep && control.sleep.idle_state() == Some(idle) {
        control.sleep.fall_asleep(&idle.last);
    }
}
