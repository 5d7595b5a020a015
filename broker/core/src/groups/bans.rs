//! A *ban* keeps an evicted member out of its group or queue until a time. Pure.
//!
//! Bans are configs of the group in the catalog, so its coordinator and the leaders of a queue's partitions all have
//! them. A config's name includes the ban's end. So the deletion of a ban that has ended can't hit a new one.

use std::collections::BTreeMap;

use busbar_machine::catalog::{Command, Entity, EntityChange, EntityConfigs};
use busbar_proto::{ErrorCode, GroupName, Reason, Refusal, time::time_text};

const PREFIX: &str = "busbar.ban.";

/// Whom a ban keeps out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// Each process that has this name.
    Name(String),
    /// One process, by the id that it has chosen at random.
    Process(String),
}

impl Subject {
    /// A native member. No two members of a group have the same name.
    pub(crate) fn of_member(name: &str, instance: &[u8]) -> Self {
        if name.is_empty() {
            Self::Process(instance.iter().map(|byte| format!("{byte:02x}")).collect())
        } else {
            Self::Name(name.to_owned())
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ban {
    pub(crate) subject: Subject,
    pub(crate) until_ms: i64,
}

impl Ban {
    fn config_name(&self) -> String {
        match &self.subject {
            Subject::Name(name) => format!("{PREFIX}{}.name.{name}", self.until_ms),
            Subject::Process(id) => format!("{PREFIX}{}.process.{id}", self.until_ms),
        }
    }

    fn parse(config_name: &str) -> Option<Self> {
        let (until_ms, rest) = config_name.strip_prefix(PREFIX)?.split_once('.')?;
        let subject = match rest.split_once('.')? {
            ("name", name) => Subject::Name(name.to_owned()),
            ("process", id) => Subject::Process(id.to_owned()),
            _ => return None,
        };
        Some(Self { subject, until_ms: until_ms.parse().ok()? })
    }

    /// Tells a member why it is kept out.
    pub(crate) fn refusal(&self, reason: Reason, group: &GroupName) -> Refusal {
        let end = time_text(self.until_ms);
        let message = format!("an operator has evicted this member from group '{group}' until {end}");
        if reason == ErrorCode::Evicted.reason() {
            ErrorCode::Evicted.refusal(message)
        } else {
            Refusal::new(reason, message)
        }
    }
}

/// Whether a group's config with this name is a ban.
pub(crate) fn is_ban(config_name: &str) -> bool {
    config_name.starts_with(PREFIX)
}

/// The bans of a group that have not ended.
pub(crate) fn in_force(configs: &EntityConfigs, group: &GroupName, now_ms: i64) -> Vec<Ban> {
    let values = configs.values(&Entity::Group(group.as_str().to_owned()));
    let bans = values.into_iter().flat_map(BTreeMap::keys).filter_map(|name| Ban::parse(name));
    bans.filter(|ban| now_ms < ban.until_ms).collect()
}

/// The ban that keeps `subject` out of a group.
pub(crate) fn find(configs: &EntityConfigs, group: &GroupName, subject: &Subject, now_ms: i64) -> Option<Ban> {
    in_force(configs, group, now_ms).into_iter().find(|ban| ban.subject == *subject)
}

/// The command that replaces the bans `removed` of a group with `added`.
pub(crate) fn replace(group: &str, removed: &[Ban], added: &[Ban]) -> Command {
    let mut values: BTreeMap<_, _> = removed.iter().map(|ban| (ban.config_name(), None)).collect();
    values.extend(added.iter().map(|ban| (ban.config_name(), Some(1))));

    let entity = Entity::Group(group.to_owned());
    Command::ConfigureEntity(EntityChange { entity, number: rand::random(), values, texts: BTreeMap::new() })
}

/// The commands that delete the bans which have ended, of all groups.
pub(crate) fn remove_ended(configs: &EntityConfigs, now_ms: i64) -> Vec<Command> {
    let mut commands = Vec::new();
    for (entity, values) in configs.iter() {
        let Entity::Group(group) = entity else { continue };
        let bans = values.keys().filter_map(|name| Ban::parse(name));
        let ended: Vec<Ban> = bans.filter(|ban| ban.until_ms <= now_ms).collect();
        if !ended.is_empty() {
            commands.push(replace(group, &ended, &[]));
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_names_of_bans_stay() {
        let cases = [
            (Subject::of_member("web.1", &[1]), "busbar.ban.7.name.web.1"),
            (Subject::of_member("", &[1, 255]), "busbar.ban.7.process.01ff"),
        ];
        for (subject, stored) in cases {
            let ban = Ban { subject, until_ms: 7 };
            assert_eq!(ban.config_name(), stored);
            assert_eq!(Ban::parse(stored), Some(ban));
        }
        assert_eq!(Ban::parse("consumer.session.timeout.ms"), None);
    }
}
