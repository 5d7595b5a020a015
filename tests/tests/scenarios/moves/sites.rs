//! The clusters of a test. Each is one secure node with a bucket of its own, and all accept the same certificates.

use busbar_client::Client;
use busbar_tests::{
    cli::{Busbar, CommandOutput},
    process::{ProcessCluster, SMALL_LOG},
    secure::Certificates,
};
use tempfile::TempDir;

pub(super) struct Sites {
    certificates: Certificates,
    clusters: Vec<ProcessCluster>,
    /// A restored cluster reads the bucket of its source, so no bucket is removed before all clusters have stopped.
    buckets: Vec<TempDir>,
}

/// An administrator's access to one cluster.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) client: Client,
    pub(super) busbar: Busbar,
    pub(super) bucket_url: String,
    servers: String,
    certificates: Certificates,
}

impl Sites {
    pub(super) async fn new() -> anyhow::Result<Self> {
        Ok(Self { certificates: Certificates::new().await?, clusters: Vec::new(), buckets: Vec::new() })
    }

    /// Starts another, empty cluster.
    pub(super) async fn start(&mut self) -> anyhow::Result<Site> {
        let bucket = tempfile::tempdir()?;
        let bucket_url = format!("file://{}", bucket.path().display());
        self.buckets.push(bucket);

        let own = [("remote.url", bucket_url.as_str()), ("groups.shards", "1")];
        let settings = [SMALL_LOG, &own[..]].concat();
        let certificates = self.certificates.clone();
        let cluster =
            ProcessCluster::start_with_certificates(1, Some(certificates.clone()), &settings, |_| Ok(())).await?;
        let servers = cluster.servers();
        let busbar = Busbar::new(servers.clone()).with(cluster.admin());
        let client = cluster.client().await?;
        self.clusters.push(cluster);
        Ok(Site { client, busbar, bucket_url, servers, certificates })
    }

    pub(super) async fn finish(mut self) -> anyhow::Result<()> {
        while let Some(cluster) = self.clusters.pop() {
            cluster.finish().await?;
        }
        Ok(())
    }
}

impl Site {
    /// Runs a command, which must succeed.
    pub(super) async fn run(&self, line: &str) -> anyhow::Result<CommandOutput> {
        self.busbar.run(&line.split(' ').collect::<Vec<_>>()).await?.success()
    }

    pub(super) async fn run_all(&self, lines: &[String]) -> anyhow::Result<()> {
        for line in lines {
            self.run(line).await?;
        }
        Ok(())
    }

    pub(super) async fn connect_as(&self, token: &str) -> anyhow::Result<Client> {
        self.certificates.token(token).connect(&self.servers).await
    }
}
