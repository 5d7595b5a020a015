//! Runs each body on its seeds, and on changes to them.

mod seeds;

use std::{env, fs, path::Path};

use busbar_proto::varint::put_unsigned;
use proptest::{
    collection::vec,
    prelude::*,
    sample::{Index, select},
    test_runner::{Config, RngSeed},
};

use self::seeds::Seed;
use crate::{bucket, queue, shared_group};

/// The seeds are golden bytes too: disks and buckets hold them. `BUSBAR_BLESS=1` writes a new one.
fn check_seeds(target: &str, seeds: &[Seed], check: fn(&[u8]) -> Option<()>) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target);
    for Seed { name, input } in seeds {
        if env::var_os("BUSBAR_BLESS").is_some() {
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join(name), input).unwrap();
        }
        assert_eq!(&fs::read(dir.join(name)).unwrap(), input, "the stored bytes of {name} have changed");
        assert!(check(input).is_some(), "{name} is refused");
    }
}

/// What replaces a byte: a few others, or a number at the edge of a type.
fn replacement() -> impl Strategy<Value = Vec<u8>> {
    let edge = (select(vec![0, 1, 32, 33]), 0..32_u64).prop_map(|(shift, less): (u32, u64)| {
        let mut out = Vec::new();
        put_unsigned(&mut out, (u64::MAX >> shift) - less.saturating_sub(16));
        out
    });
    prop_oneof![3 => vec(0..12_u8, 1), 2 => vec(any::<u8>(), 0..3), 1 => edge]
}

fn exercise(target: &str, seeds: &[Seed], check: fn(&[u8]) -> Option<()>) {
    check_seeds(target, seeds, check);
    let config = Config { cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() };
    proptest!(config, |(seed in 0..seeds.len(), changes in vec((any::<Index>(), replacement()), 1..4))| {
        let mut input = seeds[seed].input.clone();
        for (at, new) in changes {
            let at = at.index(input.len());
            input.splice(at..=at, new);
        }
        check(&input);
    });
}

#[test]
fn the_formats_of_shared_groups_hold() {
    exercise("shared_group", &seeds::shared_group(), shared_group::check);
}

#[test]
fn the_formats_of_queues_hold() {
    exercise("queue", &seeds::queue(), queue::check);
}

#[test]
fn the_formats_of_the_bucket_hold() {
    exercise("bucket", &seeds::bucket(), bucket::check);
}
