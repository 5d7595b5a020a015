//! Publishes a record and reads it as a member of a consumer group; README.md shows this file. Start a cluster with
//! `busbar dev up`, make the topic with `busbar topic create orders`, then
//! `cargo run --release -p busbar-client --example quickstart`.

use busbar_client::{Client, Record};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::connect("127.0.0.1:7400").await?; // the client discovers the other nodes

    let producer = client.producer("orders").build().await?;
    let delivery = producer.send(Record::new("12.50").key("customer-7")).await?; // waits only when the buffer is full
    println!("stored at offset {}", delivery.await?.offset); // fsynced on a quorum by now
    producer.close().await?;

    let mut consumer = client.group("billing").topics(["orders"]).build().await?;
    if let Some(record) = consumer.next().await? {
        println!("read {}", String::from_utf8_lossy(record.value()));
        record.ack()?; // an unacknowledged record is delivered again, also after a crash
    }
    consumer.close().await?;
    Ok(())
}
