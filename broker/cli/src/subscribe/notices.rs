//! Tells on stderr what policies do to the deliveries of `sub --group`, when `--rack` is left, and why reads fail.

use std::{collections::HashSet, sync::Mutex};

use busbar_client::{DeliveryAction, DeliveryEvent, internal::RackEvents, policy::PolicyRef};
use serde::Serialize;

use crate::output::{Format, OutputArgs, diagnose};

/// The JSON form of a notice.
#[derive(Serialize)]
struct NoticeView<'a> {
    notice: String,
    topic: &'a str,
    action: &'static str,
    policy: Option<&'a str>,
    policy_version: Option<u64>,
}

impl NoticeView<'_> {
    fn print(&self, output: OutputArgs) {
        match serde_json::to_string(self) {
            Ok(json) if output.format == Format::Json => diagnose(json),
            _ => diagnose(format_args!("notice: {}", self.notice)),
        }
    }
}

/// Prints every change and every dead letter. Of the other actions on records, it prints the first of each kind.
pub(super) struct Notices {
    output: OutputArgs,
    /// The pairs of action and policy that were printed since the settings last changed.
    printed: Mutex<HashSet<(&'static str, Option<PolicyRef>)>>,
}

impl Notices {
    pub(super) fn new(output: OutputArgs) -> Self {
        Self { output, printed: Mutex::default() }
    }

    pub(super) fn report(&self, event: &DeliveryEvent) {
        let Ok(mut printed) = self.printed.lock() else { return };
        let action = event.action.as_str();
        let notice = match event.action {
            DeliveryAction::SettingsChanged(_) => {
                printed.clear();
                event.to_string()
            }
            DeliveryAction::BreakerOpened
            | DeliveryAction::BreakerClosed
            | DeliveryAction::OutageDetected
            | DeliveryAction::DependencyUnavailable(_)
            | DeliveryAction::DeadLettered => event.to_string(),
            // The other actions can happen to every record, and would flood stderr.
            _ => {
                let is_first = printed.insert((action, event.policy.clone()));
                if !is_first {
                    return;
                }
                format!("{event}; further ones are not shown")
            }
        };

        let (policy, policy_version) = event.policy.as_ref().map(|policy| (&*policy.name, policy.version)).unzip();
        NoticeView { notice, topic: &event.topic, action, policy, policy_version }.print(self.output);
    }
}

/// Prints when a partition is read outside the rack, and when it returns.
pub(super) async fn report_racks(mut events: RackEvents, output: OutputArgs) {
    while let Some(event) = events.next().await {
        let notice = event.to_string();
        let action = if event.is_in_rack { "entered_rack" } else { "left_rack" };
        NoticeView { notice, topic: &event.topic, action, policy: None, policy_version: None }.print(output);
    }
}

/// Prints the client's warnings about reads that it retries, such as those of a bucket that is unavailable,
/// about records that it tries alone after crashes or drops, about a dead-letter topic that it creates again, about
/// a header in the filter that no record has, about an eviction or an expired session, and about
/// a change of the group's filter.
pub(super) fn report_retries() {
    let log = tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .with_ansi(false)
        .with_writer(|| crate::stderr::Stderr::Diagnostic);
    let filter = "busbar_client::consumer::core=warn,busbar_client::group::partition::reader=warn,\
                  busbar_client::group::partition::solo=info,busbar_client::group::dead_letter=warn,\
                  busbar_client::group::dead_letter::task=off,busbar_client::eviction=warn,\
                  busbar_client::group_filter=warn,busbar_client::group::member::expiry=warn,\
                  busbar_client::data_loss=warn,busbar_client::consumer::filter_check=warn";
    log.with_env_filter(filter).init();
}
