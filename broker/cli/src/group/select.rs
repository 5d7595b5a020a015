//! Which groups a command's names, patterns and filters select. `*` is legal in a group's name, so a pattern has a flag.

use std::time::Duration;

use anyhow::ensure;
use busbar_client::{Admin, Client, internal};
use busbar_proto::{GroupName, NamePattern, TopicName};
use busbar_views::groups::GroupSummary;

use crate::{
    output::{UsageError, list},
    selection::{Kind, Selected, Selection, Selector},
    units,
};

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct SelectArgs {
    /// The groups, by their exact names
    #[arg(value_name = "GROUP", value_parser = GroupName::from_free_text)]
    groups: Vec<GroupName>,
    /// The groups that match a pattern such as 'test-*', without those of an exclusion such as '!test-keep'; may be
    /// repeated
    #[arg(long = "match", value_name = "PATTERN", value_parser = Selector::of_pattern)]
    patterns: Vec<Selector>,
}

impl SelectArgs {
    /// The rule of a command that needs a name or a pattern.
    pub(super) fn required() -> clap::ArgGroup {
        clap::ArgGroup::new("selection").required(true).multiple(true).args(["groups", "patterns"])
    }

    pub(super) fn selection(&self) -> Result<Selection, UsageError> {
        let names = self.groups.iter().map(|name| Selector::Name(name.to_string()));
        Selection::new(Kind::Group, names.chain(self.patterns.iter().cloned()))
    }

    /// The named groups, and all that the patterns match now.
    pub(super) async fn resolve(&self, admin: &Admin) -> anyhow::Result<Selected> {
        let selection = self.selection()?;
        let listed = if selection.has_patterns() { admin.list_groups().await? } else { Default::default() };
        let unanswered = &listed.unanswered_shards;
        ensure!(unanswered.is_empty(), "can't tell which groups match: shards {} did not respond", list(unanswered));
        Ok(selection.resolve(listed.groups.iter().map(|group| group.group.as_str())))
    }
}

/// The groups that `group list --idle` shows.
pub(super) struct IdleGroups {
    pub(super) names: Vec<String>,
    /// The number of groups that are left out because their idle time is not known.
    pub(super) unknown: usize,
}

impl IdleGroups {
    /// Finds those that are in `selection` and read `topic`.
    pub(super) async fn find(
        client: &Client,
        selection: &Selection,
        topic: Option<&TopicName>,
        idle: Duration,
    ) -> anyhow::Result<Self> {
        let mut listed = client.admin().list_groups().await?;
        let unanswered = &listed.unanswered_shards;
        ensure!(unanswered.is_empty(), "can't tell which groups are idle: shards {} did not respond", list(unanswered));
        selection.narrow(&mut listed.groups, |group| group.group.as_str());

        let mut groups = GroupSummary::list(listed.groups, internal::list_group_types(client).await?);
        groups.retain(|group| topic.is_none_or(|topic| group.topics.iter().any(|read| read == topic.as_str())));
        let unknown = FilterArgs { topic: Vec::new(), state: None, idle: Some(idle) }.narrow(&mut groups);

        let mut names: Vec<String> = groups.into_iter().map(|group| group.group).collect();
        names.sort();
        Ok(Self { names, unknown })
    }
}

/// The filters of `group list`. A group must pass all.
#[derive(clap::Args)]
#[group(skip)]
pub(super) struct FilterArgs {
    /// Only the groups that read this topic, or one that matches a pattern such as 'orders.*'; may be repeated
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<NamePattern>,
    /// Only the groups that have members (active), have none (empty), are paused, or have due records left (lagging)
    #[arg(long, value_enum)]
    state: Option<State>,
    /// Only the groups that have had no member for this long, such as 3d
    ///
    /// A commit also counts as use. A queue's pulls that find no record count only once an hour.
    #[arg(long, value_name = "TIME", value_parser = units::duration)]
    idle: Option<Duration>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum State {
    Active,
    Empty,
    Paused,
    Lagging,
}

impl FilterArgs {
    /// Keeps the groups that pass. Returns the number of those for which that is not known.
    pub(super) fn narrow(&self, groups: &mut Vec<GroupSummary>) -> usize {
        let unknown = groups.iter().filter(|group| self.passes(group).is_none()).count();
        groups.retain(|group| self.passes(group) == Some(true));
        unknown
    }

    /// `None` if the answer depends on a figure that the group's coordinator has not reported.
    fn passes(&self, group: &GroupSummary) -> Option<bool> {
        let is_read = |pattern: &NamePattern| group.topics.iter().any(|topic| pattern.matches(topic));
        let has_topic = self.topic.is_empty() || self.topic.iter().any(is_read);
        let has_state = match self.state {
            None => Some(true),
            Some(State::Active) => Some(group.members > 0),
            Some(State::Empty) => Some(group.members == 0),
            Some(State::Paused) => group.paused,
            Some(State::Lagging) => group.lag.map(|lag| lag > 0),
        };
        let is_idle = match self.idle {
            None => Some(true),
            Some(_) if group.members > 0 => Some(false),
            Some(time) => group.idle_seconds.map(|seconds| seconds >= time.as_secs_f64()),
        };

        if !has_topic || has_state == Some(false) || is_idle == Some(false) {
            return Some(false);
        }
        has_state.and(is_idle)
    }
}
