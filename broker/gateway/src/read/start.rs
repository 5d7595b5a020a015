//! Plans a read and opens its first pass. All checks come before the response starts, so that its status tells of them.
//!
//! A description of the topic takes a read barrier and a call to each leader, which cost several times as much as a page.
//! So a read in the middle of a backlog is planned by the description that an earlier read has got. That is safe, because
//! a stable offset never falls, and the partition's leader checks the topic, the right and the log start for each pass.

use super::{
    output::Framing,
    pass::Pass,
    plan::{Plan, Source, Wanted},
};
use crate::{problem::Problem, state::Gateway};

/// An event's id names all partitions, and must fit into a request's head.
const STREAM_PARTITIONS_MAX: usize = 1024;

/// The plan, and its first pass if that can start at once.
pub(super) async fn start(
    gateway: &Gateway,
    source: Source,
    wanted: &Wanted<'_>,
) -> Result<(Plan, Option<Pass>), Problem> {
    if let Some((plan, pass)) = start_in_backlog(gateway, &source, wanted).await {
        return Ok((plan, Some(pass)));
    }

    let bounds = source.bounds().await?;
    let plan = Plan::new(source, &bounds, wanted).await?;
    check_partition_count(&plan, wanted.framing)?;
    let first_pass = plan.open_first_pass(gateway, wanted.framing, wanted.limit()).await?;
    if first_pass.is_none() {
        plan.check_readable(gateway).await?;
    }
    Ok((plan, first_pass))
}

/// Starts without a new description. Any problem gives `None`, because only a new description tells whether it is real.
async fn start_in_backlog(gateway: &Gateway, source: &Source, wanted: &Wanted<'_>) -> Option<(Plan, Pass)> {
    let description = source.topic.recent_description().filter(|_| wanted.goes_from_offsets_to_end())?;
    let bounds = source.bounds_in(&description).ok()?;
    let plan = Plan::new(source.clone(), &bounds, wanted).await.ok()?;
    check_partition_count(&plan, wanted.framing).ok()?;
    if !plan.ends_within_first_pass(wanted.framing, wanted.limit()) {
        return None;
    }

    let pass = plan.open_first_pass(gateway, wanted.framing, wanted.limit()).await.ok()??;
    pass.consumer.follows(plan.topic_id).then_some((Plan { has_old_ends: true, ..plan }, pass))
}

fn check_partition_count(plan: &Plan, framing: Framing) -> Result<(), Problem> {
    let has_ids = matches!(framing, Framing::ServerSentEvents | Framing::Page) || plan.ends.is_none();
    if has_ids && plan.positions.len() > STREAM_PARTITIONS_MAX {
        let detail = format!(
            "a page or a stream has at most {STREAM_PARTITIONS_MAX} partitions: choose some with partition=0-999"
        );
        return Err(Problem::invalid(detail));
    }
    Ok(())
}
