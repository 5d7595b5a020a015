//! Reports a member's failed deliveries and dead letters to its coordinator, for the console and `busbar top`. A member
//! without failures sends nothing, unless it is `busbar push`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_proto::{
    Offset, limits,
    ops::{ReportFailuresRequest, TopicFailures, traffic_client::TrafficClient},
};
use parking_lot::Mutex;

use crate::group::{control::TopicControl, member::Member, partition::AssignedPartition};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const REASON_BYTES_MAX: usize = 1 << 10;

/// The topic, partition and offset at which a record is stored.
type Position = (Arc<str>, u32, Offset);

/// Why a record's dead letter is not stored yet.
#[derive(Debug)]
pub(in crate::group) struct LetterError {
    pub(in crate::group) text: String,
    /// No retry can help.
    pub(in crate::group) needs_operator: bool,
}

/// The failures in one topic since the last report.
#[derive(Debug, Default)]
pub(in crate::group) struct Unreported {
    failed: AtomicU32,
    dead_letters: AtomicU32,
    /// Records may wait for a dependency. Stays set until a report has said that none does.
    has_unavailable: AtomicBool,
    /// Why each record that waits for its dead letter has none yet. Every report repeats one.
    dead_letter_errors: Mutex<BTreeMap<Position, LetterError>>,
}

impl Unreported {
    pub(in crate::group) fn add_failed(&self, deliveries: usize) {
        if deliveries > 0 {
            self.failed.fetch_add(deliveries.try_into().unwrap_or(u32::MAX), Relaxed);
        }
    }

    pub(in crate::group) fn note_unavailable(&self) {
        self.has_unavailable.store(true, Relaxed);
    }

    fn is_empty(&self) -> bool {
        self.dead_letter_errors.lock().is_empty()
            && self.failed.load(Relaxed) == 0
            && self.dead_letters.load(Relaxed) == 0
            && !self.has_unavailable.load(Relaxed)
    }

    pub(in crate::group) fn add_dead_letter(&self) {
        self.dead_letters.fetch_add(1, Relaxed);
    }

    /// `None` once the record has stopped waiting.
    pub(in crate::group) fn set_dead_letter_error(
        &self,
        owned: &AssignedPartition,
        offset: Offset,
        error: Option<LetterError>,
    ) {
        let mut errors = self.dead_letter_errors.lock();
        match error {
            Some(mut error) => {
                error.text.truncate(error.text.floor_char_boundary(REASON_BYTES_MAX));
                errors.insert(position(owned, offset), error)
            }
            None => errors.remove(&position(owned, offset)),
        };
    }

    pub(super) fn dead_letter_error(&self, owned: &AssignedPartition, offset: Offset) -> Option<String> {
        self.dead_letter_errors.lock().get(&position(owned, offset)).map(|error| error.text.clone())
    }

    /// Describes a record that waits for its dead letter with this kind of error.
    pub(in crate::group) fn waiting_dead_letter(&self, needs_operator: bool) -> Option<String> {
        let errors = self.dead_letter_errors.lock();
        let ((topic, partition, offset), error) = errors.iter().find(|(_, it)| it.needs_operator == needs_operator)?;
        Some(format!("record {topic}/{partition}/{offset} waits for its dead letter: {}", error.text))
    }
}

fn position(owned: &AssignedPartition, offset: Offset) -> Position {
    (owned.topic.clone(), owned.claim.partition.get(), offset)
}

/// Runs until the member stops. A report that fails is dropped: sent late, it would show as a burst.
pub(in crate::group) async fn report(member: Arc<Member>) {
    loop {
        crate::time::sleep(member.cluster.env.idle_interval(REPORT_INTERVAL)).await;

        let mut request = ReportFailuresRequest::default();
        let mut controls = member.controls.all();
        // Push reports its status for every topic, which must not crowd out the topics with failures.
        controls.sort_by_cached_key(|(_, control)| control.unreported.is_empty());
        let reports = controls.iter().filter_map(|(topic, control)| take(&member, topic, control));
        request.topics = reports.take(limits::MEMBER_TOPICS_MAX).collect();
        if request.topics.is_empty() {
            continue;
        }

        request.group.clone_from(&member.options.group);
        let coordinator = {
            let membership = member.membership.lock();
            request.member_id = membership.member_id;
            membership.coordinator.clone()
        };

        if let Some(Ok(channel)) = coordinator.map(|address| member.cluster.pool.channel(&address)) {
            drop(crate::time::timeout(REPORT_INTERVAL, TrafficClient::new(channel).report_failures(request)).await);
        }
    }
}

/// Takes and resets a topic's counts; `None` if there is nothing to report.
fn take(member: &Member, topic: &str, control: &TopicControl) -> Option<TopicFailures> {
    let failed = control.unreported.failed.swap(0, Relaxed);
    let dead_letters = control.unreported.dead_letters.swap(0, Relaxed);
    let push = member.push_status.lock().clone();
    let has_unavailable = control.unreported.has_unavailable.swap(false, Relaxed);
    let dead_letter_error =
        control.unreported.dead_letter_errors.lock().values().next().map(|error| error.text.clone());
    let is_pattern = topic.ends_with('*');
    if is_pattern
        || (failed == 0 && dead_letters == 0 && push.is_none() && !has_unavailable && dead_letter_error.is_none())
    {
        return None;
    }

    let mut failures = TopicFailures::default();
    failures.topic = topic.to_owned();
    failures.failed = failed;
    failures.dead_letters = dead_letters;
    failures.push = push;
    failures.dead_letter_error = dead_letter_error.unwrap_or_default();
    if let Some(producer) = member.dlq.producer(topic)
        && dead_letters > 0
    {
        failures.dead_letter_topic = producer.topic().to_owned();
    }

    if has_unavailable {
        add_unavailable(member, &mut failures);
    }
    if failures.unavailable_records > 0 {
        control.unreported.note_unavailable();
    }
    Some(failures)
}

fn add_unavailable(member: &Member, failures: &mut TopicFailures) {
    for owned in member.partitions() {
        if **owned.source() == *failures.topic
            && let Some((records, reason)) = owned.with_window(|window| window.unavailable()).flatten()
        {
            failures.unavailable_records += records;
            reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].clone_into(&mut failures.unavailable_reason);
        }
    }
}
