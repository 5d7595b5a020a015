//! Runs a `tower::Service` as a worker's handler.
//!
//! There is one service, which is never cloned, so a layer's state covers all calls. The service is locked from the
//! wait for its readiness until the call has begun, and the calls' futures then run at once.

use std::{
    any::Any,
    future::poll_fn,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::FutureExt as _;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service, load_shed::error::Overloaded, timeout::error::Elapsed};

use super::{
    Options, Worker,
    call::Ending,
    contained::Contained,
    ends_worker,
    handler::{FromJob, HandlerError, Job},
    runner::{Runner, run_with},
    supervise,
};
use crate::{
    error::ConsumeError,
    group::{error::GroupError, internal::is_replaced_timer, received::Received},
};

/// See [`Worker::run_service`].
pub(super) async fn run<A, S>(worker: Worker, service: S, stop: impl Future<Output = ()>) -> Result<(), GroupError>
where
    A: FromJob + 'static,
    S: Service<A, Future: Send + 'static, Error: Into<HandlerError> + 'static> + Send + 'static,
{
    let Worker { membership, options } = worker;
    let mut stop = std::pin::pin!(stop);
    let Some(consumer) = membership.join(&mut stop).await? else { return Ok(()) };

    let group = consumer.group().to_owned();
    let runner = ServiceRunner {
        service: Arc::new(Mutex::new(service)),
        decode: A::from_job,
        options,
        give_up: CancellationToken::new(),
        failure: OnceLock::new(),
    };

    let worked = run_with(consumer, &runner, options.drain_timeout, stop).await;
    match runner.failure.into_inner() {
        Some(reason) => Err(GroupError::ServiceFailed { group, reason }),
        None => worked,
    }
}

struct ServiceRunner<A, S> {
    service: Arc<Mutex<S>>,
    decode: fn(&Job) -> Result<A, HandlerError>,
    options: Options,
    give_up: CancellationToken,
    /// Why the service can't become ready. By tower's contract, it must then not be used again.
    failure: OnceLock<String>,
}

impl<A, S: Service<A, Error: Into<HandlerError>>> ServiceRunner<A, S> {
    /// Waits until the service takes a call. `None` if it has failed.
    async fn ready(&self) -> Option<OwnedMutexGuard<S>> {
        let mut service = self.service.clone().lock_owned().await;
        if self.failure.get().is_some() {
            return None;
        }

        let ready = Contained::call(|| poll_fn(|cx| service.poll_ready(cx).map_err(Into::into))).finish().await;
        match ready {
            Ok(Ok(())) => Some(service),
            Ok(Err(error)) | Err(error) => {
                self.failure.get_or_init(|| error.to_string());
                None
            }
        }
    }
}

impl<A: 'static, S> Runner for ServiceRunner<A, S>
where
    S: Service<A, Future: Send + 'static, Error: Into<HandlerError> + 'static> + Send + 'static,
{
    fn wait(&self, running: usize) -> Option<Duration> {
        (running < self.options.concurrency).then_some(Duration::ZERO)
    }

    async fn handle(&self, record: Received) {
        // Backpressure is not the record's fault. So a wait that a stop or the timeout ends uses up no delivery, and the
        // call gets a whole timeout of its own.
        let timeout = self.options.handler_timeout;
        let stopping = record.member.stopping.clone();
        record.set_unstarted(true);
        let ready = stopping.run_until_cancelled(record.keep_leased(timeout, self.ready())).await;
        if self.failure.get().is_some() {
            stopping.cancel();
        }
        let Some(Ok(Some(mut service))) = ready else { return record.give_back() };
        let is_gone = is_replaced_timer(&record).await || record.is_removed();
        if is_gone || record.extend(record.renewal().lease()).is_err() {
            return record.give_back();
        }
        record.set_unstarted(false);

        let decode = self.decode;
        let call = move |job: Job| match decode(&job) {
            Ok(request) => service.call(request).map(ending_of).boxed(),
            Err(error) => std::future::ready(Ending::Returned(Err(error))).boxed(),
        };
        supervise(record, call, timeout, &self.give_up).await;
    }

    fn is_fatal(&self, error: &ConsumeError) -> bool {
        ends_worker(error)
    }

    fn cancel(&self) -> bool {
        self.give_up.cancel();
        true
    }
}

/// Gives the errors of tower's own layers their meaning.
fn ending_of<T, E: Into<HandlerError> + 'static>(result: Result<T, E>) -> Ending {
    let Err(error) = result else { return Ending::Returned(Ok(())) };

    // `anyhow` keeps a boxed error out of the chain of sources, where the conversion would find it.
    let any = &error as &dyn Any;
    let boxed =
        any.downcast_ref::<BoxError>().or_else(|| any.downcast_ref::<anyhow::Error>()?.downcast_ref::<BoxError>());
    match boxed {
        Some(boxed) if boxed.is::<Elapsed>() => Ending::TimedOut(error.into()),
        // The handler has not seen the record.
        Some(boxed) if boxed.is::<Overloaded>() => Ending::Returned(Err(HandlerError::unavailable(error))),
        _ => Ending::Returned(Err(error.into())),
    }
}
