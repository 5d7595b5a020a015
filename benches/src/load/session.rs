//! Connects to the broker that the options name. Only this module knows which brokers are compiled in.

use std::future::Future;

use super::{
    options::{Options, TargetKind},
    report::Report,
    run::{Progress, run},
    target::{Target, busbar::Busbar},
};

/// Work to do with a connected broker. It is a trait because a closure can't be generic.
pub(crate) trait Session: Send {
    /// The result of the work.
    type Outcome;

    /// Does the work with `target`.
    fn with<T: Target>(self, target: &T) -> impl Future<Output = anyhow::Result<Self::Outcome>> + Send;
}

/// Connects to `--target` at `--server` and runs `session` with it.
///
/// # Errors
/// The target is not compiled in, no broker responds, or the session fails.
pub(crate) async fn connected<S: Session>(options: &Options, session: S) -> anyhow::Result<S::Outcome> {
    match options.target {
        TargetKind::Busbar => session.with(&Busbar::connect(options).await?).await,
        #[cfg(feature = "nats")]
        TargetKind::Nats => session.with(&super::target::nats::Nats::connect(options).await?).await,
        #[cfg(not(feature = "nats"))]
        TargetKind::Nats => anyhow::bail!("--target nats is not compiled in: build with --features nats"),
        #[cfg(feature = "kafka")]
        TargetKind::Kafka => session.with(&super::target::kafka::Kafka::connect(options).await?).await,
        #[cfg(not(feature = "kafka"))]
        TargetKind::Kafka => anyhow::bail!("--target kafka is not compiled in: build with --features kafka"),
    }
}

/// A session of one run.
pub(crate) struct Measured<'a> {
    /// The options of the run.
    pub(crate) options: &'a Options,
    /// The progress callbacks.
    pub(crate) progress: Progress<'a>,
}

impl Session for Measured<'_> {
    type Outcome = Report;

    async fn with<T: Target>(self, target: &T) -> anyhow::Result<Report> {
        let report = run(target, self.options, self.progress).await?;
        // A topic with wrong records is needed to find the cause.
        if self.options.delete_topic && !report.has_wrong_records() {
            target.discard().await?;
        }
        Ok(report)
    }
}
