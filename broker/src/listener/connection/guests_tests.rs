//! Who is let in, who is sent away and who waits, with a clock that only the test moves.

use super::*;

struct Hand(Mutex<Instant>);

impl Hand {
    fn pass(&self, ms: u64) {
        *self.0.lock() += Duration::from_millis(ms);
    }
}

impl Clock for Hand {
    fn now(&self) -> Instant {
        *self.0.lock()
    }

    fn unix_ms(&self) -> i64 {
        0
    }
}

fn tracker(places: usize) -> (Arc<ConnectionTracker>, Arc<Hand>) {
    let hand = Arc::new(Hand(Mutex::new(Instant::now())));
    let caps = ConnectionLimits { places, unfinished_bytes: 1_000, untaken_bytes: 1_000 };
    (ConnectionTracker::new(caps, hand.clone()), hand)
}

fn enter(tracker: &Arc<ConnectionTracker>) -> Place {
    tracker.enter("somebody".to_owned()).expect("a place")
}

fn is_sent_away(place: &Place) -> bool {
    place.tracked.leave.is_cancelled()
}

#[test]
fn idle_guests_make_place_and_those_at_work_do_not() {
    let (tracker, hand) = tracker(32);
    let at_work = enter(&tracker);
    let _request = at_work.tracked().visit().expect("a request");
    at_work.tracked().record_activity();
    let was_of_use = enter(&tracker);
    was_of_use.tracked().record_activity();
    hand.pass(10);
    let mut silent: Vec<Place> = (0..28).map(|_| enter(&tracker)).collect();
    assert!(silent.iter().all(|place| !is_sent_away(place)), "there are places left");
    hand.pass(10);
    silent.push(enter(&tracker));
    assert_eq!(silent.iter().filter(|place| is_sent_away(place)).count(), 2, "two places are kept free");
    assert!(is_sent_away(&silent[0]) && is_sent_away(&silent[1]), "those that have been silent for longest");
    // A flood: whoever comes gets in as soon as one of those who were sent away has gone.
    for _ in 0..1_000 {
        silent.retain(|place| !is_sent_away(place));
        silent.push(enter(&tracker));
    }
    assert!(!is_sent_away(&at_work) && !is_sent_away(&was_of_use));
    assert!(tracker.door.lock().inside.len() <= 32);
}

#[test]
fn there_are_never_more_guests_than_places() {
    let (tracker, hand) = tracker(3);
    let places: Vec<Place> = (0..3).map(|_| enter(&tracker)).collect();
    let requests: Vec<_> = places.iter().map(|place| place.tracked().visit()).collect();
    places.iter().for_each(|place| place.tracked().record_activity());
    hand.pass(NOBODY_IDLE_MS);
    assert!(tracker.enter("late".to_owned()).is_err() && !places.iter().any(is_sent_away));
    drop(requests);
    hand.pass(NOBODY_IDLE_MS);
    assert!(tracker.enter("late".to_owned()).is_err(), "the place is not free yet");
    let (gone, stay): (Vec<_>, Vec<_>) = places.into_iter().partition(is_sent_away);
    assert_eq!((gone.len(), stay.len()), (1, 2));
    drop(gone);
    enter(&tracker);
}

#[tokio::test]
async fn a_newcomer_waits_until_those_who_make_room_are_gone() {
    let (tracker, hand) = tracker(3);
    let mut places: Vec<Place> = (0..3).map(|_| enter(&tracker)).collect();
    hand.pass(NOBODY_IDLE_MS);
    let late = tracker.admit("late");
    tokio::pin!(late);
    assert!(futures::poll!(&mut late).is_pending());
    places.retain(|place| !is_sent_away(place));
    assert_eq!(places.len(), 2);
    assert!(late.await.is_some());
}

#[test]
fn whoever_keeps_most_for_longest_goes_and_nobody_who_moves() {
    let debt = |number, bytes, age_ms| Debt { number, bytes, age_ms };
    let debts = vec![debt(1, 100, 9_000), debt(2, 1_000, 5_000), debt(3, 5_000, 100), debt(4, 0, 9_000)];
    for (patience_ms, excess, want) in
        [(2_000, 1, vec![2]), (2_000, 1_001, vec![2, 1]), (2_000, 9_999, vec![2, 1]), (0, 9_999, vec![2, 1, 3])]
    {
        assert_eq!(slowest(debts.clone(), patience_ms, excess), want, "{patience_ms} ms, {excess} bytes");
    }
}

#[tokio::test]
async fn memory_is_freed_by_those_who_do_not_take_it() {
    let (tracker, hand) = tracker(9);
    let doorman = tokio::spawn(tracker.clone().keep_room());
    let (stalled, busy) = (enter(&tracker), enter(&tracker));
    let kept = stalled.tracked().hold(Wait::Untaken, 900);
    hand.pass(1_000);
    let taken = busy.tracked().hold(Wait::Untaken, 200);
    let waiting = tokio::time::timeout(Duration::from_millis(500), busy.tracked().room()).await;
    assert!(waiting.is_err(), "the limit is passed");
    assert!(is_sent_away(&stalled) && !is_sent_away(&busy));
    drop(kept);
    busy.tracked().room().await;
    drop(taken);
    assert_eq!(tracker.untaken.bytes.load(Relaxed), 0);
    doorman.abort();
}

#[test]
fn taking_a_little_does_not_excuse_leaving_the_rest() {
    let (tracker, hand) = tracker(9);
    let (stalled, slow) = (enter(&tracker), enter(&tracker));
    let _left = stalled.tracked().hold(Wait::Untaken, 600);
    let mut waiting: Vec<_> = (0..30).map(|_| slow.tracked().hold(Wait::Untaken, 10)).collect();
    let patience_ms = tracker.untaken.patience_ms();
    for _ in 0..30 {
        hand.pass(patience_ms / 10);
        drop(stalled.tracked().hold(Wait::Untaken, 2));
        waiting.pop();
        waiting.push(slow.tracked().hold(Wait::Untaken, 10));
    }
    tracker.send_slow_away(Wait::Untaken);
    assert!(is_sent_away(&stalled) && !is_sent_away(&slow));
}

#[test]
fn a_window_that_was_granted_when_there_was_more_room_is_taken_back() {
    let (tracker, hand) = tracker(64);
    let places: Vec<Place> = (0..32).map(|_| enter(&tracker)).collect();
    for place in &places {
        hand.pass(1_000);
        assert_eq!(place.tracked().grant_window(), 16 << 20, "the others have said nothing");
    }
    places.iter().for_each(|place| place.tracked().record_activity());
    let stay = places.iter().filter(|place| !is_sent_away(place)).count();
    assert_eq!(stay, 10, "nine that took their time, and the one that came in this moment");
    let evicted = places.iter().find(|place| is_sent_away(place)).expect("one of them");
    let _request = evicted.tracked().visit();
    assert!(evicted.tracked().may_say_farewell(), "its first request is refused, and it should hear that");
    drop(places);
    assert_eq!(enter(&tracker).tracked().grant_window(), 16 << 20);
}
