//! Random calls for the model tests.

use proptest::prelude::*;

use super::basic::options;
use crate::*;

/// One call.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Append {
        group: u64,
        sizes: Vec<usize>,
        lazy: bool,
    },
    /// How many of the entries above committed are kept, in 256ths; a new term begins.
    Truncate {
        group: u64,
        keep: u8,
    },
    Vote {
        group: u64,
    },
    /// How far committed advances, in 256ths of what is left.
    Commit {
        group: u64,
        part: u8,
    },
    /// How far the start moves towards committed, in 256ths.
    Purge {
        group: u64,
        part: u8,
    },
    /// The start moves beyond the end.
    Install {
        group: u64,
        beyond: u64,
    },
    Remove {
        group: u64,
    },
    /// Removes the replica with a tombstone. The group returns immediately.
    Leave {
        group: u64,
    },
    /// Sets the size factor of journal files, until the next retirement.
    SetSizeFactor {
        times: u64,
    },
    Drive,
    Reopen,
}

pub(super) fn calls(groups: u64, largest: usize) -> impl Strategy<Value = Call> {
    let group = 0..groups;
    let sizes = proptest::collection::vec(1..largest, 1..6);
    prop_oneof![
        8 => (group.clone(), sizes, any::<bool>()).prop_map(|(group, sizes, lazy)| Call::Append { group, sizes, lazy }),
        2 => (group.clone(), any::<u8>()).prop_map(|(group, keep)| Call::Truncate { group, keep }),
        1 => group.clone().prop_map(|group| Call::Vote { group }),
        4 => (group.clone(), any::<u8>()).prop_map(|(group, part)| Call::Commit { group, part }),
        2 => (group.clone(), any::<u8>()).prop_map(|(group, part)| Call::Purge { group, part }),
        1 => (group.clone(), 0u64..20).prop_map(|(group, beyond)| Call::Install { group, beyond }),
        1 => group.clone().prop_map(|group| Call::Remove { group }),
        1 => group.prop_map(|group| Call::Leave { group }),
        1 => (1..=4u64).prop_map(|times| Call::SetSizeFactor { times }),
        6 => Just(Call::Drive),
        1 => Just(Call::Reopen),
    ]
}

pub(super) fn small() -> LogOptions {
    LogOptions { retire_step_bytes: 4 << 10, direct_run_bytes: 1, ..options() }
}
