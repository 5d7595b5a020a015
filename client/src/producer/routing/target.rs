//! Keeps a [`Core`], the producer's state for one topic, open for a topic that a policy writes to. The topic may be
//! missing, forbidden or recreated.
//!
//! ```text
//!  [ opening ] --> [ open ] -- the topic is deleted --> [ opening ]
//!       '--> [ refused ] -- a second --> [ idle ] -- a record needs it --> [ opening ]
//! ```
//! So a topic that refuses is asked again only on demand, and at most once a second.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use busbar_proto::{Reason, Refusal};
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    error::ClientError,
    producer::{ProducerBuilder, core::Core, outcome::AbortReason},
    resilience::RETRY_BACKOFF,
    runtime::task::Kind,
};

/// How long a refusal stands for further records.
const REFUSAL_VALID_FOR: Duration = Duration::from_secs(1);

/// Another topic that a producer writes to. Dropping it fails the records that are unfinished there.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) opener: Arc<Opener>,
    _stop: DropGuard,
}

/// The state that a target shares with the task that opens it.
#[derive(Debug)]
pub(super) struct Opener {
    pub(super) topic: String,
    core: ArcSwapOption<Core>,
    /// Why there is no core.
    state: watch::Sender<State>,
    wanted: Notify,
}

#[derive(Debug)]
enum State {
    /// The topic is being opened. Holds the error of the last attempt, if there was one.
    Opening(Option<String>),
    Open,
    Refused(Refusal),
    Idle,
}

impl Target {
    /// Starts to open the topic of `builder` for the producer of `parent`.
    pub(super) fn start(builder: ProducerBuilder, parent: &Arc<Core>) -> Self {
        let opener = Arc::new(Opener {
            topic: builder.topic().to_owned(),
            core: ArcSwapOption::empty(),
            state: watch::Sender::new(State::Opening(None)),
            wanted: Notify::new(),
        });

        let stop = CancellationToken::new();
        let running = opener.clone().run(builder, parent.clone(), stop.clone());
        parent.tasks.spawn(Kind::ProducerMaintenance, running);
        Self { opener, _stop: stop.drop_guard() }
    }

    /// Whether no record is unfinished.
    pub(super) fn is_drained(&self) -> bool {
        self.opener.core().is_none_or(|core| core.is_drained())
    }
}

impl Opener {
    /// The core, while the topic is open.
    pub(super) fn core(&self) -> Option<Arc<Core>> {
        self.core.load_full()
    }

    /// The core, or why the topic refuses. `None` while that is not known.
    pub(super) fn try_open(&self) -> Option<Result<Arc<Core>, Refusal>> {
        if let Some(core) = self.core() {
            return Some(Ok(core));
        }

        match &*self.state.borrow() {
            State::Refused(refusal) => return Some(Err(refusal.clone())),
            State::Idle => self.wanted.notify_one(),
            State::Opening(_) | State::Open => {}
        }
        None
    }

    /// Waits for [`Self::try_open`], without a limit while no broker responds. Cancel safe.
    pub(super) async fn open(&self) -> Result<Arc<Core>, Refusal> {
        let mut state = self.state.subscribe();
        loop {
            if let Some(opened) = self.try_open() {
                return opened;
            }
            // Fails only when the sender is dropped, and `self` holds it.
            let _ = state.changed().await;
        }
    }

    /// Waits until the first attempt to open the topic has ended.
    pub(super) async fn tried(&self) {
        let _ = self.state.subscribe().wait_for(|state| !matches!(state, State::Opening(None))).await;
    }

    /// The error for a record that can wait no longer.
    pub(super) fn timeout_refusal(&self) -> Refusal {
        let last = match &*self.state.borrow() {
            State::Opening(Some(error)) => format!("; last: {error}"),
            _ => String::new(),
        };
        Refusal::new(
            Reason::DeadlineExceeded,
            format!("its metadata did not arrive before the record's deadline{last}"),
        )
    }

    async fn run(self: Arc<Self>, builder: ProducerBuilder, parent: Arc<Core>, stop: CancellationToken) {
        stop.run_until_cancelled(self.keep_open(&builder, &parent)).await;
        if let Some(core) = self.core.swap(None) {
            core.abandon(&AbortReason::Dropped);
        }
    }

    async fn keep_open(&self, builder: &ProducerBuilder, parent: &Core) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            match builder.clone().open(Some(parent.as_parent())).await {
                Ok(core) => {
                    backoff.reset();
                    self.core.store(Some(core.clone()));
                    self.state.send_replace(State::Open);
                    let _ = core.topic.subscribe().wait_for(|view| view.gone).await;
                    core.abort_for_deleted_topic();
                    self.state.send_replace(State::Opening(None));
                    self.core.store(None);
                    core.tasks.stop();
                }
                Err(ClientError::Refused(refusal)) if !refusal.reason.is_retryable() => {
                    tracing::warn!(topic = self.topic, %refusal, "a policy's target topic can't be used");
                    self.state.send_replace(State::Refused(refusal));
                    crate::time::sleep(REFUSAL_VALID_FOR).await;
                    self.state.send_replace(State::Idle);
                    self.wanted.notified().await;
                    self.state.send_replace(State::Opening(None));
                }
                Err(error) => {
                    self.state.send_replace(State::Opening(Some(error.to_string())));
                    crate::time::sleep(backoff.next_jittered(parent.cluster.env.random(), None)).await;
                }
            }
        }
    }
}
