//! Renames a topic.

use busbar_proto::ops;

use crate::{Admin, error::ClientError};

impl Admin {
    /// Renames a topic, with its dead letters, journal, replays and replies. Nothing is copied: the topic keeps its id,
    /// its records and its groups' progress. Rules and policies go by name, and the result lists those that now treat
    /// the topic differently.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
    /// for effect in client.admin().rename_topic("orders", "shop.orders").await?.effects {
    ///     println!("{}", effect.text);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The caller is no administrator, the topic does not exist, or the new name is taken or invalid. The rename needs
    /// [`Self::allow_data_loss`] if a running group would stop reading the topic.
    pub async fn rename_topic(
        &self,
        name: impl Into<String>,
        new_name: impl Into<String>,
    ) -> Result<ops::RenameTopicResponse, ClientError> {
        let request = self.rename_request(name.into(), new_name.into());
        self.cluster.change("rename the topic", &request).await
    }

    /// What [`Self::rename_topic`] would do. It changes nothing, and needs no consent.
    ///
    /// # Errors
    /// The rename would be refused even with consent.
    pub async fn plan_topic_rename(
        &self,
        name: impl Into<String>,
        new_name: impl Into<String>,
    ) -> Result<ops::RenameTopicResponse, ClientError> {
        let mut request = self.rename_request(name.into(), new_name.into());
        request.dry_run = true;
        self.cluster.change("plan the rename", &request).await
    }

    fn rename_request(&self, name: String, new_name: String) -> ops::RenameTopicRequest {
        let mut request = ops::RenameTopicRequest::default();
        request.name = name;
        request.new_name = new_name;
        request.allow_data_loss = Some(self.allows_data_loss);
        request
    }
}
