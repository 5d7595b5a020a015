//! Random histories of instances that use an epoch for each transaction. Any request may be late or repeated.

use std::collections::{BTreeMap, BTreeSet};

use busbar_machine::transaction::{Outcome, Producer, TransactionSerial};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::World;

/// What clients and participants have been told.
#[derive(Default)]
struct Told {
    instance: u64,
    /// The instance that got each producer.
    owners: BTreeMap<Producer, u64>,
    outcomes: BTreeMap<Producer, Outcome>,
    producers: BTreeMap<TransactionSerial, Producer>,
    asked_to_commit: BTreeSet<Producer>,
    unmarked: Option<TransactionSerial>,
}

impl Told {
    fn own(&mut self, producer: Producer, instance: u64) {
        assert_eq!(*self.owners.entry(producer).or_insert(instance), instance, "two instances share an epoch");
    }

    fn learn(&mut self, producer: Producer, outcome: Outcome) {
        assert_eq!(*self.outcomes.entry(producer).or_insert(outcome), outcome, "an outcome has changed");
        assert!(outcome == Outcome::Abort || self.asked_to_commit.contains(&producer));
    }

    fn start_instance(&mut self, world: &mut World) {
        self.instance += 1;
        self.own(world.init(None, self.instance).unwrap(), self.instance);
    }

    fn step(&mut self, world: &mut World, action: u8, age: usize) {
        let (&producer, &owner) = self.owners.iter().rev().nth(age % self.owners.len()).unwrap();
        match action {
            0 => self.start_instance(world),
            1 => world.init(Some(producer), owner).into_iter().for_each(|next| self.own(next, owner)),
            2 => world.resolve(producer).into_iter().for_each(|outcome| self.learn(producer, outcome)),
            3 => {
                world.time_out(self.unmarked.unwrap_or_default());
            }
            4..=7 => {
                let outcome = if action == 4 { Outcome::Abort } else { Outcome::Commit };
                self.asked_to_commit.extend((outcome == Outcome::Commit).then_some(producer));
                match world.end(producer, outcome, None) {
                    Ok(next) => {
                        self.learn(producer, outcome);
                        self.own(next, owner);
                    }
                    Err("TRANSACTION_ABORTED") => self.learn(producer, Outcome::Abort),
                    Err(_) => {}
                }
            }
            8..=11 => {
                let Some(marker) = world.deliver() else { return };
                let of = self.producers[&marker.transaction.serial];
                assert_eq!(marker.producer, of.id);
                self.learn(of, marker.outcome);
                self.unmarked = None;
            }
            _ => {
                let Ok(serial) = world.add(producer, action.into()) else { return };
                assert!(owner == self.instance, "an ended epoch writes");
                assert!(!self.outcomes.contains_key(&producer), "an ended epoch writes");
                assert_eq!(*self.unmarked.get_or_insert(serial), serial, "a transaction began before the last markers");
                assert_eq!(*self.producers.entry(serial).or_insert(producer), producer);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn everyone_learns_the_same_outcome(steps in vec((0..16_u8, 0..40_usize, -9..9_i64), 0..120)) {
        let mut world = World::new();
        let mut told = Told::default();
        told.start_instance(&mut world);
        for (action, age, clock_step) in steps {
            world.now_ms += clock_step;
            told.step(&mut world, action, age.saturating_sub(25));
        }
        told.start_instance(&mut world);
        told.step(&mut world, 8, 0);
        prop_assert_eq!(told.unmarked, None);
    }
}
