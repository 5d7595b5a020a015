//! Warns of topic settings that are accepted, but probably do not do what was meant.

use busbar_broker::service::topic_configs::keys::{
    CLEANUP_POLICY, DELETE_RETENTION_MS, KEEP_LAST_RECORD, MIN_COMPACTION_LAG_MS, RETENTION_BYTES, RETENTION_MS,
};
use busbar_client::Admin;
use busbar_proto::{Reason, ops::TopicConfigEntry, v1};
use busbar_views::topics::Topic;

use crate::output;

/// A retention below this many milliseconds or bytes was probably meant in another unit, or as "no limit".
const PLAUSIBLE_RETENTION_MIN: u64 = 1_000;

/// All configs of a topic, including the defaults.
#[derive(Clone, Copy)]
struct Configs<'a>(&'a [TopicConfigEntry]);

impl<'a> Configs<'a> {
    fn text(self, name: &str) -> &'a str {
        self.0.iter().find(|entry| entry.name == name).map_or("", |entry| entry.value.as_str())
    }

    /// `None` for a negative number, which means no limit.
    fn number(self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    fn has_policy(self, policy: &str) -> bool {
        self.text(CLEANUP_POLICY).contains(policy)
    }
}

/// Warns about a new topic. `stated` names the configs that the user has set.
pub(super) async fn after_creation(admin: &Admin, topic: &v1::Topic, stated: &[String]) {
    if topic.config.is_some_and(|config| config.replicas == 2) {
        output::diagnose("warning: with 2 replicas, a partition stops if either node fails; 3 survive one failure");
    }

    // A caller may be allowed to create the topic but not to read its configs.
    if !stated.is_empty()
        && let Ok(configs) = admin.topic_configs().describe(topic.name.as_str()).await
    {
        after_change(&configs, stated);
    }
}

/// Warns if a topic that names groups can still lose unfinished records, or may keep all because of a misspelled name.
pub(super) async fn of_named_groups(admin: &Admin, Topic { name, settings, .. }: &Topic) {
    if !settings.retention_groups.is_empty() && settings.retention_ms.is_some() {
        output::diagnose(format_args!(
            "warning: the age limit of {name} also deletes unfinished records; `busbar topic set {name} --retention 0` \
             lifts it"
        ));
    }
    for group in &settings.retention_groups {
        let described = admin.describe_group(group.as_str()).await;
        if described.is_err_and(|error| error.reason() == Some(Reason::UnknownGroup)) {
            output::diagnose(format_args!(
                "note: group {group} does not exist yet, so {name} keeps all records for it"
            ));
        }
    }
}

/// Warns about a change of configs. `stated` names the configs that the user has set.
pub(super) fn after_change(configs: &[TopicConfigEntry], stated: &[String]) {
    for warning in stated.iter().filter_map(|name| likely_mistake(Configs(configs), name)) {
        output::diagnose(format_args!("warning: {warning}"));
    }
}

/// Why the config `name`, which the user has set, probably does not do what was meant.
fn likely_mistake(configs: Configs<'_>, name: &str) -> Option<String> {
    let needs = |policy: &str| format!("{name} has no effect until {CLEANUP_POLICY} includes {policy}");
    match name {
        RETENTION_MS | RETENTION_BYTES => {
            let limit = configs.number(name)?;
            if !configs.has_policy("delete") {
                return Some(needs("delete"));
            }
            let is_tiny = limit < PLAUSIBLE_RETENTION_MIN;
            is_tiny.then(|| format!("{name}={limit} retains almost nothing: check the unit, or write -1 for no limit"))
        }
        DELETE_RETENTION_MS | MIN_COMPACTION_LAG_MS | KEEP_LAST_RECORD if !configs.has_policy("compact") => {
            Some(needs("compact"))
        }
        _ => {
            let is_ignored = configs.0.iter().any(|entry| entry.name == name && entry.ignored);
            is_ignored.then(|| format!("{name} is stored, but not applied; `topic config --all` shows what is applied"))
        }
    }
}
