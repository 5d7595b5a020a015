//! Watches the keys with a prefix: their current values, and then each change.
//!
//! Invariant: a caller that applies the events to a map has the keys' values as of the watch's position. Where the log
//! can't give the changes up to there, the watch says [`KeyEvent::Reset`].

use std::{collections::VecDeque, fmt};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};

use super::{
    position::WatchPosition,
    reader::{Reader, Stop},
    values::Selection,
};
use crate::{
    error::KeyError,
    keys::{KeyRecord, Keys},
    resilience::RETRY_BACKOFF,
    time,
};

/// What a [`KeyWatch`] reports.
#[derive(Clone, Debug)]
pub enum KeyEvent {
    /// The key has this record: its current one, or a new one.
    Put(KeyRecord),
    /// The key was deleted by this tombstone, or has expired.
    Delete(KeyRecord),
    /// The events so far reflect each write that was acknowledged before the watch began, or began again.
    CaughtUp,
    /// Forget all keys. Their current values follow, and then `CaughtUp`. This happens if compaction has removed a
    /// tombstone before the watch read it, if retention or a trim has removed records (within 30 s), or if the topic was
    /// created again or restored.
    Reset,
}

/// A watch of keys, from [`Keys::watch`] or [`Keys::watch_key`]. It begins with the first call of [`Self::next`], and
/// reads only a few megabytes ahead of its caller.
#[must_use = "a watch reads nothing until next() is called"]
pub struct KeyWatch {
    keys: Keys,
    selection: Selection,
    /// Holds the read in progress, so that a dropped call of `next` loses nothing.
    steps: Option<BoxStream<'static, Result<Step, KeyError>>>,
    /// The step whose events are being returned.
    step: Option<Step>,
    position: Option<WatchPosition>,
}

/// Events, and the position after the last of them.
struct Step {
    events: VecDeque<KeyEvent>,
    end: WatchPosition,
}

impl Keys {
    /// Watches the keys that start with `prefix`. The watch gives their current records, ordered by key, then
    /// [`KeyEvent::CaughtUp`], and then each change, in order for each key. A watch that lags may skip a value that
    /// compaction has already replaced with a later one.
    ///
    /// ```no_run
    /// # async fn example(config: busbar_client::Keys) -> Result<(), busbar_client::KeyError> {
    /// use busbar_client::KeyEvent;
    ///
    /// let mut depots = config.watch("depot/");
    /// loop {
    ///     match depots.next().await? {
    ///         KeyEvent::Put(depot) => println!("{:?} = {:?}", depot.key(), depot.value()),
    ///         KeyEvent::Delete(depot) => println!("{:?} is gone", depot.key()),
    ///         KeyEvent::CaughtUp => println!("these are all"),
    ///         KeyEvent::Reset => println!("forget them; the current ones follow"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> KeyWatch {
        let selection = Selection::new(prefix.as_ref());
        KeyWatch { keys: self.clone(), selection, steps: None, step: None, position: None }
    }

    /// As [`Self::watch`], for exactly one key.
    pub fn watch_key(&self, key: impl AsRef<[u8]>) -> KeyWatch {
        let mut watch = self.watch(key);
        watch.selection.is_exact = true;
        watch
    }
}

impl KeyWatch {
    /// The limit for the current records, which the watch holds until it has returned them. Each counts with about 200
    /// bytes of overhead. Beyond it, the watch fails with [`KeyError::TooLarge`]. Default 256 MiB.
    pub fn memory_bytes(mut self, memory_bytes: usize) -> Self {
        self.selection.memory_bytes = memory_bytes;
        self
    }

    /// Begins with the changes after the [position](Self::position) of a watch of the same keys, and not with the
    /// current values. If the log no longer has those changes, [`KeyEvent::Reset`] says so.
    pub fn resume_from(self, position: WatchPosition) -> Self {
        Self { steps: None, step: None, position: Some(position), ..self }
    }

    /// The position after the events that were returned. `None` while the watch gives the current values, which is until
    /// it has returned their `CaughtUp`.
    pub fn position(&self) -> Option<&WatchPosition> {
        self.position.as_ref()
    }

    /// Waits for the next event. Once the watch has begun, it waits through outages. Cancel safe.
    ///
    /// # Errors
    /// As [`Keys::list`], and if the topic is deleted. A later call continues where the watch was.
    pub async fn next(&mut self) -> Result<KeyEvent, KeyError> {
        loop {
            if let Some(event) = self.next_of_step() {
                return Ok(event);
            }

            let steps = self.steps.get_or_insert_with(|| steps(&self.keys, &self.selection, self.position.clone()));
            self.step = steps.next().await.transpose()?;
        }
    }

    /// The events as a stream. It ends after its first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<KeyEvent, KeyError>> {
        let step = async |mut watch: Self| Ok::<_, KeyError>(Some((watch.next().await?, watch)));
        stream::try_unfold(self, step).boxed()
    }

    fn next_of_step(&mut self) -> Option<KeyEvent> {
        let event = self.step.as_mut()?.events.pop_front();
        match (&event, &mut self.position) {
            (Some(KeyEvent::Reset), position) => *position = None,
            (Some(KeyEvent::Put(record) | KeyEvent::Delete(record)), Some(position)) => {
                position.advance(record.partition(), record.offset() + 1);
            }
            _ => {}
        }

        if let Some(finished) = self.step.take_if(|step| step.events.is_empty()) {
            self.position = Some(finished.end);
        }
        event
    }
}

impl fmt::Debug for KeyWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyWatch").field("topic", &self.keys.topic()).finish_non_exhaustive()
    }
}

fn steps(
    keys: &Keys,
    selection: &Selection,
    from: Option<WatchPosition>,
) -> BoxStream<'static, Result<Step, KeyError>> {
    let follower = Follower {
        keys: keys.clone(),
        selection: selection.clone(),
        reader: None,
        position: from,
        is_overtaken: false,
        has_begun: false,
        has_caught_up: false,
    };
    stream::unfold(follower, async |mut follower: Follower| Some((follower.next().await, follower))).boxed()
}

/// Replaces a watch's reader whenever that stops.
struct Follower {
    keys: Keys,
    selection: Selection,
    reader: Option<Reader>,
    /// The end of the last step. `None` if the next step loads the current values.
    position: Option<WatchPosition>,
    /// The caller has values that the next load replaces.
    is_overtaken: bool,
    has_begun: bool,
    has_caught_up: bool,
}

impl Follower {
    async fn next(&mut self) -> Result<Step, KeyError> {
        let mut backoff = RETRY_BACKOFF;
        loop {
            match self.read().await {
                Ok(step) => return Ok(step),
                Err(Stop::Overtaken) => self.is_overtaken |= self.position.take().is_some(),
                Err(Stop::Failed(error)) if self.has_begun && error.is_retryable() => {
                    tracing::warn!(topic = self.keys.topic(), %error, "a watch of keys can't read; retrying");
                }
                Err(Stop::Failed(error)) => return Err(error),
            }
            let random = self.keys.topics.cluster.env.random();
            time::sleep(backoff.next_jittered(random, None)).await;
        }
    }

    /// After a failure the reader is dropped, because it may have passed records that no step has.
    async fn read(&mut self) -> Result<Step, Stop> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => Reader::open(&self.keys, &self.selection, self.position.clone()).await?,
        };
        self.has_begun = true;

        let mut events = VecDeque::new();
        if self.position.is_none() {
            let values = reader.load().await?;
            events.extend(std::mem::take(&mut self.is_overtaken).then_some(KeyEvent::Reset));
            events.extend(values.into_records().map(|record| KeyEvent::Put(reader.versioned(record))));
            self.has_caught_up = false;
        } else if self.has_caught_up || !reader.has_caught_up() {
            let event =
                |record: KeyRecord| if record.is_null() { KeyEvent::Delete(record) } else { KeyEvent::Put(record) };
            events.extend(reader.changes().await?.into_iter().map(event));
        }
        if !self.has_caught_up && reader.has_caught_up() {
            self.has_caught_up = true;
            events.push_back(KeyEvent::CaughtUp);
        }

        let end = reader.position.clone();
        self.position = Some(end.clone());
        self.reader = Some(reader);
        Ok(Step { events, end })
    }
}
