//! Settings that the crate's unit tests share.

use proptest::test_runner::{Config, RngSeed};

/// A property test with a fixed seed and `cases` cases: choose a number that takes a second or two unoptimised.
/// `proptest!` lets `PROPTEST_CASES` and `PROPTEST_RNG_SEED` override both, as `make soak` does.
pub(crate) fn cases(cases: u32) -> Config {
    Config { cases, rng_seed: RngSeed::Fixed(1), ..Config::default() }
}
