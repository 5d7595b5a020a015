//! The requests and member streams that wait for a change of their group.
//!
//! Invariant: a watcher is woken after each change of its group that follows its subscription.

use std::collections::BTreeMap;

use busbar_machine::group::{Group, GroupShard};
use busbar_proto::{Generation, GroupName};
use tokio::sync::watch;

/// The watchers of a shard's groups.
#[derive(Default)]
pub(super) struct Watchers {
    /// The shard's count of changes at the last notification.
    changes: u64,
    groups: BTreeMap<GroupName, Watched>,
}

struct Watched {
    sender: watch::Sender<()>,
    /// The generation that all watchers have been woken for.
    announced: Option<Generation>,
}

impl Watchers {
    pub(super) fn subscribe(&mut self, group: &GroupName) -> watch::Receiver<()> {
        let new = || Watched { sender: watch::Sender::new(()), announced: None };
        let watched = self.groups.entry(group.clone()).or_insert_with(new);
        // A group that is deleted and created again repeats its generations.
        watched.announced = None;
        watched.sender.subscribe()
    }

    /// Wakes the watchers of the groups that have changed, and returns whether any group of the shard has.
    pub(super) fn notify(&mut self, shard: &GroupShard) -> bool {
        self.groups.retain(|_, watched| !watched.sender.is_closed());
        if std::mem::replace(&mut self.changes, shard.changes()) == shard.changes() {
            return false;
        }
        for (name, watched) in &mut self.groups {
            let generation = shard.group(name).map(Group::generation);
            if std::mem::replace(&mut watched.announced, generation) != generation || generation.is_none() {
                watched.sender.send_replace(());
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use busbar_machine::group::{Command, Join, TopicView};

    use super::*;

    fn join(shard: &mut GroupShard, group: &GroupName) {
        let join = Join {
            group: group.clone(),
            member: None,
            name: String::new(),
            instance: "a".into(),
            topics: ["t".parse().unwrap()].into(),
            session_timeout_ms: 1_000,
            seen: TopicView::default(),
        };
        assert!(shard.apply(Command::Join(join)).into_result().is_ok());
    }

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_group() {
        let (mut shard, mut watchers) = (GroupShard::new(), Watchers::default());
        let names: [GroupName; 2] = ["a", "b"].map(|name| name.parse().unwrap());
        let mut receivers = names.each_ref().map(|name| watchers.subscribe(name));
        for (changed, woken) in [(&names[..], [true, true]), (&names[1..], [false, true]), (&names[..0], [false; 2])] {
            changed.iter().for_each(|name| join(&mut shard, name));
            assert_eq!(watchers.notify(&shard), !changed.is_empty());
            assert_eq!(receivers.each_mut().map(|receiver| receiver.borrow_and_update().has_changed()), woken);
        }
        drop(receivers);
        watchers.notify(&shard);
        assert!(watchers.groups.is_empty());
    }
}
