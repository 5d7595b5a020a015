//! A program that compiles and passes, unchanged, with the latest release's client and with today's.

use std::time::Duration;

use anyhow::{Context, ensure};
use busbar_client::{
    CircuitBreaker, Cleanup, Client, Compression, DeadLetterFilter, Dedup, Durability, Record, RetryBudget, StartAt,
    TopicChanges, TopicOptions,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let servers = std::env::args().nth(1).context("usage: released-program HOST:PORT")?;
    let client = Client::builder().servers(servers).connect_timeout(Duration::from_secs(5)).build().await?;
    let admin = client.admin();
    let options =
        TopicOptions { partitions: 4, durability: Durability::Fsync, cleanup: Cleanup::Delete, ..Default::default() };
    admin.create_topic("r.orders", options).await?;
    admin.create_topic("r.prices", TopicOptions::default()).await?;
    admin.alter_topic("r.orders", TopicChanges::default()).await.ok();

    let producer = client
        .producer("r.orders")
        .name("released")
        .compression(Compression::Zstd)
        .digest(["region"])
        .retry_budget(RetryBudget::new(10, 20))
        .circuit_breaker(CircuitBreaker::after(10))
        .build()
        .await?;
    let mut deliveries = Vec::new();
    for n in 0..1000 {
        let region = if n % 4 == 0 { "eu" } else { "us" };
        let record =
            Record::new(n.to_string()).key(format!("k{}", n % 7)).header("region", region).header("id", n.to_string());
        deliveries.push(producer.send(record).await?);
    }
    for delivery in deliveries {
        delivery.await?;
    }
    producer.close().await?;

    let mut reader = client.consumer("r.orders").from(StartAt::Earliest).filter("region = 'eu'").build().await?;
    for _ in 0..250 {
        let record = reader.next().await?.context("the topic ended early")?;
        ensure!(std::str::from_utf8(record.value())?.parse::<u32>()? % 4 == 0, "the filter let another region pass");
    }

    let mut group = client.group("r.billing").topics(["r.orders"]).dedup(Dedup::by_header("id")).build().await?;
    let mut sum = 0_u32;
    for _ in 0..1000 {
        let record = group.next().await?.context("the group ended early")?;
        let n: u32 = std::str::from_utf8(record.value())?.parse()?;
        sum += n;
        if n == 500 { record.reject("unreadable")? } else { record.ack()? }
    }
    ensure!(sum == 499_500, "the group got a sum of {sum}");
    let mut letters = client.consumer("r.orders.dlq").from(StartAt::Earliest).build().await?;
    ensure!(
        letters.next().await?.context("no dead letter")?.value().as_ref() as &[u8] == b"500",
        "another dead letter"
    );
    group.close().await?;
    client.dead_letters("r.orders.dlq").read(DeadLetterFilter::default()).await?;

    let mut responder = client.responder("r.prices").build().await?;
    let requester = client.requester("r.prices").build().await?;
    let serving =
        responder.serve(4, async |request| Ok::<_, std::io::Error>(Record::new(request.value().len().to_string())));
    let reply = tokio::select! {
        ended = serving => anyhow::bail!("the responder ended: {ended:?}"),
        reply = requester.request(Record::new("ACME"), Duration::from_secs(10)) => reply?,
    };
    ensure!(reply.value().as_ref() as &[u8] == b"4", "another reply");
    println!("the released program passes");
    Ok(())
}
