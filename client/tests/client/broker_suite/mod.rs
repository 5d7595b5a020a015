//! What an application may expect of a broker. The in-memory broker runs it here, and a real one in the scenario
//! `in_memory_broker`, so that they can't drift apart.
//!
//! Each case has a name for its topics and groups, so that several run at once on one broker.

mod groups;
mod keys;
mod patterns;
mod queues;
mod reading;
mod replays;
mod topics;
mod transactions;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::{
    Client, ConsumedRecord, DeadLetterFilter, DeadLetterRecord, GroupConsumer, Received, Record, TopicOptions,
};
use futures::{StreamExt as _, future::LocalBoxFuture, stream};

/// This time limit leaves room for a machine that stalls.
const LIMIT: Duration = Duration::from_secs(120);
/// A real node creates topics one after another. With all cases at once, each would wait for the topics of all.
const CONCURRENT_CASES: usize = 8;
const SHORT: Duration = Duration::from_millis(20);

macro_rules! cases {
    ($client:expr; $($module:ident: $($case:ident),+;)+) => {
        [$($((stringify!($case), Box::pin($module::$case($client, stringify!($case))) as LocalBoxFuture<'_, _>)),+),+]
    };
}

pub(crate) async fn run(client: &Client) -> anyhow::Result<()> {
    let cases = cases! { client;
        topics: topics_are_checked_and_described, a_new_topic_inherits_nothing, records_keep_their_parts,
            a_named_producer_fences_the_last, an_id_is_published_once, a_request_gets_its_reply,
            a_request_fails_without_a_responder,
            a_record_that_could_never_be_delivered_is_refused;
        groups: a_group_resumes_at_its_commit, members_share_the_topics_that_they_read, a_silent_member_is_replaced,
            a_group_stores_its_filter, a_record_is_lag_only_when_it_is_due,
            dead_letters_are_stored_and_replayed, a_trim_reaches_the_records_that_wait_for_a_retry;
        keys: a_publish_needs_all_its_conditions, one_of_many_writers_wins, a_history_comes_in_pages,
            an_idempotency_key_covers_the_conditions, only_an_indexed_topic_has_versions,
            a_put_or_delete_may_have_a_condition, only_a_store_has_timers, keys_are_listed_and_watched_by_prefix;
        patterns: a_group_follows_its_pattern, a_queue_follows_its_pattern, a_pull_follows_its_pattern,
            a_reader_follows_its_pattern, a_pattern_leaves_out_dead_letters_and_replies,
            a_topic_with_records_is_not_hidden_by_a_choice, the_start_applies_only_when_a_group_begins,
            a_topic_that_came_during_a_restart_is_read_whole, a_suffix_hides_a_topic_only_with_its_origin;
        queues: a_job_is_leased_to_one_worker, a_job_is_retried_after_its_delay, an_expired_lease_is_lost,
            jobs_that_fail_become_dead_letters, keys_stay_in_order, settings_change_together,
            settings_keep_members_out_until_they_are_reset,
            an_outage_uses_up_no_deliveries, one_failing_job_starts_the_grace_period;
        reading: a_table_follows_values_and_tombstones, a_table_waits_for_open_transactions,
            a_backlog_ends_without_a_last_record, the_lag_is_unknown_or_right,
            records_are_found_by_offset_and_from_the_end;
        replays: only_the_failing_group_gets_a_replay, a_replay_waits_for_its_key, only_the_failing_queue_gets_a_replay,
            a_replay_passes_a_changed_filter,
            a_queues_replay_waits_for_its_key, a_replay_to_the_topic_names_the_other_groups;
        transactions: readers_get_only_committed_records, an_acknowledgement_follows_its_transaction,
            a_new_instance_aborts_the_last, an_open_transaction_times_out;
    };
    let runs = cases.map(async |(name, case)| {
        let result = tokio::time::timeout(LIMIT, case).await.context("it hangs").flatten();
        result.err().map(|error| format!("{name}: {error:#}"))
    });
    let results: Vec<_> = stream::iter(runs).buffer_unordered(CONCURRENT_CASES).collect().await;
    let failures: Vec<_> = results.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn options(partitions: u32) -> TopicOptions {
    TopicOptions { partitions, replicas: 1, ..TopicOptions::default() }
}

/// Creates a topic with one partition and these records.
async fn topic_with(
    client: &Client,
    topic: &str,
    records: impl IntoIterator<Item: Into<Record>>,
) -> anyhow::Result<()> {
    client.admin().create_topic(topic, options(1)).await?;
    let producer = client.producer(topic).build().await?;
    for record in records {
        drop(producer.send(record).await?);
    }
    Ok(producer.close().await?)
}

async fn next(consumer: &mut GroupConsumer) -> anyhow::Result<Received> {
    consumer.next().await?.context("the consumer has ended")
}

fn text(record: &ConsumedRecord) -> String {
    String::from_utf8_lossy(record.value()).into_owned()
}

async fn until(mut holds: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    while !holds().await? {
        tokio::time::sleep(SHORT).await;
    }
    Ok(())
}

/// Waits until a topic has this many dead letters, and returns them in the order of the originals.
async fn dead_letters(client: &Client, topic: &str, count: usize) -> anyhow::Result<Vec<DeadLetterRecord>> {
    let mut letters = Vec::new();
    until(async || {
        letters.clear();
        let mut reader = client.dead_letters(format!("{topic}.dlq")).read(DeadLetterFilter::all()).await?;
        while let Some(letter) = reader.next().await? {
            letters.push(letter);
        }
        Ok(letters.len() >= count)
    })
    .await?;
    letters.sort_by_key(|letter| letter.metadata().offset);
    Ok(letters)
}

/// The value, the reason and the attempts of each dead letter.
fn summaries(letters: &[DeadLetterRecord]) -> Vec<String> {
    let summary = |it: &DeadLetterRecord| format!("{} {} {:?}", text(it), it.metadata().reason, it.metadata().attempts);
    letters.iter().map(summary).collect()
}
