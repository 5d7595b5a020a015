//! The times of a group of Kafka's consumer protocol: its own configs, or else the node's.

use std::time::Duration;

use busbar_machine::catalog::{Entity, EntityConfigs};
use busbar_proto::GroupName;

use crate::config::Config;

/// The names of the configs.
pub const HEARTBEAT_INTERVAL: &str = "consumer.heartbeat.interval.ms";
pub const SESSION_TIMEOUT: &str = "consumer.session.timeout.ms";

pub(crate) struct ConsumerTimes {
    pub(crate) heartbeat_interval: Duration,
    pub(crate) session_timeout: Duration,
}

impl ConsumerTimes {
    pub(crate) fn of(group: &GroupName, configs: &EntityConfigs, config: &Config) -> Self {
        let group = Entity::Group(group.as_str().to_owned());
        let time = |name: &str, default: u64| Duration::from_millis(configs.get(&group, name).unwrap_or(default));
        let session_timeout = time(SESSION_TIMEOUT, config.kafka.consumer_session_timeout_ms.get());
        let interval = time(HEARTBEAT_INTERVAL, config.kafka.consumer_heartbeat_interval_ms.get());
        // The interval and the timeout were checked together, but the node's configuration may have changed since.
        let heartbeat_interval = if interval < session_timeout { interval } else { session_timeout / 3 };
        Self { heartbeat_interval, session_timeout }
    }
}
