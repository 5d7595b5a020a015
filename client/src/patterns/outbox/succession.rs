//! Decides which of two relays with one name goes on: the one that started last.
//!
//! Claiming a producer name fences the name's previous holder, as with Kafka's transactional id.
//!
//! A relay claims the producer name `RELAY.TOPIC` at a topic's first row, so an old relay can take a topic from its
//! successor. To record the order of their starts, each relay first claims the name `RELAY.`, under which nothing is
//! published. A fenced relay that still holds that name takes its topics back.
//!
//! The loss of `RELAY.` alone stops no relay, because two outboxes with different topics can share a name.

use busbar_proto::ProducerEpoch;
use futures::future::BoxFuture;

use super::dispatcher::BrokerRetry;
use crate::{cluster::Cluster, error::ClientError, producer::Named};

/// A relay's claim to be the newest of its name.
#[derive(Debug)]
pub(super) struct StartClaim {
    instance: Named,
    epoch: ProducerEpoch,
}

impl StartClaim {
    /// Waits for unavailable brokers. A refusal is only logged, because rows are stored once without the claim too.
    pub(super) fn acquire<'a>(cluster: &'a Cluster, relay: &'a str) -> BoxFuture<'a, Option<Self>> {
        Box::pin(async move {
            let instance = Named::new(format!("{relay}."), cluster.env.random());
            match claim(cluster, &instance, None).await {
                Ok(epoch) => Some(Self { instance, epoch }),
                Err(error) => {
                    tracing::warn!(relay, %error, "the relay can't record its start, so an older relay can fence it");
                    None
                }
            }
        })
    }

    /// Whether no other relay has started since. The check is a renewal, which never takes a name from another instance.
    pub(super) fn is_newest<'a>(&'a self, cluster: &'a Cluster) -> BoxFuture<'a, bool> {
        Box::pin(async move { claim(cluster, &self.instance, Some(self.epoch)).await.is_ok() })
    }
}

async fn claim(
    cluster: &Cluster,
    instance: &Named,
    renews: Option<ProducerEpoch>,
) -> Result<ProducerEpoch, ClientError> {
    let mut retry = BrokerRetry::new(cluster);
    loop {
        match instance.claim(cluster, renews).await {
            Ok(identity) => return Ok(identity.epoch),
            Err(error) => retry.back_off(error).await?,
        }
    }
}
