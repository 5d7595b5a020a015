//! A MinIO server on loopback, with one bucket. It is killed on drop.
//!
//! Its keys and its endpoint are only handed out together. Without both, a client would ask the instance metadata
//! address or a real cloud.

use std::{fs, path::PathBuf, process::Stdio, time::Duration};

use anyhow::Context;
use busbar_bucket::SystemBuckets;
use busbar_env::Buckets as _;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{node::free_address, wait::eventually};

/// The URL of the bucket.
pub const BUCKET_URL: &str = "s3://history";
/// The id of the dummy key.
pub const KEY_ID: &str = "dummy-key-id";
/// Its secret.
pub const SECRET: &str = "dummy-secret";
/// The only region that the server accepts.
pub const REGION: &str = "test-1";
const READY_LIMIT: Duration = Duration::from_secs(90);

/// The server's directory and address, and its process while it runs.
#[derive(Debug)]
pub struct Minio {
    child: Option<Child>,
    address: String,
    ca_file: Option<PathBuf>,
    dir: TempDir,
}

impl Minio {
    /// Starts a server without TLS.
    ///
    /// # Errors
    /// It is not installed, or does not become ready.
    pub async fn start() -> anyhow::Result<Self> {
        Self::start_in(tempfile::tempdir()?, None).await
    }

    /// Starts a server with a self-signed certificate.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_tls() -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let certs = dir.path().join("certs");
        fs::create_dir(&certs)?;
        fs::write(certs.join("public.crt"), issued.cert.pem())?;
        fs::write(certs.join("private.key"), issued.signing_key.serialize_pem())?;
        Self::start_in(dir, Some(certs.join("public.crt"))).await
    }

    async fn start_in(dir: TempDir, ca_file: Option<PathBuf>) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.path().join("data/history"))?;
        let mut minio = Self { child: None, address: free_address()?, ca_file, dir };
        minio.restart().await?;
        Ok(minio)
    }

    /// Starts the killed server, and waits until it serves the bucket.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        let log = self.dir.path().join("log.txt");
        let mut command = Command::new("minio");
        command.current_dir(self.dir.path()).args([
            "server",
            "data",
            "--certs-dir",
            "certs",
            "--address",
            &self.address,
        ]);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", self.dir.path());
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET), ("MINIO_SITE_REGION", REGION)]);
        // No call leaves the machine, and no other port opens. With `CI`, it reserves less memory.
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("CI", "true")]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(&log)?).kill_on_drop(true);
        self.child = Some(command.spawn().context("can't run minio: run .ci/deps")?);
        let bucket = self.buckets().open(BUCKET_URL)?;
        let ready = eventually(READY_LIMIT, "MinIO is ready", || async { Ok(bucket.list_dirs("").await?) }).await;
        ready.map(drop).with_context(|| fs::read_to_string(&log).unwrap_or_default())
    }

    /// Kills the server with SIGKILL, and waits for it to exit.
    ///
    /// # Errors
    /// It is not running.
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        Ok(self.child.take().context("MinIO is not running")?.kill().await?)
    }

    fn endpoint(&self) -> String {
        format!("{}://{}", if self.ca_file.is_some() { "https" } else { "http" }, self.address)
    }

    /// The environment variables with which a node uses this server.
    pub fn variables(&self) -> Vec<(String, String)> {
        let ca_file = self.ca_file.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        let variables = [
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("BUSBAR_REMOTE__ENDPOINT", &self.endpoint()),
            ("BUSBAR_REMOTE__REGION", REGION),
            ("BUSBAR_REMOTE__CA_FILE", &ca_file),
            ("NO_PROXY", "127.0.0.1"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Opens this server's buckets in the test's own process.
    pub fn buckets(&self) -> SystemBuckets {
        SystemBuckets {
            endpoint: Some(self.endpoint()),
            allow_http: false,
            region: Some(REGION.to_owned()),
            ca_file: self.ca_file.clone(),
            variables: self.variables(),
            source: None,
        }
    }
}
