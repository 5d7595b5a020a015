//! The real buckets, for a node and for the commands that read a bucket themselves.

use std::{path::Path, sync::Arc};

use busbar_broker::config::{Config, Remote};
use busbar_bucket::SystemBuckets;
use busbar_env::{BucketUrl, Buckets};

/// Opens buckets with these settings, and the credentials of this process.
pub(crate) fn buckets(remote: &Remote) -> Arc<dyn Buckets> {
    let variables =
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    Arc::new(SystemBuckets {
        endpoint: remote.endpoint.clone(),
        allow_http: remote.allow_http,
        region: remote.region.clone(),
        ca_file: remote.ca_file.clone(),
        variables: variables.collect(),
    })
}

/// Lets a node that founds a cluster take an empty directory as its bucket. To any other node, an empty directory means
/// that the share is not mounted.
pub(crate) fn mark_directory_of_new_cluster(config: &Config) {
    let is_founder = config.cluster.contacts().next().is_none() && !config.node.data_dir.join("node.json").exists();
    if is_founder && let Some(Ok(BucketUrl::Directory(root))) = config.remote.url.as_deref().map(BucketUrl::parse) {
        // A node starts without its bucket, and its requests name the cause.
        let _ = busbar_bucket::mark_directory(Path::new(root));
    }
}
