//! A new producer beside idle clients must be nearly as fast as one that has the node to itself.

use std::time::Duration;

use busbar_client::{Client, Producer, Record};
use bytes::Bytes;
use tokio::time::sleep;

use super::{Budget::AtLeast, Check, Figure, Figures, cluster::Cluster, meter::Meter, recovery::SHARE, simulate};
use crate::{
    net::RoundTrips,
    workload::{TOPIC, Workload},
};

const ROUND_TRIP: Duration = Duration::from_millis(200);
const RECORD_KIB: usize = 16;
/// The time that a producer gets to reach its rate, and the time for which the rate is then measured.
const RAMP_UP: Duration = Duration::from_secs(3);
const WINDOW: Duration = Duration::from_secs(2);
/// How long the crowd has been idle when the producer starts.
const IDLE: Duration = Duration::from_secs(3);

/// Clients that each publish, and then stay connected.
#[derive(Clone, Copy)]
struct Crowd {
    clients: usize,
    /// The time between two arrivals.
    interval: Duration,
    records: usize,
    record_bytes: usize,
}

pub(super) fn checks() -> Vec<Check> {
    let quiet = Crowd { clients: 200, interval: Duration::from_millis(25), records: 1, record_bytes: 10 };
    let bursty = Crowd { clients: 30, interval: Duration::from_secs(1), records: 192, record_bytes: RECORD_KIB << 10 };
    vec![
        Check::new("idle-crowd", move |seed| compare(seed, quiet)),
        Check::new("idle-crowd-after-bursts", move |seed| compare(seed, bursty)),
    ]
}

fn compare(seed: u64, crowd: Crowd) -> Figures {
    let alone = simulate(|| kib_per_round_trip(seed, Crowd { clients: 0, ..crowd }))?;
    let beside = simulate(|| kib_per_round_trip(seed, crowd))?;

    let what = format!("of that rate after {RAMP_UP:?}, beside {} idle clients", crowd.clients);
    Ok(vec![
        // Without this budget, a producer that is always slow would pass.
        Figure::new("a round trip from a producer alone", alone, "KiB", AtLeast(1_024.0)),
        Figure::new(what, 100.0 * beside / alone, "%", AtLeast(100.0 * SHARE)),
    ])
}

fn kib_per_round_trip(seed: u64, crowd: Crowd) -> anyhow::Result<f64> {
    let cluster = Cluster::for_bulk(seed)?;
    cluster.create_topic(TOPIC, 1)?;
    cluster.world.network.set_round_trips(RoundTrips { client: ROUND_TRIP, peer: Duration::ZERO });

    let idle = cluster.finish(gather(cluster.workload.clone(), crowd))?;
    // The clients stay connected for as long as the cluster exists.
    std::mem::forget(idle);
    cluster.run_for(IDLE);

    let workload = cluster.workload.clone();
    let producer = cluster.finish(async move { Ok(workload.client().await.producer(TOPIC).build().await?) })?;
    let meter = Meter::default();
    cluster.world.clients.spawn(flood(producer, meter.clone()));
    cluster.run_for(RAMP_UP + WINDOW);
    Ok(meter.rate(WINDOW) * RECORD_KIB as f64 * ROUND_TRIP.as_secs_f64())
}

async fn gather(workload: Workload, crowd: Crowd) -> anyhow::Result<Vec<(Client, Producer)>> {
    let mut arrivals = Vec::new();
    for _ in 0..crowd.clients {
        arrivals.push(tokio::spawn(arrive(workload.clone(), crowd)));
        sleep(crowd.interval).await;
    }
    futures::future::try_join_all(arrivals).await?.into_iter().collect()
}

async fn arrive(workload: Workload, crowd: Crowd) -> anyhow::Result<(Client, Producer)> {
    let client = workload.client().await;
    let producer = client.producer(TOPIC).build().await?;
    let value = Bytes::from(vec![0; crowd.record_bytes]);
    for _ in 0..crowd.records {
        drop(producer.send(Record::new(value.clone())).await?);
    }

    producer.flush().await?;
    Ok((client, producer))
}

async fn flood(producer: Producer, meter: Meter) {
    let value = Bytes::from(vec![0; RECORD_KIB << 10]);
    while let Ok(delivery) = producer.send(Record::new(value.clone())).await {
        let meter = meter.clone();
        tokio::spawn(async move { delivery.await.inspect(|_| meter.count()).is_ok() });
    }
}
