//! The configs of remote storage and of the backup. Pure.
//!
//! Invariant: while a topic has no remote storage, its local retention is stored without effect, as in Kafka.

use busbar_machine::catalog::{Backup, Catalog, Properties, RemoteConfig, TopicConfig};
use busbar_proto::{Reason, Refusal};

use super::keys::{
    BACKUP, LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, REMOTE_STORAGE, RETENTION_BYTES, RETENTION_MS, UPLOAD_WITHIN_MS,
};
use crate::config::Config;

/// The local retention that is the topic's retention.
const AS_RETENTION: &str = "-2";

pub(super) fn is_enabled(configs: &Properties) -> bool {
    configs.get(REMOTE_STORAGE).is_some_and(|value| value == "true")
}

/// Whether these settings leave the config `name` without an effect.
pub(super) fn has_no_effect(name: &str, settings: &RemoteConfig) -> bool {
    match name {
        LOCAL_RETENTION_BYTES | LOCAL_RETENTION_MS => !settings.has_remote_storage(),
        UPLOAD_WITHIN_MS => !settings.is_enabled,
        _ => false,
    }
}

/// The settings that `configs` amount to. The state of a restore stays as in `base`.
pub(super) fn settings(node: &Config, configs: &Properties, base: RemoteConfig) -> RemoteConfig {
    let has_remote_storage = is_enabled(configs);
    let backup = match (configs.get(BACKUP).map(String::as_str), base.backup) {
        _ if has_remote_storage => Backup::Unstated,
        (Some("true"), _) | (None, Backup::On) => Backup::On,
        (Some(_), _) => Backup::Off,
        // The topic has taken its opt-out back.
        (None, Backup::Off) if node.remote.url.is_some() => Backup::On,
        (None, _) => Backup::Unstated,
    };
    let is_enabled = has_remote_storage || backup == Backup::On;

    // A negative number is no limit.
    let local_limit = |name| number(configs, name).filter(|_| has_remote_storage).map(|limit| limit.max(1));
    RemoteConfig {
        is_enabled,
        backup,
        local_retention_bytes: local_limit(LOCAL_RETENTION_BYTES),
        local_retention_ms: local_limit(LOCAL_RETENTION_MS),
        upload_within_ms: number(configs, UPLOAD_WITHIN_MS).filter(|_| is_enabled),
        ..base
    }
}

fn number(configs: &Properties, name: &str) -> Option<u64> {
    configs.get(name)?.parse().ok()
}

/// Gives a new topic its backup, unless the node has no bucket, or the topic is uploaded anyway or opts out.
pub(crate) fn with_default_backup(
    node: &Config,
    catalog: &Catalog,
    (name, properties): (&str, &Properties),
    mut config: TopicConfig,
) -> TopicConfig {
    if node.remote.url.is_some() && !config.remote.is_enabled && !catalog.topics().opts_out(name, &config.remote) {
        config.remote.start_backup(properties);
    }
    config
}

/// Checks the change from the configs `before` to those `after`, which amount to `settings`. What has not changed is
/// not checked: the native API may have lowered the retention, and this node may lack the bucket.
pub(super) fn check(
    node: &Config,
    (before, after): (&Properties, &Properties),
    settings: &TopicConfig,
) -> Result<(), Refusal> {
    let backup = after.get(BACKUP);
    if backup.is_some_and(|value| value == "true") && backup != before.get(BACKUP) {
        check_available(node)?;
    }
    // Without remote storage, the settings don't show a local retention.
    if settings.key_index && number(after, LOCAL_RETENTION_BYTES).or(number(after, LOCAL_RETENTION_MS)).is_some() {
        return Err(Refusal::new(Reason::InvalidArgument, TopicConfig::KEY_INDEX_NEEDS_LOCAL_RECORDS));
    }
    if !is_enabled(after) {
        return Ok(());
    }
    if backup.is_some_and(|value| value == "false") {
        let message = format!("a topic with remote storage is always backed up, so {BACKUP} can't be false");
        return Err(Refusal::new(Reason::InvalidArgument, message));
    }

    let is_new = !is_enabled(before);
    if is_new {
        check_available(node)?;
    }

    let is_changed = |name| is_new || before.get(name) != after.get(name);
    for (name, total_name, total) in [
        (LOCAL_RETENTION_BYTES, RETENTION_BYTES, settings.retention_bytes),
        (LOCAL_RETENTION_MS, RETENTION_MS, settings.retention_ms),
    ] {
        let Some(value) = after.get(name).filter(|value| *value != AS_RETENTION) else { continue };
        if !is_changed(name) && !is_changed(total_name) {
            continue;
        }

        // `None` for -1, which is no limit and so exceeds any total.
        let local = value.parse::<u64>().ok();
        let invalid = |fault: &str| Refusal::new(Reason::InvalidArgument, format!("{name} is {value}: {fault}"));
        if local.is_some() && settings.cleanup.compacts() {
            return Err(invalid(
                "a compacted topic stays whole on the nodes' disks, so it can have no local retention",
            ));
        }
        if let Some(total) = total
            && local.is_none_or(|local| local > total)
        {
            return Err(invalid(&format!("the local retention can't exceed {total_name}, which is {total}")));
        }
    }
    Ok(())
}

/// Checks that uploads can be turned on.
pub(super) fn check_available(node: &Config) -> Result<(), Refusal> {
    if node.remote.url.is_none() {
        let message = "no backup or remote storage: this node has no bucket. Set the same remote.url on all nodes";
        return Err(Refusal::new(Reason::FailedPrecondition, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::topic::TopicConfigs, *};

    const ON: &str = "remote.storage.enable=true";

    fn node() -> Config {
        let mut node = Config::default();
        node.remote.url = Some("file:///bucket".to_owned());
        node
    }

    fn change(node: &Config, base: TopicConfig, text: &str) -> Result<TopicConfig, String> {
        let mut configs = TopicConfigs::new(node, base);
        let mut pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        let set = pairs.try_for_each(|(name, value)| configs.set(name, value));
        set.and_then(|()| configs.checked_settings()).map_err(|refusal| refusal.message)
    }

    fn create(text: &str) -> Result<TopicConfig, String> {
        change(&node(), TopicConfig::default(), &format!("{ON} {text}"))
    }

    #[test]
    fn each_config_has_its_setting() {
        let created = create("local.retention.ms=5 local.retention.bytes=0 busbar.upload.within.ms=100").unwrap();
        let want = RemoteConfig {
            is_enabled: true,
            local_retention_bytes: Some(1),
            local_retention_ms: Some(5),
            upload_within_ms: Some(100),
            ..RemoteConfig::default()
        };
        assert_eq!(created.remote, want);
        assert_eq!(change(&node(), created, ""), Ok(created));
        let unlimited = create("local.retention.ms=-1 local.retention.bytes=-2").unwrap();
        assert_eq!(unlimited.remote, RemoteConfig { is_enabled: true, ..RemoteConfig::default() });
        assert!(create("busbar.upload.within.ms=99").is_err());
    }

    #[test]
    fn local_retention_is_within_the_retention_of_a_topic_that_is_not_compacted() {
        for (text, fault) in [
            ("retention.ms=5 local.retention.ms=5", None),
            ("retention.ms=5 local.retention.ms=-2 local.retention.bytes=-1", None),
            ("retention.ms=5 local.retention.ms=6", Some("can't exceed retention.ms")),
            ("retention.bytes=5 local.retention.bytes=-1", Some("can't exceed retention.bytes")),
            ("cleanup.policy=compact", None),
            ("cleanup.policy=compact,delete local.retention.ms=5", Some("compacted")),
        ] {
            let found = create(text).err();
            assert_eq!(found.is_some(), fault.is_some(), "{text}: {found:?}");
            assert!(found.unwrap_or_default().contains(fault.unwrap_or_default()), "{text}");
        }
    }

    #[test]
    fn it_needs_a_bucket() {
        assert!(change(&Config::default(), TopicConfig::default(), ON).unwrap_err().contains("remote.url"));
    }

    #[test]
    fn without_remote_storage_its_configs_are_only_stored() {
        let node = Config::default();
        let mut configs = TopicConfigs::new(&node, TopicConfig::default());
        for (name, value) in [(RETENTION_MS, "5"), (LOCAL_RETENTION_MS, "6"), (REMOTE_STORAGE, "false")] {
            configs.set(name, value).unwrap();
        }
        assert_eq!(configs.checked_settings().unwrap().remote, RemoteConfig::default());
        assert_eq!(configs.ignored().as_deref(), Some(LOCAL_RETENTION_MS));
    }

    #[test]
    fn another_change_keeps_what_only_the_catalog_or_the_native_api_has_set() {
        let mut base = create("local.retention.ms=6").unwrap();
        base.retention_ms = Some(5);
        base.remote.expires_from_ms = Some(7);
        let changed = change(&Config::default(), base, "max.message.bytes=2000");
        assert_eq!(changed, Ok(TopicConfig { max_batch_bytes: 2000, ..base }));
    }
}
