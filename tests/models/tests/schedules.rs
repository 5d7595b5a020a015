//! Runs each model under thousands of schedules. Half are uniformly random. The other half use PCT with few priority
//! changes, which finds bugs that need a thread to pause at one point. A failure prints its schedule for
//! `shuttle::replay`.

use busbar_models::{buffer_pools, caches, channels, queues};

const SCHEDULES: usize = 4_000;
/// The PCT depth.
const PCT_DEPTH: usize = 3;

macro_rules! models {
    ($($model:ident = $run:path;)*) => {
        $(#[test]
        fn $model() {
            shuttle::check_random($run, SCHEDULES / 2);
            shuttle::check_pct($run, SCHEDULES / 2, PCT_DEPTH);
        })*
    };
}
models! {
    channel_delivers_all_in_order = channels::everything_arrives_in_order;
    channel_senders_fail_without_a_receiver = channels::senders_fail_when_the_receiver_is_dropped;
    channel_closes_with_its_last_sender = channels::dropping_the_last_sender_closes_the_channel;
    queue_admits_every_waiter = queues::every_waiter_is_admitted;
    queue_without_a_writer_releases_its_waiters = queues::waiters_are_released_when_the_writer_exits;
    cache_counts_what_it_holds = caches::the_byte_count_matches_the_entries;
    buffer_pool_admits_every_waiter = buffer_pools::records_of_a_stalled_partition_are_admitted_in_order;
}
