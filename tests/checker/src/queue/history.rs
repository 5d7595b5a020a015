//! What the producers and workers of a queue have seen. All times are seconds on one clock.

use serde::Deserialize;

/// One run of a queue, which has finished all its jobs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct History {
    /// Whether a key's jobs go one at a time.
    pub key_order: bool,
    /// The time of a lease.
    pub lease: f64,
    /// The deliveries after which a job is given up, if there is a limit.
    pub deliveries_max: Option<u32>,
    /// The other lists name a job by its index here.
    pub jobs: Vec<Job>,
    /// In any order.
    pub deliveries: Vec<Delivery>,
    /// One job may have several.
    pub dead_letters: Vec<DeadLetter>,
    /// The jobs that the queue reports as dropped.
    pub dropped: usize,
    /// When workers waited in vain, although nothing was broken.
    pub waits: Vec<Wait>,
    /// How long a job may take to reach a waiting worker.
    pub wait_max: f64,
}

/// A record of the queue's topic.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Job {
    /// `None` if it is not known to be stored. Jobs with one key have one partition.
    pub offset: Option<u64>,
    /// Its key.
    pub key: Option<String>,
    /// It has a delivery time, so it may be overtaken.
    pub is_delayed: bool,
    /// It must not be delivered before this time.
    pub not_before: Option<f64>,
    /// From this time on it is stored and due, and has no lease that the history lacks.
    pub available: Option<f64>,
    /// Retention has removed its record by the end of the run.
    pub is_removed: bool,
}

/// What a worker has said about a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The job is done.
    Ack,
    /// It has failed.
    Nack,
    /// It is to be a dead letter.
    Reject,
    /// It was not tried, or its failure does not count.
    Release,
}

/// A lease that a worker has received.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Delivery {
    /// The job.
    pub job: usize,
    /// When the request for it began, unless the client hides that.
    pub asked: Option<f64>,
    /// When the worker had it.
    pub received: f64,
    /// If an extension was confirmed: the time until which that certainly runs.
    pub extended_until: Option<f64>,
    /// Its number among the deliveries that count; 0 if that is not known.
    pub attempt: u32,
    /// The worker held no other job.
    pub is_alone: bool,
    /// The settlement, if the worker has sent one.
    pub action: Option<Action>,
    /// Just before that was sent.
    pub finished: Option<f64>,
    /// When the worker learned that the job needs no more work.
    pub confirmed: Option<f64>,
    /// The settlement is known to have had an effect.
    pub applied: bool,
    /// It is known to have had none.
    pub refused: bool,
    /// Unless the job is finished, it is due again by this time.
    pub due_again: Option<f64>,
}

/// A record of the dead-letter topic.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DeadLetter {
    /// The job that it names.
    pub job: usize,
    /// It has that job's key, value and place.
    pub is_intact: bool,
    /// The deliveries that it reports.
    pub attempts: u32,
    /// When it was made.
    pub stored: f64,
}

/// A request for jobs that has got none.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// When it began.
    pub asked: f64,
    /// When it ended.
    pub ended: f64,
}
