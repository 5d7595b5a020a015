//! Model tests of power losses at particular moments: while a full ring is freed, and repeatedly.

use super::basic::{entry, open};
use super::calls::{Call, small};
use super::model::{ModelGroup, World, observe};
use crate::sim::Loss;
use crate::*;

/// The ring is full of uncommitted entries and more are queued. The entries are then dropped, in each possible way.
#[test]
fn a_crash_while_a_full_ring_is_freed() {
    let frees = [
        Call::Truncate { group: 0, keep: 3 },
        Call::Truncate { group: 0, keep: 200 },
        Call::Install { group: 0, beyond: 2 },
        Call::Remove { group: 0 },
        Call::Leave { group: 0 },
    ];
    for free in frees {
        let mut world = World::new(small());
        world.call(&Call::Append { group: 1, sizes: vec![100; 3], lazy: false });
        for _ in 0..60 {
            world.call(&Call::Append { group: 0, sizes: vec![3000; 3], lazy: false });
            world.call(&Call::Drive);
        }
        assert!(world.is_stuck());
        let from = world.vfs.trace_len();
        world.call(&free);
        world.call(&Call::Append { group: 1, sizes: vec![500; 4], lazy: false });
        world.call(&Call::Drive);
        assert!(!world.is_stuck() || matches!(free, Call::Truncate { keep: 200, .. }), "{free:?}");
        for changes in from..=world.vfs.trace_len() {
            for loss in [Loss::All, Loss::None, Loss::Some(changes as u64)] {
                world.crash(changes, loss);
            }
        }
    }
}

/// A crash, more writes, and another crash. The tail lost in the first crash must not return.
#[test]
fn crashes_on_top_of_crashes() {
    for seed in 0..40u64 {
        let mut world = World::new(small());
        for round in 0..10 {
            world.call(&Call::Append { group: round % 2, sizes: vec![700, 900], lazy: round % 3 == 0 });
        }
        let vfs = world.crash(world.vfs.trace_len(), Loss::Some(seed));
        vfs.record();
        let (engine, _) = open(&vfs);
        let before = observe(&engine);
        let log = engine.group(GroupId(0)).unwrap();
        let next = log.state().last.map_or(1, |at| at.index + 1);
        log.append_lazy(vec![entry(next, 9, 700)], Box::new(|_| ())).unwrap();
        engine.drive();
        for changes in 0..=vfs.trace_len() {
            for loss in [Loss::All, Loss::None, Loss::Some(seed + changes as u64)] {
                let (again, _) = open(&vfs.crashed_at(changes, loss));
                let mut found = observe(&again);
                if let Some(group) = found.get_mut(&0) {
                    group.entries.retain(|e| e.1 != 9);
                    if *group == ModelGroup::default() {
                        found.remove(&0);
                    }
                }
                assert_eq!(found, before, "seed {seed}, {changes} changes, {loss:?}");
            }
        }
    }
}
