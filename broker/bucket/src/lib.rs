//! The real buckets: S3, Google Cloud Storage and Azure through `object_store`, and a directory.
//!
//! | module | owns |
//! |---|---|
//! | `connect` | a provider's client, from the settings and the environment variables |
//! | `credentials` | which kind of credentials the variables select |
//! | `service` | the requests to an object store |
//! | `explain` | the messages for failed requests, without secrets |
//! | `directory`, `listing` | a directory as a bucket |

mod connect;
mod credentials;
mod directory;
mod explain;
mod listing;
mod service;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, sync::Arc};

use busbar_env::{Bucket, BucketError, BucketUrl, Buckets};

pub use directory::{create_directory, mark_directory};

/// How to reach object stores. This type has no `Debug`, because `variables` holds secrets.
#[derive(Clone, Default)]
pub struct SystemBuckets {
    /// The service's URL, in place of the provider's default. The caller has checked that the URL has no credentials,
    /// and uses `http` only on loopback or with `allow_http`.
    pub endpoint: Option<String>,
    /// Whether requests may cross a network without TLS.
    pub allow_http: bool,
    /// The region, for S3.
    pub region: Option<String>,
    /// The CAs to trust in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// The environment variables. Only the providers' variables configure a client, and the fields above take
    /// precedence.
    pub variables: Vec<(String, String)>,
    /// How to reach the directories of other clusters. `None` uses the same settings as for this cluster.
    pub source: Option<Box<Self>>,
}

impl Buckets for SystemBuckets {
    fn open(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        match BucketUrl::parse(url).map_err(|rule| BucketError::Unavailable(format!("the URL {rule}")))? {
            BucketUrl::Directory(root) => Ok(Arc::new(directory::Directory::new(root.into()))),
            BucketUrl::Service { provider, bucket, prefix } => {
                let identity = credentials::identity(provider, &self.variables).map_err(BucketError::Unavailable)?;
                let client = connect::connect(self, provider, bucket).map_err(BucketError::Unavailable)?;
                let secrets = explain::secrets(&self.variables);
                let endpoint = self.endpoint.clone();
                let target = explain::Target { provider, bucket: bucket.to_owned(), endpoint, identity, secrets };
                Ok(Arc::new(service::Service { client, target: Arc::new(target), prefix: prefix.to_owned() }))
            }
        }
    }

    fn open_source(&self, url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        self.source.as_deref().unwrap_or(self).open(url)
    }
}

fn check_length(length: u64, bytes_max: u64) -> Result<(), BucketError> {
    if length <= bytes_max {
        Ok(())
    } else {
        Err(BucketError::Damaged(format!("it has {length} bytes, and the maximum is {bytes_max}")))
    }
}

fn ends_before(end: u64) -> BucketError {
    BucketError::Damaged(format!("it ends before byte {end}"))
}

fn missing() -> BucketError {
    BucketError::Missing("no such object".to_owned())
}

/// An invalid path counts as damage and not as a bug, because paths also come from manifests, which are outside input.
fn invalid_path(path: &str) -> BucketError {
    BucketError::Damaged(format!("{path:?} is not a valid path"))
}
