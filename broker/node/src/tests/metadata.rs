//! Tests of who hears of a change of metadata.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Wake, Waker},
};

use busbar_machine::catalog::Growth;
use busbar_proto::{Refusal, v1};
use futures::{FutureExt as _, StreamExt as _, stream::BoxStream};

use super::*;

type Watch = BoxStream<'static, Result<v1::MetadataResponse, Refusal>>;

#[derive(Default)]
struct WakeCount(AtomicUsize);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

async fn watch(broker: &Broker, names: impl IntoIterator<Item = u32>) -> Watch {
    let names = names.into_iter().map(|number| format!("t{number}")).collect();
    broker.metadata.watch(CONTEXT, names).await.unwrap().boxed()
}

/// Reads until a response has this many partitions, all with a leader.
async fn read_until(watch: &mut Watch, count: usize) {
    loop {
        let response = tokio::time::timeout(TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap();
        let leaders: Vec<u64> = response.topics.iter().flat_map(|it| &it.partitions).map(|it| it.leader).collect();
        if leaders.len() == count && !leaders.contains(&0) {
            return;
        }
    }
}

#[tokio::test]
async fn a_change_wakes_only_its_watchers_and_nothing_is_sent_twice() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    let broker: &Broker = node.broker();
    wait_until_formed(broker).await;
    broker.topics.create(&CONTEXT, "t1".parse().unwrap(), 1, TopicConfig::default()).await.unwrap();
    let mut other = watch(broker, [1]).await;
    let mut many_others = watch(broker, 1..40).await;
    let mut own = watch(broker, [0]).await;
    let mut all = watch(broker, 0..0).await;
    drop(watch(broker, [0]).await);
    read_until(&mut other, 1).await;
    read_until(&mut many_others, 1).await;
    tokio::task::yield_now().await;
    let wakes = Arc::new(WakeCount::default());
    assert!(other.poll_next_unpin(&mut Context::from_waker(&Waker::from(wakes.clone()))).is_pending());

    broker.topics.create(&CONTEXT, "t0".parse().unwrap(), 1, TopicConfig::default()).await.unwrap();
    read_until(&mut own, 1).await;
    broker
        .topics
        .grow(&CONTEXT, "t0".to_owned(), Growth { partitions: 2, ..Growth::default() }, Consent::Given)
        .await
        .unwrap();
    read_until(&mut own, 2).await;
    read_until(&mut all, 3).await;
    broker.topics.delete(&CONTEXT, "t0".to_owned()).await.unwrap();
    read_until(&mut own, 0).await;

    assert_eq!(wakes.0.load(Ordering::Relaxed), 0);
    assert!(many_others.next().now_or_never().is_none());
    node.shutdown().await;
}

#[tokio::test]
async fn an_idle_policy_watch_is_not_woken() {
    let node = start(&TestDisk::new(Arc::new(MemoryState::default())), ANY_PORTS, None).await;
    wait_until_formed(node.broker()).await;
    let mut watch = node.broker().policies.watch(CONTEXT).await.unwrap();
    watch.next().await.unwrap();

    // The catalog of a new cluster still changes for a moment.
    let quiet_second = async move {
        loop {
            let wakes = Arc::new(WakeCount::default());
            let mut next = Box::pin(watch.next());
            assert!(next.poll_unpin(&mut Context::from_waker(&Waker::from(wakes.clone()))).is_pending());

            tokio::time::sleep(Duration::from_secs(1)).await;
            if wakes.0.load(Ordering::Relaxed) == 0 {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, quiet_second).await.expect("the watch has no timer");
    node.shutdown().await;
}
