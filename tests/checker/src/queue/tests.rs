//! Each rule finds its anomaly, and accepts what a queue may do.

use super::*;

/// Job 0 is acknowledged, and job 1 rejected. They have one key.
fn held(job: usize, received: f64, finished: f64) -> Delivery {
    let action = Some([Action::Ack, Action::Reject][job]);
    let asked = Some(received - 0.1);
    Delivery { job, asked, received, action, finished: Some(finished), ..Delivery::default() }
}

fn confirmed(job: usize, received: f64, finished: f64) -> Delivery {
    Delivery { confirmed: Some(finished + 0.1), applied: true, ..held(job, received, finished) }
}

fn letter(job: usize) -> DeadLetter {
    DeadLetter { job, is_intact: true, attempts: 1, stored: 100.0 }
}

fn history(deliveries: impl Into<Vec<Delivery>>) -> History {
    let job = |offset| Job { offset: Some(offset), key: Some("k".into()), available: Some(0.0), ..Job::default() };
    History {
        key_order: true,
        lease: 5.0,
        jobs: vec![job(0), job(1)],
        deliveries: deliveries.into(),
        dead_letters: vec![letter(1)],
        wait_max: 1.0,
        ..History::default()
    }
}

fn clean() -> History {
    history([confirmed(0, 10.0, 11.0), confirmed(1, 20.0, 21.0)])
}

fn rules(history: &History) -> Vec<Rule> {
    let mut rules: Vec<Rule> = check(history).into_iter().map(|violation| violation.rule).collect();
    rules.dedup();
    rules
}

#[test]
fn a_job_may_come_again_without_a_confirmation_or_after_its_lease() {
    let last = confirmed(1, 9.0, 10.0);
    assert_eq!(rules(&history([held(0, 1.0, 2.0), confirmed(0, 3.0, 4.0), last.clone()])), []);
    assert_eq!(rules(&history([held(0, 1.0, 20.0), confirmed(0, 7.0, 8.0), last])), []);
    assert_eq!(rules(&History { dead_letters: vec![letter(1); 2], ..clean() }), []);
}

#[test]
fn repetitions_and_overlaps_are_found() {
    let last = confirmed(1, 9.0, 10.0);
    let twice = history([confirmed(0, 1.0, 2.0), confirmed(0, 3.0, 4.0), last.clone()]);
    assert_eq!(rules(&twice), [Rule::Repeated, Rule::FinishedTwice]);
    assert_eq!(rules(&history([held(0, 1.0, 3.0), held(0, 2.0, 4.0), last.clone()])), [Rule::Overlap]);
    let extended = Delivery { extended_until: Some(9.0), ..held(0, 1.0, 20.0) };
    assert_eq!(rules(&history([extended, held(0, 7.0, 8.0), last])), [Rule::Overlap]);
}

#[test]
fn a_wrong_order_and_an_early_delivery_are_found() {
    assert_eq!(rules(&history([held(1, 1.0, 2.0), held(0, 3.0, 4.0)])), [Rule::KeyNotFree, Rule::Overtaken]);
    let mut delayed = history([held(1, 1.0, 2.0), held(0, 3.0, 4.0)]);
    delayed.jobs[0].is_delayed = true;
    assert_eq!(rules(&delayed), []);
    delayed.jobs[0].not_before = Some(3.5);
    assert_eq!(rules(&delayed), [Rule::Early]);
}

#[test]
fn a_job_is_lost_unless_its_removal_is_reported() {
    assert_eq!(rules(&History { dead_letters: Vec::new(), ..clean() }), [Rule::Lost]);
    let mut removed = history([confirmed(1, 1.0, 2.0)]);
    removed.jobs[0].is_removed = true;
    assert_eq!(rules(&removed), [Rule::Lost]);
    assert_eq!(rules(&History { dropped: 1, ..removed }), []);
}

#[test]
fn a_dead_letter_needs_its_jobs_content_and_a_cause() {
    let with = |dead_letters| rules(&History { dead_letters, ..clean() });
    assert_eq!(with(vec![letter(1), letter(0)]), [Rule::WrongDeadLetter]);
    assert_eq!(with(vec![DeadLetter { is_intact: false, ..letter(1) }]), [Rule::WrongDeadLetter]);
    assert_eq!(with(vec![letter(1), letter(2)]), [Rule::Foreign]);
    let lost = |is_alone| {
        let vanished = Delivery { action: None, finished: None, attempt: 1, is_alone, ..held(1, 94.0, 0.0) };
        rules(&History { deliveries_max: Some(1), ..history([confirmed(0, 1.0, 2.0), vanished]) })
    };
    assert_eq!((lost(true), lost(false)), (vec![], vec![Rule::WrongDeadLetter]));
}

#[test]
fn a_wait_is_in_vain_only_while_a_due_job_has_a_free_key() {
    let stalled = |asked: f64| {
        let waits = vec![Wait { asked, ended: asked + 1.0 }];
        Vec::from_iter(check(&History { waits, ..clean() }).into_iter().map(|violation| violation.jobs))
    };
    assert_eq!([0.5, 5.0, 10.5, 15.0, 30.0].map(stalled), [vec![], vec![vec![0]], vec![], vec![vec![1]], vec![]]);
}
