//! Members of a consumer group. Each acknowledges what it has read, commits, and is replaced now and then: in order,
//! without a word, or because it was cut off and everybody takes it for dead. That one still believes that it holds its
//! partitions, and says so when it is back.

use std::{collections::BTreeMap, time::Duration};

use busbar_checker::{Kind, Op};
use busbar_client::{DeadLetterPolicy, GroupConsumer, Received, StartAt};
use tokio::time::{Instant, timeout};

use super::{Bench, TOPIC, number_in};
use crate::{
    dice::Dice,
    net::{LONE_CLIENTS, Place},
};

/// The group.
const GROUP: &str = "readers";
/// Records that one member reads before the next one takes its place.
const LIFETIME_RECORDS: std::ops::Range<u64> = 50..500;
/// A member that is silent for so long is missed.
const SESSION: Duration = Duration::from_secs(2);
const COMMIT_EVERY: Duration = Duration::from_millis(500);
/// After that it is not known what became of a commit.
const COMMIT_LIMIT: Duration = Duration::from_secs(5);
/// How long somebody is cut off whom others replace meanwhile, in milliseconds.
const LOST_MS: std::ops::Range<u64> = 200..5_000;

struct Member {
    bench: Bench,
    process: u32,
    place: Place,
    consumer: GroupConsumer,
    /// What it has read: the claim that the partition is held under, and the offset after the last record that is done.
    held: BTreeMap<u32, (u64, u64)>,
    /// The same as it was committed last.
    committed: BTreeMap<u32, (u64, u64)>,
    commit_at: Instant,
}

/// One member after the other.
pub(super) async fn run(bench: Bench, number: u32) {
    let mut dice = bench.dice();
    // One with a name takes the place of the one before, and its partitions, at once.
    let name = if dice.percent(50) { format!("reader-{number}") } else { String::new() };
    while !bench.stop.is_cancelled() {
        match Member::join(&bench, &name).await {
            Some(mut member) => {
                let ended = member.work(dice.within(LIFETIME_RECORDS)).await.is_none();
                match dice.within(0..3) {
                    _ if ended => tokio::time::sleep(dice.ms(50..500)).await,
                    0 => drop(member.consumer.close().await),
                    1 => drop(member),
                    _ => drop(tokio::spawn(member.lose_touch(dice.split()))),
                }
            }
            None => tokio::time::sleep(dice.ms(50..500)).await,
        }
    }
}

impl Member {
    async fn join(bench: &Bench, name: &str) -> Option<Self> {
        let process = bench.next_process();
        let place = Place(LONE_CLIENTS.start + (process % LONE_CLIENTS.len() as u32) as u8);
        let group = bench.client_at(place).await.group(GROUP).topics([TOPIC]).member_name(name);
        let group = group.from(StartAt::Earliest).session_timeout(SESSION).dead_letter(DeadLetterPolicy::Off);
        let consumer = group.build().await.ok()?;
        let (held, committed, commit_at) = (BTreeMap::new(), BTreeMap::new(), Instant::now() + COMMIT_EVERY);
        Some(Self { bench: bench.clone(), process, place, consumer, held, committed, commit_at })
    }

    /// Reads so many records; `None` when it can't go on.
    async fn work(&mut self, records: u64) -> Option<()> {
        let mut read = 0;
        while read < records {
            let stop = self.bench.stop.clone();
            let has_news = self.held != self.committed;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Some(()),
                record = self.consumer.next() => {
                    self.take(record.ok()??)?;
                    read += 1;
                }
                () = tokio::time::sleep_until(self.commit_at), if has_news => {}
            }
            if self.held != self.committed && Instant::now() >= self.commit_at {
                self.commit().await;
                self.commit_at = Instant::now() + COMMIT_EVERY;
            }
        }
        Some(())
    }

    /// A word that comes too late ends the member: what it holds is not clear to it any more.
    fn take(&mut self, record: Received) -> Option<()> {
        let (partition, offset, claim) = (record.partition(), record.offset(), record.claim());
        if self.held.get(&partition).is_none_or(|(held, _)| *held != claim) {
            let consumer = &self.consumer;
            self.held.retain(|partition, (claim, _)| consumer.claim_of(TOPIC, *partition) == Some(*claim));
            self.held.insert(partition, (claim, offset));
            let keys = self.held.iter().map(|(partition, (claim, _))| (Bench::key(*partition), *claim)).collect();
            self.bench.history.note(self.process, Kind::Ok, Op::Assign { group: Some(GROUP.into()), keys });
        }
        self.bench.history.note_poll(self.process, partition, offset, number_in(record.value()));
        record.ack().ok()?;
        self.held.insert(partition, (claim, offset + 1));
        Some(())
    }

    /// Commits what is done. A partition that is held under the same claim afterwards has its offset on record; of one that
    /// is not, nobody knows.
    async fn commit(&mut self) {
        let op = |partition: u32, offset, generation| Op::Commit { key: Bench::key(partition), offset, generation };
        for (partition, (claim, next)) in &self.held {
            self.bench.history.note(self.process, Kind::Invoke, op(*partition, *next, *claim));
        }
        let committed = matches!(timeout(COMMIT_LIMIT, self.consumer.commit()).await, Ok(Ok(())));
        for (partition, (claim, next)) in &self.held {
            let is_held = committed && self.consumer.claim_of(TOPIC, *partition) == Some(*claim);
            let kind = if is_held { Kind::Ok } else { Kind::Info };
            self.bench.history.note(self.process, kind, op(*partition, *next, *claim));
        }
        if committed {
            self.committed = self.held.clone();
        }
    }

    /// Is cut off, goes on with what it has, and is back after a while.
    async fn lose_touch(mut self, mut dice: Dice) {
        self.bench.network.cut_off(self.place, true);
        let lost = timeout(dice.ms(LOST_MS), self.work(u64::MAX)).await;
        self.bench.network.cut_off(self.place, false);
        if lost.is_err() {
            // Long enough to be told that its place is taken.
            let _ = timeout(SESSION * 2, self.work(u64::MAX)).await;
        }
    }
}
