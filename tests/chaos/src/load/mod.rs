//! The workload: producers and consumers that record each call and its outcome. A client that fails is replaced by a
//! new one, as if the application had restarted.

pub(crate) mod producers;
pub(crate) mod readers;

use std::{future::Future, sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use self::producers::ProducerConfig;
use crate::{options::Options, recorder::Recorder, target::Clients};

/// Delay before another attempt to create a client.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Every send has an outcome by then, because the faults have ended.
const STOP_LIMIT: Duration = Duration::from_secs(90);
/// The number of concurrent consumers outside the group.
const READERS: usize = 2;

/// A stop signal for any number of tasks.
#[derive(Clone, Debug)]
pub(crate) struct Stop(watch::Receiver<bool>);

impl Stop {
    pub(crate) fn is_signalled(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits for the signal. Cancel safe.
    pub(crate) async fn signalled(&mut self) {
        // A dropped sender also means stop.
        let _ = self.0.wait_for(|is_signalled| *is_signalled).await;
    }
}

/// The running producer and consumer tasks.
pub(crate) struct Load {
    producing: watch::Sender<bool>,
    reading: watch::Sender<bool>,
    producers: JoinSet<anyhow::Result<()>>,
    consumers: JoinSet<anyhow::Result<()>>,
}

impl Load {
    /// Starts the producers, consumers and group members of a fault run.
    pub(crate) fn start<C: Clients>(clients: &C, recorder: &Arc<Recorder>, options: &Options) -> Self {
        let config = ProducerConfig::for_faults(options.rate, options.producers, options.partitions);
        let mut load = Self::start_producers(clients, recorder, options.producers, config);
        let stop = Stop(load.reading.subscribe());
        for number in 0..READERS {
            load.consumers.spawn(readers::run(clients.clone(), recorder.clone(), number, stop.clone()));
        }
        for member in clients.members(recorder.clone(), stop) {
            load.consumers.spawn(member);
        }
        load
    }

    /// Starts `count` producers and no consumers.
    pub(crate) fn start_producers<C: Clients>(
        clients: &C,
        recorder: &Arc<Recorder>,
        count: u32,
        config: ProducerConfig,
    ) -> Self {
        let producing = watch::Sender::new(false);
        let reading = watch::Sender::new(false);
        let mut producers = JoinSet::new();
        for _ in 0..count {
            producers.spawn(producers::run(clients.clone(), recorder.clone(), config, Stop(producing.subscribe())));
        }
        Self { producing, reading, producers, consumers: JoinSet::new() }
    }

    /// Stops the producers and waits for the outcome of every send.
    pub(crate) async fn stop_producing(&mut self) -> anyhow::Result<()> {
        self.producing.send_replace(true);
        join_tasks(&mut self.producers, "producers").await
    }

    /// Stops the consumers.
    pub(crate) async fn stop_reading(mut self) -> anyhow::Result<()> {
        self.reading.send_replace(true);
        join_tasks(&mut self.consumers, "consumers").await
    }
}

async fn join_tasks(tasks: &mut JoinSet<anyhow::Result<()>>, role: &str) -> anyhow::Result<()> {
    let all = async {
        while let Some(result) = tasks.join_next().await {
            result??;
        }
        anyhow::Ok(())
    };
    timeout(STOP_LIMIT, all).await.with_context(|| format!("the {role} did not stop"))?
}

/// Retries `make` until it succeeds. Returns `None` if `stop` is signalled first.
async fn retry_until<T, F>(stop: &mut Stop, make: impl Fn() -> F) -> Option<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    loop {
        let made = tokio::select! {
            biased;
            () = stop.signalled() => return None,
            made = make() => made,
        };
        match made {
            Ok(made) => return Some(made),
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}
