//! What readers and groups get from the topics, and whether that is the effect of each cell.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use busbar_client::{Client, ConsumedRecord, StartAt};
use busbar_proto::partition_of_key;

use super::{
    PARTITIONS,
    table::{Cell, Expected, Kind, PublishOption, Routing, target},
    ways::{DELAY, named_partition},
};

/// The value of the last record in each partition.
pub(super) const END: &str = "end";

/// A topic and a key.
type Place = (String, String);

pub(super) struct Observed {
    /// What a plain reader gets.
    read: BTreeMap<Place, Vec<ConsumedRecord>>,
    /// The keys of which a group gets a record.
    delivered: BTreeSet<Place>,
}

fn place(record: &ConsumedRecord) -> Place {
    (record.topic().to_owned(), String::from_utf8_lossy(record.key().map_or(&[][..], |key| &key[..])).into_owned())
}

impl Observed {
    /// Reads each partition up to its [`END`], first with a consumer, and then with a group.
    pub(super) async fn read(client: &Client, topics: &[String]) -> anyhow::Result<Self> {
        let ends = topics.len() * PARTITIONS as usize;
        let mut read: BTreeMap<Place, Vec<ConsumedRecord>> = BTreeMap::new();
        let mut consumer = client.multi_consumer(topics).from(StartAt::Earliest).build().await?;
        let mut ends_seen = 0;
        let mut last_expiry_ms = 0;
        while ends_seen < ends {
            let record = consumer.next().await?.context("the consumer is closed")?;
            ends_seen += usize::from(record.value() == END);
            last_expiry_ms = last_expiry_ms.max(record.expires_at_ms().unwrap_or_default());
            read.entry(place(&record)).or_default().push(record);
        }

        // The margin covers the client's estimate of the brokers' clock.
        let all_expired = Duration::from_millis(last_expiry_ms.unsigned_abs()) + Duration::from_secs(1);
        tokio::time::sleep(all_expired.saturating_sub(UNIX_EPOCH.elapsed()?)).await;

        let mut delivered = BTreeSet::new();
        let mut member = client.group("all").topics(topics).from(StartAt::Earliest).build().await?;
        let mut ends_seen = 0;
        while ends_seen < ends {
            let received = member.next().await?.context("the member is closed")?;
            ends_seen += usize::from(received.value() == END);
            delivered.insert(place(received.record()));
            received.ack()?;
        }
        Ok(Self { read, delivered })
    }

    /// Checks that the cell's records are in the right topics and in no other, and that its option has acted in each.
    pub(super) async fn check(&self, client: &Client, cell: Cell) -> anyhow::Result<()> {
        let (is_in_source, is_in_target) = match (cell.expected(), cell.routing) {
            (Expected::Refused(_), _) => (false, false),
            (Expected::Exception(_), _) | (Expected::Acts, Routing::Unrouted) => (true, false),
            (Expected::Acts, Routing::Split) => (false, true),
            (Expected::Acts, Routing::Shadow) => (true, true),
        };

        for (topic, is_wanted) in [(cell.topic(), is_in_source), (target(&cell.topic()), is_in_target)] {
            let place = (topic.clone(), cell.key());
            if is_wanted {
                let is_copy = cell.routing == Routing::Shadow && topic != cell.topic();
                self.check_option(client, cell, &place, is_copy).await.with_context(|| format!("in {topic}"))?;
            } else {
                ensure!(!self.read.contains_key(&place), "{topic} has a record");
            }
        }
        Ok(())
    }

    async fn check_option(&self, client: &Client, cell: Cell, place: &Place, is_copy: bool) -> anyhow::Result<()> {
        let (topic, key) = place;
        let records = self.read.get(place).context("no record has the key")?;
        let values: Vec<_> =
            records.iter().map(|it| (!it.is_null()).then(|| String::from_utf8_lossy(it.value()))).collect();
        let values: Vec<Option<&str>> = values.iter().map(Option::as_deref).collect();

        let mut wanted = vec![Some("first")];
        let mut partition = partition_of_key(key.as_bytes(), PARTITIONS).get();
        let mut is_delivered = true;
        match cell.option {
            // The second request, if there is one, has stored nothing.
            PublishOption::Key
            | PublishOption::IdempotencyKey
            | PublishOption::Condition
            | PublishOption::KeyExpiry => {}
            PublishOption::Atomic => wanted.push(Some("last")),
            PublishOption::Partition => partition = named_partition(cell),
            PublishOption::DeliveryTime => {
                let due_ms = records[0].deliver_at_ms().context("the record has no delivery time")?;
                let delay = Duration::from_millis((due_ms - records[0].timestamp_ms()).unsigned_abs());
                ensure!(delay.abs_diff(DELAY) < DELAY / 4, "the delay is {delay:?}");
                is_delivered = false;
            }
            PublishOption::Expiry => is_delivered = false,
            PublishOption::Tombstone => wanted.push(None),
        }

        // Compaction may have left only the last record.
        let is_compacted = cell.kind == Kind::Compacted && values == wanted[wanted.len() - 1..];
        ensure!(values == wanted || is_compacted, "the values are {values:?}");
        ensure!(
            records.iter().all(|record| record.partition() == partition),
            "a record is not in partition {partition}"
        );
        ensure!(self.delivered.contains(place) == is_delivered, "whether a group gets it is not {is_delivered}");
        ensure!(records.iter().all(|it| it.header("busbar-shadow").is_some() == is_copy), "a wrong mark of a copy");

        // The times of a record concern groups, so they are left out here.
        if cell.kind == Kind::Indexed && is_delivered {
            let current = client.keys(topic).get(key).await?;
            let current = current.as_ref().map(|record| String::from_utf8_lossy(record.value()));
            ensure!(current.as_deref() == wanted[wanted.len() - 1], "the key's value is {current:?}");
        }
        Ok(())
    }
}
