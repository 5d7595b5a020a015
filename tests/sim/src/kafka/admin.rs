//! Requests to the controller.

use busbar_kafka::messages::{
    create_topics::{CreatableTopic, CreateTopicsRequest},
    delete_topics::DeleteTopicsRequest,
};

use super::{KafkaClient, REQUEST_TIMEOUT_MS, Route, only};

impl KafkaClient {
    /// Creates a topic with one partition.
    pub async fn create_topic(&mut self, name: &str, replication_factor: i16) -> anyhow::Result<()> {
        let topic =
            CreatableTopic { name: name.to_owned(), num_partitions: 1, replication_factor, ..Default::default() };
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: REQUEST_TIMEOUT_MS, validate_only: false };
        let response = self.call(Route::Controller, 7, request).await?;
        self.check(only(response.topics)?.error_code)
    }

    /// Deletes a topic.
    pub async fn delete_topic(&mut self, name: &str) -> anyhow::Result<()> {
        let topic_names = vec![name.to_owned()];
        let request = DeleteTopicsRequest { topic_names, timeout_ms: REQUEST_TIMEOUT_MS, ..Default::default() };
        let response = self.call(Route::Controller, 5, request).await?;
        self.check(only(response.responses)?.error_code)
    }
}
