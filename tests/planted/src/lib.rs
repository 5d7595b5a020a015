//! Bugs on purpose. Each is one switch at the line that keeps Busbar from having it, and the simulator has to find each
//! (`busbar-sim --planted NAME`): a test that can't fail proves nothing.
//!
//! Without the feature `armed`, which only the simulator asks for, [`planted`] is the constant `false`. With it, nothing
//! changes until somebody calls [`choose`].

#[cfg(feature = "armed")]
use std::sync::atomic::{AtomicUsize, Ordering};

macro_rules! bugs {
    ($($(#[doc = $doc:literal])* $Bug:ident = $name:literal,)*) => {
        /// A bug that Busbar does not have.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $doc])* $Bug,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$Bug,)*];

            /// As it is chosen by.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$Bug => $name,)*
                }
            }

            /// What is wrong.
            pub const fn story(self) -> &'static str {
                match self {
                    $(Self::$Bug => concat!($($doc,)*).trim_ascii(),)*
                }
            }
        }
    };
}

bugs! {
    /// A record is acknowledged before its fsync has returned.
    AckBeforeFsync = "ack-before-fsync",
    /// A record is acknowledged when its leader has it, without a majority.
    AckOnLeader = "ack-on-leader",
    /// Damage in the middle of the journal is taken for its end, and cut off.
    CutAtDamage = "cut-at-damage",
    /// Checkpoints leave out what is known of producers.
    ForgetProducers = "forget-producers",
    /// A batch that is stored already is stored again.
    StoreDuplicates = "store-duplicates",
    /// Readers get records that are not committed.
    ReadUncommitted = "read-uncommitted",
    /// A vote is not written down.
    ForgetVote = "forget-vote",
    /// A node that has lost its data goes on under its old id.
    ReuseNodeId = "reuse-node-id",
    /// The log is trimmed before the checkpoint for what remains is stored.
    TrimBeforeCheckpoint = "trim-before-checkpoint",
    /// A restarted node believes a checkpoint that is newer than its log.
    BelieveCheckpoint = "believe-checkpoint",
    /// A group's member may commit for a partition that has gone to another.
    StaleCommit = "stale-commit",
    /// A journal file is used again before its records are safe in segments.
    RecycleEarly = "recycle-early",
}

/// 0 = none, else the bug's place among all, from 1.
#[cfg(feature = "armed")]
static CHOSEN: AtomicUsize = AtomicUsize::new(0);

/// Switches one bug on for the whole process. Returns whether this build has the switches.
#[cfg(feature = "armed")]
#[must_use]
pub fn choose(bug: Bug) -> bool {
    CHOSEN.store(bug as usize + 1, Ordering::Relaxed);
    true
}

/// Returns false: this build has no switches.
#[cfg(not(feature = "armed"))]
#[must_use]
pub const fn choose(_: Bug) -> bool {
    false
}

/// Whether this bug is switched on.
#[cfg(feature = "armed")]
#[inline]
pub fn planted(bug: Bug) -> bool {
    CHOSEN.load(Ordering::Relaxed) == bug as usize + 1
}

/// Whether this bug is switched on: never.
#[cfg(not(feature = "armed"))]
#[inline(always)]
pub const fn planted(_: Bug) -> bool {
    false
}
