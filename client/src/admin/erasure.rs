//! Erases given records from a topic, and reads the receipts. Any node serves these calls.
//!
//! Invariant: no error or `Debug` output has a key.

use std::{collections::BTreeSet, fmt, ops::Range, time::Duration};

use busbar_proto::{
    Reason, Refusal, TopicId,
    limits::{ERASE_KEY_BYTES_MAX, ERASE_KEYS_MAX, ERASE_RANGES_MAX},
    ops,
};
use bytes::Bytes;
use futures::future::BoxFuture;

use super::parse_topic_id;
use crate::{
    Admin,
    cluster::{Call, Repeat},
    error::ClientError,
};

/// The leaders may have to search whole topics for copies before the node responds.
const ERASE_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a request with an unknown outcome is sent.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The records that [`Admin::erase`] removes.
#[derive(Clone)]
#[must_use = "nothing is erased until this is passed to `Admin::erase`"]
pub struct Erase {
    keys: BTreeSet<Bytes>,
    ranges: Vec<(u32, Range<u64>)>,
    is_dry_run: bool,
}

impl Erase {
    /// All stored records of these keys, in every partition. Each replica reads the topic twice, however many keys a
    /// request has. A request takes up to 10,000 keys of 1 MiB in all.
    pub fn keys(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let keys = keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect();
        Self { keys, ranges: Vec::new(), is_dry_run: false }
    }

    /// The records at these offsets of one partition.
    pub fn offsets(partition: u32, offsets: Range<u64>) -> Self {
        Self::ranges([(partition, offsets)])
    }

    /// The records in up to 4,096 ranges of offsets, each with its partition.
    pub fn ranges(ranges: impl IntoIterator<Item = (u32, Range<u64>)>) -> Self {
        Self { keys: BTreeSet::new(), ranges: ranges.into_iter().collect(), is_dry_run: false }
    }

    /// Only reports the topics that the erasure would change.
    pub fn dry_run(self) -> Self {
        Self { is_dry_run: true, ..self }
    }

    /// A node drops a message that is far beyond these limits without naming them.
    fn check_limits(&self) -> Result<(), ClientError> {
        let key_bytes: usize = self.keys.iter().map(Bytes::len).sum();
        let counts = [
            ("keys", self.keys.len(), ERASE_KEYS_MAX),
            ("bytes of keys", key_bytes, ERASE_KEY_BYTES_MAX),
            ("ranges", self.ranges.len(), ERASE_RANGES_MAX),
        ];
        let Some((what, found, limit)) = counts.into_iter().find(|(_, found, limit)| found > limit) else {
            return Ok(());
        };
        let message = format!("an erasure takes at most {limit} {what}, and this one has {found}: split it");
        Err(Refusal::new(Reason::InvalidArgument, message).into())
    }

    fn into_request(self, topic: TopicId, request_id: Bytes) -> ops::EraseRequest {
        let mut request = ops::EraseRequest::default();
        request.topic_id = Bytes::copy_from_slice(topic.as_bytes());
        request.keys = self.keys.into_iter().collect();
        request.dry_run = self.is_dry_run;
        request.request_id = request_id;
        for (partition, offsets) in self.ranges {
            let mut range = ops::ErasedRange::default();
            range.partition = partition;
            range.start = offsets.start;
            range.end = offsets.end;
            request.ranges.push(range);
        }
        request
    }
}

impl fmt::Debug for Erase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Erase")
            .field("keys", &self.keys.len())
            .field("ranges", &self.ranges)
            .field("is_dry_run", &self.is_dry_run)
            .finish()
    }
}

impl Admin {
    /// Permanently erases records from a topic, and their copies from the topics that it owns. `topic` is read as by
    /// [`Self::find_topic_id`]. Returns once the records are hidden, which is before their bytes have left the disks.
    ///
    /// ```no_run
    /// # async fn example(client: busbar_client::Client) -> Result<(), busbar_client::ClientError> {
    /// let admin = client.admin();
    /// let id = admin.erase("orders", busbar_client::Erase::keys(["alice"])).await?.id;
    /// let mut receipt = admin.erasure(id).await?;
    /// while receipt.closed_ms.is_none() && !receipt.needs_operator {
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///     receipt = admin.erasure(id).await?;
    /// }
    /// assert!(receipt.is_complete, "{:?}", receipt.notes);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The caller lacks the admin right, an offset is not written yet, a partition has no leader, or a limit is
    /// reached. After an error with side effects, the erasure may have begun. Repeating it is harmless.
    pub async fn erase(&self, topic: &str, records: Erase) -> Result<ops::EraseResponse, ClientError> {
        self.erase_by_id(self.find_topic_id(topic).await?, records).await
    }

    /// As [`Self::erase`]. After a dry run, this can't reach another topic that has taken the name since.
    ///
    /// # Errors
    /// As [`Self::erase`].
    pub async fn erase_by_id(&self, topic: TopicId, records: Erase) -> Result<ops::EraseResponse, ClientError> {
        self.send_erasure(topic, records).await
    }

    fn send_erasure(&self, topic: TopicId, records: Erase) -> BoxFuture<'_, Result<ops::EraseResponse, ClientError>> {
        Box::pin(async move {
            records.check_limits()?;
            let env = &self.cluster.env;
            let request_id = [env.random().to_be_bytes(), env.random().to_be_bytes()].concat();
            let request = records.into_request(topic, request_id.into());

            // A repeatable call would go to further nodes while the first one searches.
            let call = Call { what: "erase the records", repeat: Repeat::Unsent, timeout: ERASE_TIMEOUT };
            let mut doubt = None;
            let mut attempts = 0;
            loop {
                let error = match self.cluster.send(call, &request).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                attempts += 1;
                if error.has_no_side_effects() {
                    // An earlier attempt may have begun the erasure, which this error would deny.
                    return Err(doubt.unwrap_or(error));
                }
                if attempts == ATTEMPTS_MAX {
                    return Err(error);
                }

                // With the same request id, the next attempt continues the same erasure.
                doubt = Some(error);
                crate::time::sleep(RETRY_DELAY).await;
            }
        })
    }

    /// The receipt of an erasure, as far as it has come. Only `is_complete` says that no copy remains in the cluster.
    ///
    /// # Errors
    /// The cluster has no such erasure, or the caller lacks the admin right.
    pub async fn erasure(&self, id: u64) -> Result<ops::ErasureReceipt, ClientError> {
        let mut request = ops::GetErasureRequest::default();
        request.id = id;
        self.cluster.ask("get the erasure's receipt", &request).await
    }

    /// The erasures of one topic, or of all. The newest comes first, and scans and notes are left out.
    ///
    /// # Errors
    /// As [`Self::find_topic_id`].
    pub async fn erasures(&self, topic: Option<&str>) -> Result<Vec<ops::ErasureReceipt>, ClientError> {
        let mut request = ops::ListErasuresRequest::default();
        if let Some(topic) = topic {
            request.topic_id = Bytes::copy_from_slice(self.find_topic_id(topic).await?.as_bytes());
        }
        Ok(self.cluster.ask("list the erasures", &request).await?.erasures)
    }

    /// The id of the topic with this name, or else of the deleted one that the caller can undelete. Where deleted topics
    /// share a name, `topic` can be the id as text.
    ///
    /// # Errors
    /// No topic has the name, or only several deleted ones have it.
    pub async fn find_topic_id(&self, topic: &str) -> Result<TopicId, ClientError> {
        self.look_up_topic_id(topic).await
    }

    fn look_up_topic_id<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<TopicId, ClientError>> {
        Box::pin(async move {
            let refusal = match self.describe_topic(topic).await {
                Ok(described) => return parse_topic_id(&described.id),
                Err(ClientError::Refused(refusal)) => refusal,
                Err(error) => return Err(error),
            };
            // Rights go by name, so a user is denied a name that is an id.
            if let Ok(id) = topic.parse::<TopicId>()
                && (refusal.reason == Reason::UnknownTopic || refusal.denies_access())
            {
                return Ok(id);
            }
            if refusal.reason != Reason::UnknownTopic {
                return Err(refusal.into());
            }

            let deleted = self.restores().list_deleted().await?;
            id_of_deleted(topic, &deleted)?.ok_or(ClientError::Refused(refusal))
        })
    }
}

fn id_of_deleted(name: &str, deleted: &[ops::DeletedTopic]) -> Result<Option<TopicId>, ClientError> {
    let ids: Vec<&str> = deleted.iter().filter(|topic| topic.name == name).map(|topic| topic.id.as_str()).collect();
    match ids[..] {
        [] => Ok(None),
        [id] => id.parse().map(Some).map_err(|_| ClientError::Protocol(format!("{id:?} is no topic's id"))),
        _ => {
            let message = format!("several topics '{name}' were deleted; name one by its id: {}", ids.join(", "));
            Err(Refusal::new(Reason::InvalidArgument, message).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_beyond_a_limit_is_refused_without_its_keys() {
        let numbered = |count: usize| Erase::keys((0..count).map(|number| format!("secret-{number}")));
        assert!(numbered(ERASE_KEYS_MAX).check_limits().is_ok());
        assert!(Erase::keys(vec!["repeated"; ERASE_KEYS_MAX + 1]).check_limits().is_ok());

        for (records, limit) in [
            (numbered(ERASE_KEYS_MAX + 1), "10000 keys"),
            (Erase::keys(["secret".repeat(ERASE_KEY_BYTES_MAX)]), "bytes of keys"),
            (Erase::ranges(vec![(0, 0..1); ERASE_RANGES_MAX + 1]), "4096 ranges"),
        ] {
            let text = format!("{} {records:?}", records.check_limits().unwrap_err());
            assert!(text.contains(limit), "{text}");
            assert!(!text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn a_name_of_several_deleted_topics_is_not_guessed() {
        let deleted = [("a", 1), ("b", 2), ("b", 3)].map(|(name, byte)| {
            let mut topic = ops::DeletedTopic::default();
            topic.name = name.to_owned();
            topic.id = TopicId::from_bytes([byte; 16]).to_string();
            topic
        });

        assert_eq!(id_of_deleted("a", &deleted).unwrap(), Some(TopicId::from_bytes([1; 16])));
        assert_eq!(id_of_deleted("c", &deleted).unwrap(), None);
        let ambiguous = id_of_deleted("b", &deleted).unwrap_err().to_string();
        assert!(ambiguous.contains(&format!("{}, {}", deleted[1].id, deleted[2].id)), "{ambiguous}");
    }
}
