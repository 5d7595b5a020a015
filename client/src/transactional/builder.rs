//! A transactional producer's options.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::BoxFuture;

use super::{producer::TransactionalProducer, session::Session};
use crate::{
    cluster::{Cluster, connect},
    error::ClientError,
    producer::ProducerBuilder,
    runtime::env::FAR,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of a [`TransactionalProducer`]; `build` creates it.
#[derive(Clone)]
#[must_use = "a builder does nothing until build() is called"]
pub struct TransactionalProducerBuilder {
    pub(super) cluster: Arc<Cluster>,
    id: Option<String>,
    pub(super) timeout: Duration,
    pub(super) configure: Arc<dyn Fn(ProducerBuilder) -> ProducerBuilder + Send + Sync>,
}

impl TransactionalProducerBuilder {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, id: None, timeout: TIMEOUT, configure: Arc::new(std::convert::identity::<ProducerBuilder>) }
    }

    /// The transactional id, of at most 4 KiB. Only one instance at a time has it: `build` fences the previous one
    /// and aborts its open transaction.
    ///
    /// Without an id, the producer gets a temporary one, which needs no right. Its transactions are as safe, but one
    /// that a crash leaves open holds readers back until its timeout.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// The coordinator aborts a transaction this long after its first write. Default 60 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(FAR);
        self
    }

    /// Sets the options of each topic's producer, such as compression. The default linger is 5 ms, and a name is ignored.
    /// Policies do not split, shadow or duplicate the records of a transaction.
    pub fn producers(mut self, configure: impl Fn(ProducerBuilder) -> ProducerBuilder + Send + Sync + 'static) -> Self {
        self.configure = Arc::new(configure);
        self
    }

    /// Takes over the id.
    ///
    /// # Errors
    /// The id or the timeout is refused, or no broker responds.
    pub async fn build(self) -> Result<TransactionalProducer, ClientError> {
        connect::while_waiting(&self.cluster, || self.clone().start()).await
    }

    fn start(self) -> BoxFuture<'static, Result<TransactionalProducer, ClientError>> {
        Box::pin(async move {
            if self.id.as_deref() == Some("") {
                let rule = "a transactional id has 1 to 4096 bytes";
                return Err(ClientError::InvalidOption { option: "id", found: "empty".to_owned(), rule });
            }

            let session =
                Session::open(self.cluster.clone(), self.id.clone().unwrap_or_default(), self.timeout).await?;
            Ok(TransactionalProducer::new(self, session))
        })
    }
}

impl fmt::Debug for TransactionalProducerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TransactionalProducerBuilder");
        fields.field("id", &self.id).field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
