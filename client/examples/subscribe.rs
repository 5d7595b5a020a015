//! Prints new records until SIGTERM or Ctrl-C, then prints the positions to resume from and the remaining lag:
//! `cargo run --release -p busbar-client --example subscribe -- orders [SERVERS]`.

use std::pin::pin;

use busbar_client::{Client, StartAt, stop_signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let topic = arguments.next().unwrap_or_else(|| "orders".to_owned());
    let servers = arguments.next().unwrap_or_else(|| "127.0.0.1:7400".to_owned());

    let client = Client::connect(servers).await?;
    let mut consumer = client.consumer(&topic).from(StartAt::Latest).credit_bytes(4 << 20).build().await?;
    let mut stop = pin!(stop_signal()?);
    loop {
        // `next` is cancel safe: no record is lost when the signal wins.
        let record = tokio::select! {
            record = consumer.next() => record?,
            () = &mut stop => break,
        };
        let Some(record) = record else { break };
        let key = record.key().map(|key| String::from_utf8_lossy(key).into_owned()).unwrap_or_default();
        let value = String::from_utf8_lossy(record.value());
        println!("{}/{} {key} {value}", record.partition(), record.offset());
        for (name, value) in record.headers() {
            println!("    {name}: {}", String::from_utf8_lossy(value));
        }
    }
    println!("resume at {:?}; lag: {:?}", consumer.positions(), consumer.lag());
    Ok(())
}
