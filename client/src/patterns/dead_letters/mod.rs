//! Reading the dead letters that consumer groups produced, and replaying them to those groups or to topics.
//!
//! | module | job |
//! |---|---|
//! | `record` | one dead letter and its metadata |
//! | `reader` | reads the dead letters that a topic holds now |
//! | `journal` | the record of past replays (pure) |
//! | `replay`, `dry_run` | republishes each dead letter once; counts what a replay would publish |
//! | `report` | what a replay has done and left out |
//! | `target` | where a replay sends each dead letter |
//! | `audience` | which dead letters can be replayed, and who gets them |
//! | `survey`, `candidate` | which dead letters need no replay, because of what has happened since |
//! | `rereads`, `later_records` | two such causes: a reset of the group; a later record of the key |
//! | `outdated` | the check for a later record that has arrived since the survey |
//! | `overwritten` | puts back a record that has arrived just before the replayed one |
//! | `topic_finder` | the current name of a topic that is stored by its id |
//! | `replayed` | finds the record that has replayed a dead letter to its group |
//! | `discard` | marks dead letters that are not to be replayed |
//! | `originals` | finds forged dead letters |
//! | `rights` | the caller's right on the original topics |
//! | `routing` | the partition that a dead letter is replayed to, and which ones an interrupted replay stored |
//! | `error` | the error type |

mod audience;
mod candidate;
mod discard;
mod dry_run;
mod error;
mod journal;
mod later_records;
mod originals;
mod outdated;
mod overwritten;
mod reader;
mod record;
mod replay;
mod replayed;
mod report;
mod rereads;
mod rights;
mod routing;
mod survey;
mod target;
mod topic_finder;

use std::sync::Arc;

pub use self::{
    discard::DiscardReport,
    error::DeadLetterError,
    reader::{DeadLetterFilter, DeadLetterReader},
    record::{DeadLetterMetadata, DeadLetterRecord},
    report::ReplayReport,
    target::GroupReplay,
};
pub(crate) use self::{outdated::ReplayCheck, replayed::find_replay, rereads::is_finished_since};
use crate::cluster::Cluster;

/// A handle to a dead-letter topic, such as `orders.dlq`.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::DeadLetterFilter;
///
/// let dead = client.dead_letters("orders.dlq");
/// let mut letters = dead.read(DeadLetterFilter::all().of_group("billing")).await?;
/// while let Some(letter) = letters.next().await? {
///     println!("{}: {}", letter.location(), letter.metadata());
/// }
/// let report = dead.replay(DeadLetterFilter::pending().of_group("billing"), None).await?;
/// println!("billing gets {} records again", report.replayed());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct DeadLetters {
    cluster: Arc<Cluster>,
    topic: String,
}

impl DeadLetters {
    pub(crate) fn new(cluster: Arc<Cluster>, topic: String) -> Self {
        Self { cluster, topic }
    }

    /// The dead-letter topic's name.
    pub fn topic(&self) -> &str {
        &self.topic
    }
}
