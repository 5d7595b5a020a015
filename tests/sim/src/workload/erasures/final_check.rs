//! What must hold once the faults have ended and every erasure is closed: the erased texts are in no stored bytes, and
//! all other records are where they were.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{bail, ensure};
use busbar_client::Client;
use busbar_views::stored::{Reader, Stored};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{
    DEAD_LETTERS, Erasures, Subject, key_name,
    ledger::{Fate, Place, Read, Text},
    texts,
};

/// How long a comparison may fail. Transactions time out meanwhile, and the workers finish.
const LIMIT: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The content of files, rows or objects, each with its name.
pub type Contents = Vec<(String, Bytes)>;

/// What a topic returns.
#[derive(Default)]
struct Found {
    texts: BTreeSet<Text>,
    /// Each key's last record, without a text if that is a tombstone.
    last: BTreeMap<Vec<u8>, (Place, Option<Text>)>,
}

impl Erasures {
    /// Searches for the records that the erasures from `since` on must remove.
    ///
    /// # Errors
    /// Names one that is there.
    pub fn search(&self, contents: &Contents, since: Duration) -> Result<(), String> {
        let ledger = self.ledger.lock();
        let erased: BTreeMap<Text, _> = ledger.erased_since(since).collect();
        for (name, bytes) in contents {
            if let Some((text, record)) = texts::search(bytes).iter().find_map(|text| erased.get_key_value(text)) {
                return Err(format!("{name} has the erased {}: {record:?}", texts::of(*text)));
            }
        }
        Ok(())
    }

    /// Shows that the search works.
    ///
    /// # Errors
    /// The search does not find a record that must survive.
    pub fn search_survivors(&self, contents: &Contents) -> Result<(), String> {
        let found: BTreeSet<Text> = contents.iter().flat_map(|(_, bytes)| texts::search(bytes)).collect();
        let ledger = self.ledger.lock();
        let missing = ledger.survivors().find(|(text, _)| !found.contains(text));
        missing.map_or(Ok(()), |(text, record)| Err(format!("no file or object has {}: {record:?}", texts::of(text))))
    }

    /// Reads the receipts and all topics. No producer may be running.
    ///
    /// # Errors
    /// What is still wrong after a time.
    pub async fn check(self) -> Result<(), String> {
        let client = self.workload.client().await;
        let deadline = Instant::now() + LIMIT;
        while let Err(error) = Box::pin(self.compare(&client)).await {
            if Instant::now() >= deadline {
                return Err(format!("{error:#}"));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    async fn compare(&self, client: &Client) -> anyhow::Result<()> {
        self.check_receipts(&client.admin()).await?;
        if let Some((text, record)) = self.ledger.lock().first_unfinished() {
            bail!("no worker has finished {}: {record:?}", texts::of(text));
        }

        for subject in Subject::ALL {
            let found = self.read_all(client, subject.name()).await?;
            self.check_survivors(subject, &found)?;
            if subject == Subject::Accounts {
                check_index(client, &found).await?;
            }
        }

        let with_letters: Vec<Text> =
            self.ledger.lock().survivors().filter(|(_, record)| record.has_letter()).map(|(text, _)| text).collect();
        if with_letters.is_empty() && client.admin().describe_topic(DEAD_LETTERS).await.is_err() {
            return Ok(());
        }
        let letters = self.read_all(client, DEAD_LETTERS).await?;
        match with_letters.into_iter().find(|text| !letters.texts.contains(text)) {
            Some(text) => bail!("the dead letter of {} is lost", texts::of(text)),
            None => Ok(()),
        }
    }

    fn check_survivors(&self, subject: Subject, found: &Found) -> anyhow::Result<()> {
        let ledger = self.ledger.lock();
        for (text, record) in ledger.survivors().filter(|(_, record)| record.subject == subject) {
            ensure!(found.texts.contains(&text), "{} is lost: {record:?}", texts::of(text));
        }
        if !subject.has_last_values() {
            return Ok(());
        }

        let committed = ledger.records().filter(|(_, it)| it.subject == subject && it.fate == Fate::Committed);
        for (text, record) in committed {
            let last = record.key.and_then(|key| found.last.get(key_name(key).as_bytes()));
            if let Some(&(place, Some(older))) = last {
                let newer = texts::of(text);
                ensure!(Some(place) >= record.place, "{} has come back after {newer}: {record:?}", texts::of(older));
            }
        }
        Ok(())
    }

    async fn read_all(&self, client: &Client, topic: &str) -> anyhow::Result<Found> {
        let read = Read::begin("read-at-the-end");
        let mut found = Found::default();
        for (partition, offsets) in (0..).zip(Stored::find(client, topic).await?.offsets) {
            let mut reader = Reader::new(client, topic, partition, &offsets);
            while let Some(record) = reader.next().await? {
                let place = (partition, record.offset());
                let mut ledger = self.ledger.lock();
                let text = if topic == DEAD_LETTERS {
                    ledger.read_letter(read, record.value())
                } else {
                    ledger.read(read, record.value(), place)
                };
                found.texts.extend(text);
                found.last.extend(record.key().map(|key| (key.to_vec(), (place, text))));
            }
        }
        Ok(found)
    }
}

/// The index must return each key's last value, and none after a tombstone.
async fn check_index(client: &Client, found: &Found) -> anyhow::Result<()> {
    let index = client.keys(Subject::Accounts.name());
    for (key, (place, text)) in &found.last {
        let wanted = text.map(|_| place.1);
        let offset = index.get(key).await?.map(|record| record.offset());
        ensure!(offset == wanted, "the index has {} at {offset:?}, and the log at {wanted:?}", key.escape_ascii());
    }
    Ok(())
}
