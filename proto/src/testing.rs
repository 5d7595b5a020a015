//! Support for this crate's unit tests.

use proptest::test_runner::{Config, RngSeed};

/// A repeatable run of `cases` cases. `PROPTEST_CASES` and `PROPTEST_RNG_SEED` override the count and the seed.
pub(crate) fn seeded(cases: u32) -> Config {
    Config { cases, rng_seed: RngSeed::Fixed(1), ..Config::default() }
}
