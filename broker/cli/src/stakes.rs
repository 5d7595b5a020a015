//! Finds out what a deletion would lose and what it would leave behind, for the question on a terminal.

use std::time::{Duration, UNIX_EPOCH};

use busbar_client::{Admin, Client, ClientError, GroupProgress, Reason};
use busbar_proto::{ops::ListClientsRequest, v1::DescribeGroupResponse};
use busbar_views::{
    diagnostics::ConnectedClients,
    groups::DeletedGroup,
    ownership::{Links, Owned},
    trim::Trimmed,
    usage::UsageReports,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::output::count;

/// A topic that was written to this recently is in use.
const RECENT: Duration = Duration::from_secs(3600);
/// How many groups are described at a time.
const READS_AT_ONCE: usize = 32;

/// What the user should know before a command that destroys something.
#[derive(Debug, Default)]
pub(crate) struct Stakes {
    pub(crate) facts: Vec<String>,
    /// Whether a fact shows that the target is in use.
    pub(crate) is_in_use: bool,
}

impl Stakes {
    pub(crate) fn note(&mut self, fact: impl Into<String>) {
        self.facts.push(fact.into());
    }

    /// Adds a fact that calls for a question.
    pub(crate) fn note_use(&mut self, fact: impl Into<String>) {
        self.note(fact);
        self.is_in_use = true;
    }

    /// The stakes of deleting topics.
    pub(crate) async fn of_topics(client: &Client, names: &[String]) -> Result<Self, ClientError> {
        let admin = client.admin();
        let topics = admin.list_topics().await?;
        let links = Links::all(&admin).await?;
        let reports = UsageReports::gather(client, None).await?;
        let mut stakes = Self::default();
        let readers = stakes.readers_of(&admin, names).await?;

        // The deletion itself reports an unknown name.
        for topic in topics.iter().filter(|topic| names.contains(&topic.name)) {
            let name = &topic.name;
            let Some(usage) = reports.attach_to(topic.clone()).usage else { continue };
            stakes.note_records(&links, name, usage.records);
            if !usage.complete {
                stakes.note_use(format!("{name} may have more records, because not all its replicas have reported"));
            }
            if usage.last_write_ms.is_some_and(is_recent) {
                stakes.note_use(format!("{name} was written to in the last hour"));
            }

            for group in readers.iter().filter(|group| group.members.iter().any(|it| it.topics.contains(name))) {
                stakes.note_use(format!("group {} is reading {name}", group.group));
            }
            stakes.note_unfinished(&readers, name);

            for Owned { topic, moves_with_owner, .. } in links.owned_by(name) {
                if !names.contains(&topic) {
                    let fate = if moves_with_owner { "goes with it" } else { "stays" };
                    stakes.note(format!("the topic {topic} {fate}"));
                }
            }
        }
        Ok(stakes)
    }

    /// The stakes of a planned trim.
    pub(crate) fn of_trim(plan: &Trimmed, links: &Links) -> Self {
        let mut stakes = Self::default();
        if plan.records == 0 {
            return stakes;
        }

        stakes.note_records(links, &plan.topic, plan.records);
        for effect in plan.effects_on_groups() {
            stakes.note_use(effect);
        }
        if let Some(effect) = plan.effect_on_keys() {
            stakes.note_use(effect);
        }
        stakes.note("copies of these records stay, such as dead letters");
        stakes
    }

    /// The stakes of deleting groups.
    pub(crate) async fn of_groups(admin: &Admin, names: &[String]) -> Result<Self, ClientError> {
        let mut stakes = Self::default();
        for group in describe_all(admin, names).await? {
            let name = &group.group;
            let plan = DeletedGroup::plan(name, &group.partitions);
            stakes.note(format!("group {name} loses its offsets; its topics and dead letters stay"));
            if let Some(records) = plan.unfinished {
                stakes.note_use(format!("group {name} has {}", count(records, "unfinished record")));
            }
            if let Some(replays) = plan.deleted_replays {
                stakes.note_use(format!("group {name} loses {}", count(replays, "waiting replay")));
            }
        }
        Ok(stakes)
    }

    /// The stakes of taking credentials or rights from the principals that `is_affected` selects. `loss` names them.
    pub(crate) async fn of_principals(
        client: &Client,
        loss: &str,
        is_affected: impl Fn(&str) -> bool,
    ) -> Result<Self, ClientError> {
        let found = client.monitoring().diagnostics().clients(ListClientsRequest::default()).await?;
        let listed = ConnectedClients::new(&found);
        let affected = listed.clients.iter().filter(|it| is_affected(&it.principal)).count();

        let mut stakes = Self::default();
        stakes.note(loss);
        if affected > 0 {
            stakes
                .note_use(format!("this concerns {}; see `busbar clients`", count(affected as u64, "running client")));
        } else if !listed.unreachable_nodes.is_empty() || !listed.incomplete_nodes.is_empty() {
            stakes.note_use("this may concern running clients, because a node has not listed all of them");
        }
        Ok(stakes)
    }

    fn note_records(&mut self, links: &Links, topic: &str, records: u64) {
        self.note(format!("{topic} loses {}", count(records, "record")));
        if records > 0 && links.serves_dead_letters(topic) {
            self.note_use(format!("{topic} holds dead letters or their replays, which may be a record's last copy"));
        }
    }

    fn note_unfinished(&mut self, readers: &[DescribeGroupResponse], topic: &str) {
        for group in readers {
            let of_topic = group.partitions.iter().filter(|state| state.topic == topic);
            let records = of_topic.filter_map(|state| GroupProgress::of(state).unfinished).fold(0, u64::saturating_add);
            if records > 0 {
                self.note_use(format!(
                    "group {} has not finished {} of {topic}",
                    group.group,
                    count(records, "record")
                ));
            }
        }
    }

    /// The groups that read one of the topics. Notes if the list is incomplete.
    async fn readers_of(
        &mut self,
        admin: &Admin,
        topics: &[String],
    ) -> Result<Vec<DescribeGroupResponse>, ClientError> {
        let listed = admin.list_groups().await?;
        if !listed.unanswered_shards.is_empty() {
            self.note_use("other groups may be affected, because a coordinator does not respond");
        }

        let readers = listed.groups.into_iter().filter(|group| group.topics.iter().any(|it| topics.contains(it)));
        describe_all(admin, &Vec::from_iter(readers.map(|group| group.group))).await
    }
}

/// Describes those of the groups that exist.
async fn describe_all(admin: &Admin, names: &[String]) -> Result<Vec<DescribeGroupResponse>, ClientError> {
    let lookups = Vec::from_iter(names.iter().map(|name| describe(admin, name)));
    let found: Vec<_> = stream::iter(lookups).buffered(READS_AT_ONCE).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

async fn describe(admin: &Admin, name: &str) -> Result<Option<DescribeGroupResponse>, ClientError> {
    match admin.describe_group(name).await {
        Err(error) if error.reason() == Some(Reason::UnknownGroup) => Ok(None),
        described => described.map(Some),
    }
}

fn is_recent(time_ms: i64) -> bool {
    UNIX_EPOCH.elapsed().unwrap_or_default() < Duration::from_millis(time_ms.unsigned_abs()) + RECENT
}
