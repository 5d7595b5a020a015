//! The failures of the jobs that no Raft group's status shows, for `busbar cluster status`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// What a job is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Duty {
    Heartbeat,
    Deletion,
}

/// Why the last attempt of each job has failed, by the job's duty and name.
#[derive(Default)]
pub(crate) struct FailingJobs(Mutex<BTreeMap<(Duty, String), String>>);

impl FailingJobs {
    pub(crate) fn insert(&self, duty: Duty, job: &str, cause: String) {
        self.0.lock().insert((duty, job.to_owned()), cause);
    }

    pub(crate) fn remove(&self, duty: Duty, job: &str) {
        self.0.lock().remove(&(duty, job.to_owned()));
    }

    /// One cause, if any job with this duty fails.
    pub(crate) fn cause(&self, duty: Duty) -> Option<String> {
        self.0.lock().iter().find(|((of_job, _), _)| *of_job == duty).map(|(_, cause)| cause.clone())
    }
}
