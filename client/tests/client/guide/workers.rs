//! The guides' examples of batches, tower and health.

use std::{sync::Arc, time::Duration};

use busbar_client::{HandlerError, Json, Record};
use parking_lot::Mutex;
use tokio::time::sleep;
use tower::ServiceBuilder;

use super::{MINUTE, Order, Shop, charge, dead_letter, order_of, shop};

#[derive(Clone, Default)]
struct Database(Arc<Mutex<Vec<usize>>>);

impl Database {
    async fn begin(&self) -> std::io::Result<Self> {
        Ok(self.clone())
    }

    async fn insert_and_commit(self, orders: &[Json<Order>]) -> std::io::Result<()> {
        self.0.lock().push(orders.len());
        Ok(())
    }
}

async fn archive(database: Database, orders: Vec<Json<Order>>) -> Result<(), HandlerError> {
    let transaction = database.begin().await.map_err(HandlerError::unavailable)?;
    Ok(transaction.insert_and_commit(&orders).await?)
}

async fn shop_with_orders() -> anyhow::Result<Shop> {
    let shop = shop().await?;
    for cents in [1250, 0, 700] {
        shop.orders.send_and_wait(Record::json(&order_of(cents))?.key("ada")).await?;
    }
    Ok(shop)
}

#[tokio::test(start_paused = true)]
async fn orders_are_archived_in_one_write() -> anyhow::Result<()> {
    let client = shop_with_orders().await?.client;
    let database = Database::default();
    let writes = database.0.clone();
    let stop_signal = || anyhow::Ok(sleep(MINUTE));

    let worker = client.group("archive").topics(["orders"]).worker();
    let worker = worker.batches(500, Duration::from_millis(200)).build().await?;
    worker.run_with_state(database, archive, stop_signal()?).await?;
    assert_eq!(*writes.lock(), [3]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_rejection_passes_through_layers() -> anyhow::Result<()> {
    let client = shop_with_orders().await?.client;
    let worker = client.group("billing").topics(["orders"]).worker().build().await?;
    let stop_signal = || anyhow::Ok(sleep(MINUTE));

    let layers = ServiceBuilder::new().rate_limit(100, Duration::from_secs(1)).timeout(Duration::from_secs(5));
    let service = layers.map_err(HandlerError::into_boxed).service_fn(charge);
    worker.run_service(service, stop_signal()?).await?;
    assert_eq!(dead_letter(&client).await?, ("there is nothing to pay".to_owned(), Some(1)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_worker_on_the_test_broker_is_healthy_until_a_disconnect() -> anyhow::Result<()> {
    let Shop { broker, client, .. } = shop_with_orders().await?;
    let worker = client.group("billing").topics(["orders"]).worker().build().await?;
    let billing = worker.handle();
    tokio::spawn(worker.run(charge, std::future::pending::<()>()));
    sleep(60 * MINUTE).await;
    assert!(billing.health().is_healthy(), "{}", billing.health());

    broker.disconnect();
    crate::until("the worker notices", || billing.health().to_string().starts_with("unreachable: ")).await;
    Ok(())
}
