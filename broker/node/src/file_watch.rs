//! Watches the data directory of a running node. Open files stay usable after they have lost their names, so without
//! this a node would acknowledge records, and store checkpoints, that its next start can't find.

use std::{sync::Arc, time::Duration};

use busbar_broker::{
    cluster::LocalNode,
    data_dir::{DataDir, IdentityWatch},
};
use busbar_storage::FileWatch;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops. The log engine and the state store report what they find as the node's fatal error.
pub(super) async fn run(local: Arc<LocalNode>, dir: DataDir) {
    let mut watches = (FileWatch::new(&local.engine), IdentityWatch::new(dir));
    loop {
        let store = local.store.clone();
        let checked = local.tasks.spawn_blocking(move || {
            let (mut log, mut identity) = watches;
            // The other checks write files, which must not appear in a directory that was emptied or replaced.
            if log.check() {
                store.check_files();
                identity.check();
            }
            (log, identity)
        });
        let Ok(returned) = checked.await else { return };
        watches = returned;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
