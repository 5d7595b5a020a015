//! Replaces what the steps of a plan can lose by their settings with what they would lose of the stored records.

use std::time::Duration;

use busbar_machine::catalog::Topic;
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::plan::{Action, Plan, Step};
use crate::{
    env::clock::deadline_after,
    service::{
        Broker, RequestContext,
        loss::{Consent, UNCHECKED, effects::REORDERED_KEYS},
    },
};

const STEPS_AT_ONCE: usize = 16;
/// How long the counts may take if they decide whether the file is applied.
const DECISION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long they may take if they are only reported.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A step that can't be counted in time keeps its loss.
pub(super) async fn count(plan: &mut Plan<'_>, consent: Consent) {
    let deadline = deadline_after(if consent == Consent::Given { REPORT_TIMEOUT } else { DECISION_TIMEOUT });
    let mut counts = Vec::new();
    for step in &mut plan.steps {
        counts.push(count_step(plan.broker, plan.context, step, deadline));
    }
    stream::iter(counts).buffer_unordered(STEPS_AT_ONCE).collect::<()>().await;
}

async fn count_step(broker: &Broker, context: &RequestContext, step: &mut Step, deadline: Instant) {
    let [change] = step.changes.as_mut_slice() else { return };
    let guard = &broker.topics.guard;
    let has_effect = !change.loss.is_empty();
    // If the topic has changed since the plan was made, its step fails, and a new plan is counted.
    let current = |name: &str| -> Option<Topic> { broker.catalog().read(|it| it.topics().by_name(name).cloned()) };

    let counted = match &step.action {
        Action::ConfigureTopic(wanted) if has_effect => {
            let Some(topic) = current(wanted.name.as_str()) else { return };
            tokio::time::timeout_at(deadline, guard.of_settings(context, &topic, wanted)).await
        }
        Action::GrowTopic(name, _) => {
            let Some(topic) = current(name) else { return };
            // A growth has an effect by its settings only if the file leaves the topic compacted.
            tokio::time::timeout_at(deadline, guard.of_growth(context, &topic, has_effect)).await
        }
        Action::DeleteTopic { topic, .. } => {
            tokio::time::timeout_at(deadline, guard.of_deletion(context, topic)).await.map(|loss| vec![loss])
        }
        _ => return,
    };

    change.loss = match counted {
        Ok(losses) => Vec::from_iter(losses.into_iter().map(|loss| loss.text)).join("; "),
        Err(_) if has_effect => format!("{}: {UNCHECKED}", change.loss),
        Err(_) => format!("{REORDERED_KEYS}: {UNCHECKED}"),
    };
}
