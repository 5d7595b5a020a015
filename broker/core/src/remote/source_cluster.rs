//! Finds a cluster in a bucket, for a restore and for the tools. It only reads.

use std::time::Duration;

use busbar_machine::catalog::Catalog;
use busbar_proto::{ErrorCode, Reason, Refusal, limits::TOPIC_NAME_BYTES_MAX};

use super::{Dir, MANIFESTS, Tree, backups::Newest};
use crate::env::BucketError;

/// The most clusters that an error lists.
const LISTED_CLUSTERS_MAX: usize = 20;

/// Which cluster under a URL is meant.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterChoice<'a> {
    /// The id of the wanted cluster; `None` if the URL has only one cluster.
    pub wanted: Option<&'a str>,
    /// The id of the cluster that searches.
    pub own: Option<&'a str>,
    /// The time, for the ages in an error.
    pub now_ms: i64,
}

/// One cluster's directory.
pub struct SourceCluster {
    pub dir: Dir,
    /// The cluster's catalog, and the time of that backup.
    pub catalog: Newest<(Catalog, i64)>,
}

impl SourceCluster {
    /// `root` is a cluster's `remote.url`, or the cluster's directory in it.
    ///
    /// # Errors
    /// The bucket can't be read, or has not exactly one such cluster.
    pub async fn find(root: &Dir, choice: ClusterChoice<'_>) -> Result<Self, Refusal> {
        let names = root.list_dirs().await.map_err(|error| refusal(&error))?;
        let dir = if is_cluster(&names) { root.clone() } else { root.join(choose(root, names, choice).await?) };
        let catalog = dir.catalog().newest_backup(Catalog::decode).await.map_err(|error| refusal(&error))?;

        if let Some(id) = catalog.found.as_ref().and_then(|(catalog, _)| catalog.incarnation()) {
            let refuse = |fault: &str| Refusal::new(Reason::InvalidArgument, format!("{dir} is {fault}"));
            if Some(id) == choice.own {
                return Err(refuse(
                    "this cluster's own directory: restore into another cluster, or a deleted topic with --deleted",
                ));
            }
            if choice.wanted.is_some_and(|wanted| wanted != id) {
                return Err(refuse(&format!("the directory of cluster {id}")));
            }
        }
        Ok(Self { dir, catalog })
    }

    /// A running cluster as its own source, for its deleted topics.
    pub(crate) fn own(dir: Dir, catalog: Catalog, now_ms: i64) -> Self {
        Self { dir, catalog: Newest { found: Some((catalog, now_ms)), damage: Vec::new() } }
    }

    /// The newest readable catalog, and when it was copied.
    ///
    /// # Errors
    /// The cluster has no readable backup of its catalog.
    pub fn require_catalog(&self) -> Result<&(Catalog, i64), Refusal> {
        self.catalog.found.as_ref().ok_or_else(|| {
            let cause = self.catalog.damage.first().map_or_else(|| "it has none".to_owned(), ToString::to_string);
            let message = format!("{} has no readable backup of the catalog: {cause}", self.dir);
            Refusal::new(Reason::FailedPrecondition, message)
        })
    }

    /// Checks that the catalog has a topic.
    pub(crate) fn require_topic(&self, name: &str) -> Result<(), Refusal> {
        let topics = self.require_catalog()?.0.topics();
        topics.require_records(name).map(drop).map_err(|_| {
            let shown = &name[..name.floor_char_boundary(TOPIC_NAME_BYTES_MAX)];
            let hint = topics.closest_name(shown).map(|it| format!(": did you mean '{it}'?")).unwrap_or_default();
            Refusal::new(Reason::InvalidArgument, format!("{} has no topic '{shown}'{hint}", self.dir))
        })
    }
}

/// The newest readable tree in a Raft group's directory.
pub(crate) async fn newest_tree(dir: &Dir) -> Result<Newest<Tree>, BucketError> {
    dir.join(MANIFESTS).newest(|id| Tree::open(dir, MANIFESTS, id)).await
}

/// The error for an operator. Repeating the request at once would not help.
pub(crate) fn refusal(error: &BucketError) -> Refusal {
    Refusal::new(Reason::FailedPrecondition, error.to_string())
}

fn is_cluster(dirs: &[String]) -> bool {
    dirs.iter().any(|name| name == "catalog")
}

/// Picks the wanted cluster among the directories `names`, or the only other cluster if none is named. An error lists
/// the clusters to choose from.
async fn choose(root: &Dir, mut names: Vec<String>, choice: ClusterChoice<'_>) -> Result<String, Refusal> {
    if let Some(wanted) = names.iter().find(|name| Some(name.as_str()) == choice.wanted) {
        return Ok(wanted.clone());
    }

    names.retain(|name| Some(name.as_str()) != choice.own);
    let mut clusters = Vec::new();
    let more = names.len().saturating_sub(LISTED_CLUSTERS_MAX);
    for name in names.into_iter().take(LISTED_CLUSTERS_MAX) {
        if let Some(state) = backup_state(&root.join(&name), choice.now_ms).await? {
            clusters.push((name, state));
        }
    }

    let has_seen_all = more == 0;
    if has_seen_all
        && choice.wanted.is_none()
        && let [(only, _)] = &clusters[..]
    {
        return Ok(only.clone());
    }
    if has_seen_all && clusters.is_empty() {
        let other = if choice.own.is_some() { "another" } else { "a" };
        let message = format!("{root} has no backup of {other} cluster: name that cluster's remote.url");
        return Err(ErrorCode::NotFound.refusal(message));
    }

    let mut entries: Vec<String> = clusters.iter().map(|(id, state)| format!("{id} ({state})")).collect();
    if !has_seen_all {
        entries.push(format!("{more} more directories"));
    }
    let listed = entries.join(", ");
    if choice.wanted.is_some() {
        return Err(ErrorCode::NotFound.refusal(format!("{root} has no cluster with that id, only {listed}")));
    }
    let message = format!("{root} has several clusters; choose one with --cluster: {listed}");
    Err(Refusal::new(Reason::InvalidArgument, message))
}

/// Describes the newest backup of the catalog (a cluster's metadata) in `dir`. `None` if `dir` has no such backup.
async fn backup_state(dir: &Dir, now_ms: i64) -> Result<Option<String>, Refusal> {
    // Decoding a catalog is the costly part, and the age needs only the envelope.
    let newest = dir.catalog().newest_backup(|_| Ok(())).await.map_err(|error| refusal(&error))?;
    Ok(match newest.found {
        Some(((), written_ms)) => {
            let age = Duration::from_secs(now_ms.saturating_sub(written_ms).max(0).unsigned_abs() / 1000);
            Some(format!("catalog backed up {} ago", humantime::format_duration(age)))
        }
        None if newest.damage.is_empty() => None,
        None => Some("its catalog is damaged".to_owned()),
    })
}
