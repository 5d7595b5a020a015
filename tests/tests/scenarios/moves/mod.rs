//! A move is invisible. Each move gets a [`Shop`] of its own, beside a twin that stays where it is. The same probes then
//! run on all shops, and those that differ from the twin's must be exactly the ones that the manual lists for the move.
//!
//! To add a move, add a variant of [`Move`] and a row to the manual's table.

mod probes;
mod shop;
mod sites;

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use busbar_tests::manual;
use futures::future::try_join_all;

use self::{
    probes::Findings,
    shop::{Shop, TOPICS},
    sites::Sites,
};

const PAGE: &str = "docs/operating/TOPICS.md";
const HEADING: &str = "### What a move changes";

#[derive(Clone, Copy, Debug)]
enum Move {
    Rename,
    Undelete,
    UndeleteAs,
    Restore,
    Copy,
}

impl Move {
    const ALL: [Self; 5] = [Self::Rename, Self::Undelete, Self::UndeleteAs, Self::Restore, Self::Copy];

    /// The first cell of its row in the manual.
    fn row(self) -> &'static str {
        match self {
            Self::Rename => "`topic rename`",
            Self::Undelete => "`restore --deleted`",
            Self::UndeleteAs => "`restore --deleted --as`",
            Self::Restore => "`restore`",
            Self::Copy => "`topic copy --group`",
        }
    }

    /// The probes that the manual says differ after the move.
    fn differences(self) -> anyhow::Result<BTreeSet<String>> {
        let page = manual::read(PAGE);
        let (_, section) = page.split_once(HEADING).with_context(|| format!("{PAGE} lacks {HEADING}"))?;
        let start = format!("| {} | ", self.row());
        let cell = section.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix(" |"));
        let cell = cell.with_context(|| format!("{PAGE} has no row for {}", self.row()))?;
        Ok(cell.split(", ").filter(|name| *name != "nothing").map(str::to_owned).collect())
    }

    /// Moves shops that are all in one cluster.
    async fn apply(self, sites: &mut Sites, shops: &mut [Shop]) -> anyhow::Result<()> {
        match self {
            Self::Rename => to_new_names(shops, |old, new, _| vec![format!("topic rename {old} {new}")]).await,
            Self::Undelete => {
                let undelete =
                    |old: &str| vec![format!("topic delete {old}"), format!("restore --deleted --topic {old}")];
                for_each_topic(shops, |old, _, _| undelete(old)).await
            }
            Self::UndeleteAs => {
                let undelete = |old: &str, new: &str| format!("restore --deleted --topic {old} --as {new}");
                to_new_names(shops, |old, new, _| vec![format!("topic delete {old}"), undelete(old, new)]).await
            }
            Self::Restore => {
                let source = shops[0].site.clone();
                let target = sites.start().await?;
                source.run("cluster upload").await?;
                target.run(&format!("restore {}", source.bucket_url)).await?;
                shops.iter_mut().for_each(|shop| shop.site = target.clone());
                Ok(())
            }
            Self::Copy => {
                let copy = |old: &str, new: &str, group: Option<String>| {
                    let group = group.map(|name| format!(" --group {name}")).unwrap_or_default();
                    vec![format!("topic copy {old} {new}{group} --allow-data-loss"), format!("topic delete {old}")]
                };
                to_new_names(shops, copy).await
            }
        }
    }
}

/// Runs the commands that `commands` returns for a topic's name, its next name, and the group that reads it.
async fn for_each_topic(
    shops: &[Shop],
    commands: impl Fn(&str, &str, Option<String>) -> Vec<String>,
) -> anyhow::Result<()> {
    for shop in shops {
        let lists = TOPICS.map(|topic| commands(&shop.topic(topic), &shop.next_name(topic), shop.reader_of(topic)));
        try_join_all(lists.iter().map(|lines| shop.site.run_all(lines))).await?;
    }
    Ok(())
}

/// Like [`for_each_topic`], and then configures the shops with the next names.
async fn to_new_names(
    shops: &mut [Shop],
    commands: impl Fn(&str, &str, Option<String>) -> Vec<String>,
) -> anyhow::Result<()> {
    for_each_topic(shops, commands).await?;
    shops.iter_mut().for_each(Shop::use_next_names);
    Ok(())
}

/// Checks each move, on shops that have all been through `earlier`. The differences of two moves add up.
async fn check_moves(earlier: Option<Move>) -> anyhow::Result<()> {
    let mut sites = Sites::new().await?;
    let site = sites.start().await?;
    let mut shops = try_join_all((0..=Move::ALL.len()).map(|number| Shop::open(&site, number))).await?;
    let twin = shops.remove(0);

    if let Some(earlier) = earlier {
        earlier.apply(&mut sites, &mut shops).await.with_context(|| format!("first {earlier:?}"))?;
    }
    for (step, shop) in Move::ALL.into_iter().zip(&mut shops) {
        step.apply(&mut sites, std::slice::from_mut(shop)).await.with_context(|| format!("{step:?}"))?;
    }

    let (unmoved, moved) = tokio::try_join!(probes::run(&twin), try_join_all(shops.iter().map(probes::run)))?;
    probes::check_unmoved(&unmoved)?;
    let mut faults = Vec::new();
    for (step, found) in Move::ALL.into_iter().zip(moved) {
        let mut listed = step.differences()?;
        listed.extend(earlier.map(Move::differences).transpose()?.unwrap_or_default());
        faults.extend(compare(&unmoved, &found, &listed).into_iter().map(|fault| format!("{step:?}: {fault}")));
    }
    ensure!(faults.is_empty(), "the moves differ from {PAGE}:\n{}", faults.join("\n"));
    sites.finish().await
}

/// Describes each difference that is not listed, and each listed one that is not found.
fn compare(unmoved: &Findings, moved: &Findings, listed: &BTreeSet<String>) -> Vec<String> {
    let unknown = listed.iter().filter(|name| !unmoved.contains_key(name.as_str()));
    let mut faults: Vec<String> = unknown.map(|name| format!("no probe is named {name:?}")).collect();
    for (name, before) in unmoved {
        let after = &moved[name];
        if before == after && listed.contains(*name) {
            faults.push(format!("{name} are listed, but unchanged: {before}"));
        } else if before != after && !listed.contains(*name) {
            faults.push(format!("{name} have changed\n  from {before}\n  to   {after}"));
        }
    }
    faults
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_changes_only_what_the_manual_lists() -> anyhow::Result<()> {
    for exact in [Move::Rename, Move::Undelete, Move::UndeleteAs] {
        assert_eq!(exact.differences()?, BTreeSet::new(), "{exact:?} copies nothing, so it must be exact");
    }
    check_moves(None).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn two_moves_change_only_what_each_of_them_does() -> anyhow::Result<()> {
    for earlier in Move::ALL {
        check_moves(Some(earlier)).await.with_context(|| format!("after {earlier:?}"))?;
    }
    Ok(())
}
