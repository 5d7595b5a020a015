//! Where a consumer starts in a partition, and where it continues when retention has removed its next records.

/// Where to begin.
///
/// ```no_run
/// # async fn example(client: busbar_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use busbar_client::StartAt;
///
/// let news = client.consumer("orders").from(StartAt::Latest).build().await?;
/// let rest = client.consumer("orders").from(StartAt::Earliest).from_in(3, StartAt::Offset(17)).build().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartAt {
    /// At the log start: everything that is stored.
    #[default]
    Earliest,
    /// At the end: only what is published from now on.
    Latest,
    /// At this offset.
    Offset(u64),
    /// At the first record, in the order of the log, whose time is this or later, in milliseconds since the Unix epoch; at
    /// the end where there is none. Times are the producers': from there on nothing is left out, whatever its time. A
    /// group begins with the whole batch that this record is in.
    Time(i64),
}

impl StartAt {
    /// Whether only the leader knows where that is: the others may not have come to the end yet.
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
    /// Go on at the log start and count what was left out.
    #[default]
    Earliest,
    /// Go on at the end.
    Latest,
    /// Return an error from `next()`.
    Fail,
}
