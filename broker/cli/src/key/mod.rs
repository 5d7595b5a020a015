//! `busbar key`: the keys of a topic with a key index.
//!
//! | module | job |
//! |---|---|
//! | `read` | `get` and `history`; decoding and printing |
//! | `write` | `put`, `delete`, `schedule` and `cancel` |
//! | `prefix` | `list` and `watch` |
//! | `holder` | who holds a lock |

mod holder;
mod prefix;
mod read;
mod write;

use std::process::ExitCode;

use futures::FutureExt as _;

use crate::batching;

/// The exit code if a key is absent, or a lock is free.
const EXIT_ABSENT: u8 = 3;
/// The exit code if a condition has failed, as when a lock is held.
pub(crate) const EXIT_MISMATCH: u8 = 4;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Print a key's last record, or exit with 3 if the key is absent
    ///
    /// The result reflects every publish that was acknowledged before. `-o json` also prints the version and the expiry,
    /// and so do the fields `{version}` and `{expires}` of `--format`.
    Get(read::KeyArgs),
    /// Set a key's value and print its new version, or exit with 4 if the condition fails
    #[command(alias = "set")]
    Put(write::PutArgs),
    /// Delete a key with a tombstone, or exit with 4 if the condition fails
    Delete(write::DeleteArgs),
    /// Print the keys that start with a prefix, in order, each with a tab and its value
    ///
    /// The list reflects every write that was acknowledged before. It reads the whole topic.
    List(prefix::PrefixArgs),
    /// Print the current values of the keys that start with a prefix, and then each change
    ///
    /// The lines are `put KEY VALUE` and `delete KEY`, with tabs. `ready` follows the current values. `reset` means
    /// that the log no longer has all changes: forget all keys, whose current values follow again. In JSON, a deleted
    /// key's value is null, and the two marks are `{"event":"ready"}` and `{"event":"reset"}`.
    Watch(prefix::WatchArgs),
    /// Print a key's stored records, with tombstones, or exit with 3 if it has none
    ///
    /// A compacted topic has only the last record. `-o json` and `--format '{version}'` print the versions.
    History(read::HistoryArgs),
    /// Set or replace a key's timer and print its version, or exit with 4 if the condition fails
    ///
    /// Groups and queues deliver the value when it is due. The topic must be a store.
    Schedule(write::ScheduleArgs),
    /// Cancel a key's timer, or exit with 4 if the condition fails
    ///
    /// The topic must be a store. A key whose last record is not scheduled is refused, and for an absent key nothing is
    /// written. Groups receive the cancel as a tombstone, so a handler of `sub --exec` should test BUSBAR_TOMBSTONE.
    Cancel(write::DeleteArgs),
    /// Print who holds a lock, or exit with 3 if it is free
    ///
    /// One read can't tell that a holder has died, so it names that holder until another takes over. With --watch, the
    /// lock is also free once its lease has passed without a renewal.
    Holder(holder::Args),
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Get(args) => read::get(args).boxed_local().await,
        Command::Put(args) => write::put(args).boxed_local().await,
        Command::Delete(args) => write::delete(args).boxed_local().await,
        Command::List(args) => batching::run(prefix::list(args).boxed_local()).await,
        Command::Watch(args) => batching::run(prefix::watch(args).boxed_local()).await,
        Command::History(args) => batching::run(read::history(args).boxed_local()).await,
        Command::Schedule(args) => write::schedule(args).boxed_local().await,
        Command::Cancel(args) => write::cancel(args).boxed_local().await,
        Command::Holder(args) => holder::run(args).boxed_local().await,
    }
}
