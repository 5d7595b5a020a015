//! Where a consumer starts in a partition, and where it continues when retention has removed its next records.

use busbar_proto::Offset;

/// Where to start reading a partition.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::StartAt;
///
/// let latest = client.consumer("orders").from(StartAt::Latest).build().await?;
/// let rest = client.consumer("orders").from(StartAt::Earliest).from_in(3, StartAt::Offset(17)).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartAt {
    /// At the log start: everything that is stored.
    #[default]
    Earliest,
    /// At the end: only what is published from now on, or is in or behind an open transaction.
    Latest,
    /// At this offset.
    Offset(u64),
    /// At the first record in log order whose timestamp is this or later, in milliseconds since the Unix epoch; at the
    /// end if there is none. Producers set the timestamps, so no later record is skipped, whatever its timestamp.
    Time(i64),
}

impl StartAt {
    /// Whether only the leader can resolve this position, because followers may not have the end of the log yet.
    pub(crate) fn needs_leader(self) -> bool {
        matches!(self, Self::Latest | Self::Time(_))
    }
}

/// What to do when retention has removed the records that would come next.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::OnLoss;
///
/// let consumer = client.consumer("orders").on_loss(OnLoss::Fail).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnLoss {
    /// Continue at the log start and count the skipped records.
    #[default]
    Earliest,
    /// Continue at the end.
    Latest,
    /// Return an error from `next()`.
    Fail,
}

/// The start time of a partition. Brokers send whole batches, so the consumer drops the older records itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartTime {
    pub(super) time_ms: i64,
    /// The partition's end when an earlier subscription of the same reader first opened.
    pub(super) first_end: Option<Offset>,
}
