//! Which topics own which: their dead letters, journals, replays, replies and shadows.

use busbar_proto::ops;

use super::Admin;
use crate::error::ClientError;

impl Admin {
    /// The links of all topics that the caller may see, by the owned topic's name.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn topic_links(&self) -> Result<Vec<ops::TopicLink>, ClientError> {
        self.topic_links_of("").await
    }

    /// The links in which `topic` is the owner or the owned topic. There are none for an unknown topic.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn topic_links_of(&self, topic: &str) -> Result<Vec<ops::TopicLink>, ClientError> {
        let mut request = ops::ListTopicLinksRequest::default();
        request.topic = topic.to_owned();
        Ok(self.cluster.ask("list the owners of topics", &request).await?.links)
    }

    /// The links of `topic` to its owners.
    ///
    /// # Errors
    /// No broker responds.
    pub async fn topic_owners(&self, topic: &str) -> Result<Vec<ops::TopicLink>, ClientError> {
        let mut links = self.topic_links_of(topic).await?;
        links.retain(|link| link.topic == topic);
        Ok(links)
    }
}
