//! Measures the CPU time that the client uses on the application's thread: `cargo bench -p busbar-client`.
//!
//! All of the client (batching, checksums, streams, sockets) runs on that thread, and the fake cluster on others. The
//! benchmark prints figures and asserts nothing.

use std::{hint::black_box, time::Duration};

use busbar_client::{Client, Consumer, Producer, Record, StartAt};
use bytes::Bytes;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

// The tests' fake cluster, of which only a part is used here.
#[allow(dead_code, unused_imports)]
#[path = "../tests/client/fake.rs"]
mod fake;

const RECORD_BYTES: usize = 100;
/// The records of a round. A consumer has buffered all of them before its measurement starts.
const RECORDS: u64 = 400_000;
const ROUNDS: usize = 11;

/// A client on this thread and a cluster on other threads.
struct Stage {
    cluster: fake::Cluster,
    client: Client,
    here: Runtime,
    _there: Runtime,
}

impl Stage {
    fn new() -> Self {
        let there = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let here = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let cluster = there.block_on(async {
            let cluster = fake::Cluster::on_tcp().await;
            cluster.create("t", 1);
            cluster
        });
        let client = here.block_on(Client::connect(cluster.servers())).expect("the cluster responds");
        Self { cluster, client, here, _there: there }
    }

    fn producer(&self) -> Producer {
        self.here.block_on(self.client.producer("t").build()).expect("a producer")
    }

    fn publish(&self, producer: &Producer, records: u64) {
        let value = Bytes::from(vec![1_u8; RECORD_BYTES]);
        self.here.block_on(async {
            for _ in 0..records {
                drop(producer.send(Record::new(value.clone())).await.expect("taken"));
            }
            producer.flush().await.expect("stored");
        });
    }

    /// Returns a consumer that has received all records and returned none.
    fn consumer(&self) -> Consumer {
        let builder = self.client.consumer("t").from(StartAt::Earliest).credit_bytes(1 << 30);
        let consumer = self.here.block_on(builder.build()).expect("a consumer");
        // Once the cluster stops sending, the consumer has received everything.
        let mut sent = 0;
        self.here.block_on(async {
            loop {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let now = self.cluster.edit(0, |partition| partition.sent_bytes);
                if now == sent && now > 0 {
                    return;
                }
                sent = now;
            }
        });
        consumer
    }
}

/// Returns the CPU time that this thread spends in `work`.
fn cpu(work: impl FnOnce()) -> Duration {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec as u32)
    };
    let started = now();
    work();
    now() - started
}

fn send() -> Duration {
    let stage = Stage::new();
    let producer = stage.producer();
    // The first record waits for the connection.
    stage.publish(&producer, 1);

    cpu(|| stage.publish(black_box(&producer), RECORDS))
}

fn next_from_memory() -> Duration {
    let stage = Stage::new();
    stage.publish(&stage.producer(), RECORDS);
    let mut consumer = stage.consumer();

    cpu(|| {
        for _ in 0..RECORDS {
            let record = consumer.try_next().expect("no error");
            black_box(record.expect("it was received"));
        }
    })
}

/// Prints the median and the range of the CPU time for a record.
fn report(what: &str, round: fn() -> Duration) {
    let mut nanos = [(); ROUNDS].map(|()| round().as_nanos() as f64 / RECORDS as f64);
    nanos.sort_by(f64::total_cmp);

    let [fastest, .., slowest] = nanos;
    let median = nanos[ROUNDS / 2];
    println!("{what:<36} {median:>8.1} ns/record ({fastest:.1} to {slowest:.1})");
}

fn main() {
    report("send: 100 B, keyless, acknowledged", send);
    report("next: 100 B, from memory", next_from_memory);
}
