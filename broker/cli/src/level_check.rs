//! The part of `busbar check-config` that stops an upgrade after which the node would serve no clients, because the
//! cluster's feature level is too low.

use std::time::Duration;

use anyhow::ensure;
use busbar_broker::{config::Config, data_dir};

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
        "cluster.feature_level_max is {limit}, and this version serves from level {FLOOR} on. Set it to {FLOOR} on \
         every node; a cluster of 0.6.0 must reach that level before its upgrade (docs/operating/UPGRADING.md)"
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
        anyhow::Ok(client.monitoring().versions().await?.feature_level)
    };

    match ask.await {
        Ok(level) => ensure!(
            level >= FLOOR,
            "the running cluster is at feature level {level}, and this version serves from level {FLOOR} on. With \
             0.6.0, raise the level first, which needs no stop. With an older release, stop all nodes, and start them \
             with this version (docs/operating/UPGRADING.md)"
        ),
        Err(error) => diagnose(format_args!(
            "note: the cluster's feature level is not checked, and a rolling upgrade needs {FLOOR}: {error:#}"
        )),
    }
    Ok(())
}
