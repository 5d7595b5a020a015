//! A worker that serves its metrics in Prometheus' format, and its health.
//!
//! ```text
//! busbar dev up --detach
//! busbar topic create orders
//! cargo run -p busbar-prometheus-example --example monitored_worker -- 127.0.0.1:7400
//! curl 127.0.0.1:9464/metrics 127.0.0.1:9464/health
//! ```

use axum::{Router, http::StatusCode, routing::get};
use busbar_client::{Client, GroupHandle, HandlerError, Job, stop_signal};
use opentelemetry_sdk::metrics::SdkMeterProvider;
use prometheus::{Registry, TextEncoder};
use tokio::net::TcpListener;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let servers = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let client = Client::connect(servers).await?;
    serve(client, TcpListener::bind("127.0.0.1:9464").await?, stop_signal()?).await
}

async fn serve(client: Client, listener: TcpListener, stop: impl Future + Send) -> anyhow::Result<()> {
    let registry = Registry::new();
    let exporter = opentelemetry_prometheus::exporter().with_registry(registry.clone()).build()?;
    opentelemetry::global::set_meter_provider(SdkMeterProvider::builder().with_reader(exporter).build());

    let worker = client.group("billing").topics(["orders"]).worker().build().await?;
    let billing = worker.handle();
    let metrics = move || async move { TextEncoder.encode_to_string(&registry.gather()).unwrap_or_default() };
    let routes = Router::new().route("/metrics", get(metrics)).route("/health", get(move || health(billing)));
    tokio::spawn(axum::serve(listener, routes).into_future());
    Ok(worker.run(charge, stop).await?)
}

async fn health(billing: GroupHandle) -> (StatusCode, String) {
    let health = billing.health();
    let status = if health.is_healthy() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, health.to_string())
}

async fn charge(order: Job) -> Result<(), HandlerError> {
    let cents: u64 = std::str::from_utf8(order.value())?.parse().map_err(HandlerError::reject)?;
    println!("charging {cents} cents");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, time::Duration};

    use busbar_client::{TopicOptions, testing::TestBroker};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    async fn wait_for(address: SocketAddr, path: &str, text: &str) -> anyhow::Result<()> {
        loop {
            let mut page = String::new();
            let mut socket = TcpStream::connect(address).await?;
            socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
            socket.read_to_string(&mut page).await?;
            if page.contains(text) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn the_metrics_and_the_health_are_served() -> anyhow::Result<()> {
        let broker = TestBroker::start();
        let client = broker.client().await;
        client.ensure_topic("orders", TopicOptions::default()).await?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(serve(client.clone(), listener, std::future::pending::<()>()));

        let checks = async {
            // The client keeps the provider that is set at its first measurement, so the producer waits for `serve`.
            wait_for(address, "/metrics", "busbar_client_consumer_lag{").await?;
            client.producer("orders").build().await?.send_and_wait("nonsense").await?;

            for text in ["busbar_client_dead_lettered_messages_total{", "\"reject\""] {
                wait_for(address, "/metrics", text).await?;
            }
            wait_for(address, "/health", "200 OK").await?;
            broker.disconnect();
            wait_for(address, "/health", "unreachable: 127.0.0.1").await
        };
        tokio::time::timeout(Duration::from_secs(120), checks).await?
    }
}
