//! Which topics a command's names and patterns select.
//!
//! Invariant: a pattern changes dead letters only with `--dead-letters`, because they are often a record's last copy.

use anyhow::Context as _;
use busbar_client::{Admin, Client, Reason};
use busbar_proto::topic_configs::MATCH_PATTERNS;
use busbar_views::ownership::Links;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::{
    confirmation::ConfirmArgs,
    output::{diagnose, list},
    selection::{Kind, Selected, Selection, Selector},
    stakes::Stakes,
};

/// How many topics' configs are read at a time.
const READS_AT_ONCE: usize = 32;

/// The topics of a command that changes them.
#[derive(clap::Args)]
#[group(skip)]
pub(super) struct TargetArgs {
    /// The topics: names, patterns such as 'orders.*', and exclusions such as '!orders.test'
    #[arg(required = true, value_name = "TOPIC", value_parser = Selector::of_topic)]
    topics: Vec<Selector>,
    /// Let patterns also match topics of dead letters, and other topics with busbar.match.patterns=false
    #[arg(long)]
    dead_letters: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl TargetArgs {
    /// The topics to change, once the user has agreed to those that a pattern has matched.
    pub(super) async fn confirmed(&self, admin: &Admin, verb: &str) -> anyhow::Result<Vec<String>> {
        let is_deletion = false;
        self.confirm.confirm(Kind::Topic, verb, self.selected(admin, is_deletion).await?)
    }

    /// The topics to delete, once the user has also agreed to those that are in use.
    pub(super) async fn confirmed_for_deletion(&self, client: &Client) -> anyhow::Result<Vec<String>> {
        let is_deletion = true;
        let selected = self.selected(&client.admin(), is_deletion).await?;
        let find = async |names: &[String]| Stakes::of_topics(client, names).await;
        self.confirm.confirm_deletion(Kind::Topic, "delete", selected, find).await
    }

    async fn selected(&self, admin: &Admin, is_deletion: bool) -> anyhow::Result<Selected> {
        let mut selected = resolve(admin, &self.topics).await?;
        if !self.dead_letters {
            selected.matched = without_dead_letters(admin, &selected.matched, is_deletion).await?;
        }
        Ok(selected)
    }
}

/// The named topics, and all that the patterns match now.
pub(super) async fn resolve(admin: &Admin, selectors: &[Selector]) -> anyhow::Result<Selected> {
    let selection = Selection::new(Kind::Topic, selectors.iter().cloned())?;
    let existing = if selection.has_patterns() { admin.list_topics().await? } else { Vec::new() };
    Ok(selection.resolve(existing.iter().map(|topic| topic.name.as_str())))
}

/// Leaves out the topics that may hold dead letters, and names them.
async fn without_dead_letters(admin: &Admin, names: &[String], is_deletion: bool) -> anyhow::Result<Vec<String>> {
    let links = Links::all(admin).await.context("can't tell which topics hold dead letters")?;
    let checks = stream::iter(names).map(|name| may_hold_dead_letters(admin, &links, name));
    let verdicts: Vec<bool> = checks.buffered(READS_AT_ONCE).try_collect().await?;

    let mut ordinary = Vec::new();
    let mut spared = Vec::new();
    for (name, is_spared) in names.iter().zip(verdicts) {
        if is_spared {
            spared.push(name);
        } else {
            ordinary.push(name.clone());
        }
    }

    // These go into the trash with their owners, where a purge spares their dead letters.
    spared.retain(|name| !is_deletion || !links.moves_with_any(name, &ordinary));
    if !spared.is_empty() {
        diagnose(format_args!(
            "note: left out, as they may hold dead letters: {}; --dead-letters includes them",
            list(&spared)
        ));
    }
    Ok(ordinary)
}

/// Also true of the journal that says which dead letters are dealt with, and of the replays that wait for a group.
async fn may_hold_dead_letters(admin: &Admin, links: &Links, name: &str) -> anyhow::Result<bool> {
    if links.serves_dead_letters(name) {
        return Ok(true);
    }

    match admin.topic_configs().describe(name).await {
        Ok(configs) => Ok(configs.iter().any(|config| config.name == MATCH_PATTERNS && config.value == "false")),
        // The change itself reports a topic that was deleted meanwhile.
        Err(error) if error.reason() == Some(Reason::UnknownTopic) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("can't tell whether {name} holds dead letters")),
    }
}
