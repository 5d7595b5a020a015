//! The configs of remote storage. Pure.
//!
//! Invariant: while a topic has no remote storage, these configs are stored without effect, as in Kafka.

use busbar_machine::catalog::{Properties, RemoteConfig, TopicConfig};
use busbar_proto::{Reason, Refusal};

use super::keys::{
    LOCAL_RETENTION_BYTES, LOCAL_RETENTION_MS, REMOTE_STORAGE, RETENTION_BYTES, RETENTION_MS, UPLOAD_WITHIN_MS,
};
use crate::config::Config;

/// The local retention that is the topic's retention.
const AS_RETENTION: &str = "-2";

pub(super) fn is_enabled(configs: &Properties) -> bool {
    configs.get(REMOTE_STORAGE).is_some_and(|value| value == "true")
}

/// Whether this config has an effect only with remote storage.
pub(super) fn is_dependent(name: &str) -> bool {
    matches!(name, LOCAL_RETENTION_BYTES | LOCAL_RETENTION_MS | UPLOAD_WITHIN_MS)
}

/// The settings that `configs` amount to. The state of a restore stays as in `base`.
pub(super) fn settings(configs: &Properties, base: RemoteConfig) -> RemoteConfig {
    let is_enabled = is_enabled(configs);
    // A negative number is no limit.
    let number = |name| configs.get(name).and_then(|value| value.parse::<u64>().ok()).filter(|_| is_enabled);
    RemoteConfig {
        is_enabled,
        local_retention_bytes: number(LOCAL_RETENTION_BYTES).map(|limit| limit.max(1)),
        local_retention_ms: number(LOCAL_RETENTION_MS).map(|limit| limit.max(1)),
        upload_within_ms: number(UPLOAD_WITHIN_MS),
        ..base
    }
}

/// Checks the change from the configs `before` to those `after`, which amount to `settings`. What has not changed is
/// not checked: the native API may have lowered the retention, and this node may lack the bucket.
pub(super) fn check(
    node: &Config,
    (before, after): (&Properties, &Properties),
    settings: &TopicConfig,
) -> Result<(), Refusal> {
    if !is_enabled(after) {
        return Ok(());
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

/// Checks that remote storage can be turned on.
pub(super) fn check_available(node: &Config) -> Result<(), Refusal> {
    if node.remote.url.is_none() {
        let message =
            "remote storage can't be turned on: this node has no bucket. Set the same remote.url on all nodes";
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
