//! Gives every selection of crates one feature set. Cargo resolves features over the selected packages, so `-p CRATE`
//! alone compiles many dependencies a second time. With `-p busbar-features` beside it, it reuses the workspace's
//! build. `tests/tests/tidy/features.rs` keeps this crate's manifest complete.
