//! The part of `busbar check-config` that stops an upgrade after which the node would serve no clients, because the
//! cluster's feature level is too low.

use std::time::Duration;

use anyhow::ensure;
use busbar_broker::{config::Config, data_dir, telemetry::VERSION};
use busbar_proto::ops::GetVersionsResponse;

use crate::{
    connection,
    output::diagnose,
    server::{ServerArgs, Target},
};

const FLOOR: u32 = busbar_broker::cluster::floor::LEVEL as u32;
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the configuration holds the cluster below the floor.
pub(crate) fn check_limit(config: &Config) -> anyhow::Result<()> {
    let limit = u32::from(config.cluster.level_limit());
    ensure!(
        limit >= FLOOR,
        "cluster.feature_level_max is {limit}, and this version serves from level {FLOOR} on. Raise or remove it on \
         every node; a cluster of 0.7.0 must reach that level before its upgrade (docs/operating/UPGRADING.md)"
    );
    Ok(())
}

/// Fails if the cluster that `server` names, or else the node of this configuration, runs below the floor.
pub(crate) async fn check_running_node(config: &Config, server: &ServerArgs) -> anyhow::Result<()> {
    // Without an identity there is no node to upgrade, and whatever listens at its address is another one.
    if !server.names_cluster() && !config.node.data_dir.join(data_dir::IDENTITY).exists() {
        return Ok(());
    }

    let address = config.listen.advertise.as_ref().unwrap_or(&config.listen.address);
    let Target { servers, credentials, .. } = server.clone().or_server(address.to_string()).target()?;
    let ask = async {
        let client = connection::probe(&servers, &credentials, ASK_TIMEOUT).await?;
        anyhow::Ok(client.monitoring().versions().await?)
    };
    match ask.await {
        Ok(versions) => check_cluster(config, &versions),
        Err(error) => {
            let effect =
                if config.cluster.keep_feature_level { ", where cluster.keep_feature_level would hold it" } else { "" };
            diagnose(format_args!("note: can't check that the feature level is not below {FLOOR}{effect}: {error:#}"));
            Ok(())
        }
    }
}

fn check_cluster(config: &Config, versions: &GetVersionsResponse) -> anyhow::Result<()> {
    let level = versions.feature_level;
    if level >= FLOOR {
        return Ok(());
    }

    // After a full stop and start, a restart is the way to the floor.
    let is_upgraded = versions.nodes.iter().all(|node| node.version.is_empty() || node.version == VERSION);
    ensure!(
        versions.is_below_floor && is_upgraded,
        "the running cluster is at feature level {level}, and this version serves from level {FLOOR} on. With 0.7.0, \
         raise the level first, which needs no stop. With an older release, stop all nodes, and start them with this \
         version (docs/operating/UPGRADING.md)"
    );
    ensure!(
        !config.cluster.keep_feature_level,
        "the running cluster is at feature level {level}, and this version serves from level {FLOOR} on. Turn off \
         cluster.keep_feature_level"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use busbar_proto::ops::NodeVersion;

    use super::*;

    #[test]
    fn only_a_restart_that_leads_to_the_floor_passes_below_it() {
        for (level, releases, keeps_level, passes) in [
            (14, ["0.7.0", "0.7.0"], true, true),
            (13, ["0.7.0", "0.7.0"], false, false),
            (13, [VERSION, "0.7.0"], false, false),
            (13, [VERSION, VERSION], true, false),
            (13, [VERSION, ""], false, true),
        ] {
            let mut config = Config::default();
            config.cluster.keep_feature_level = keeps_level;
            let mut versions = GetVersionsResponse::default();
            versions.feature_level = level;
            versions.is_below_floor = level < FLOOR && releases[0] == VERSION;
            for release in releases {
                let mut node = NodeVersion::default();
                node.version = release.to_owned();
                versions.nodes.push(node);
            }
            assert_eq!(check_cluster(&config, &versions).is_ok(), passes, "{level} {releases:?} {keeps_level}");
        }
    }
}
