//! Updates of a key: conflicts, tombstones, lost starts of histories, and unknown outcomes.

use busbar_client::{
    Cleanup, Client, Job, KeyError, Keys, Record, StartAt, TopicOptions, Update, UpdateError, testing::TestBroker,
};
use futures::future::{join_all, try_join_all};

async fn topic(cleanup: Cleanup) -> anyhow::Result<(TestBroker, Client, Keys)> {
    let broker = TestBroker::start();
    let client = broker.client().await;
    client.ensure_topic("t", TopicOptions { key_index: true, cleanup, ..TopicOptions::default() }).await?;
    let keys = client.keys("t");
    Ok((broker, client, keys))
}

async fn put(keys: &Keys, values: &[&'static str]) -> anyhow::Result<()> {
    for &value in values {
        let record = if value.is_empty() { Record::tombstone("k") } else { Record::new(value).key("k") };
        keys.publish_if([record], []).await?;
    }
    Ok(())
}

fn text(history: &[Job]) -> String {
    history.iter().map(|record| String::from_utf8_lossy(record.value())).collect()
}

/// The values that a decision gets, joined.
async fn seen(update: Update) -> Result<String, UpdateError> {
    let mut values = String::new();
    let look = |history: &[Job]| {
        values = text(history);
        Ok::<_, UpdateError>(None)
    };
    assert_eq!(update.run(look).await?, None);
    Ok(values)
}

/// Appends the length of the history.
fn count(history: &[Job]) -> Result<[Record; 1], UpdateError> {
    Ok([Record::new(history.len().to_string())])
}

#[tokio::test(start_paused = true)]
async fn each_of_many_concurrent_updates_sees_all_earlier_ones() -> anyhow::Result<()> {
    let (_broker, _client, keys) = topic(Cleanup::Delete).await?;
    let versions = try_join_all((0..40).map(|_| keys.update("k").run(count))).await?;

    let expected: String = (0..40).map(|number| number.to_string()).collect();
    assert_eq!(seen(keys.update("k")).await?, expected);
    assert_eq!(versions.into_iter().max(), Some(keys.version("k").await?));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_attempts_are_bounded() -> anyhow::Result<()> {
    let (broker, _client, keys) = topic(Cleanup::Delete).await?;
    let rival = broker.client().await.keys("t");
    // Both clients have opened the topic, so that both load it before either publishes.
    for keys in [&keys, &rival] {
        keys.get("k").await?;
    }
    let results = join_all([&keys, &rival].map(|keys| keys.update("k").max_attempts(1).run(count))).await;

    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(matches!(errors[..], [UpdateError::Conflict { attempts: 1 }]), "{errors:?}");
    assert_eq!(seen(keys.update("k")).await?, "0");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_history_starts_after_the_last_tombstone_and_spans_pages() -> anyhow::Result<()> {
    let (_broker, _client, keys) = topic(Cleanup::Delete).await?;
    put(&keys, &["a", "", "b", ""]).await?;
    assert_eq!(seen(keys.update("k")).await?, "");
    keys.update("k").run(count).await?;

    keys.publish_if((0..1500).map(|_| Record::new("x").key("k")), []).await?;
    put(&keys, &["z"]).await?;
    assert_eq!(seen(keys.update("k")).await?, format!("0{}z", "x".repeat(1500)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_that_wins_a_conflict_empties_the_losers_history() -> anyhow::Result<()> {
    let (_broker, _client, keys) = topic(Cleanup::Delete).await?;
    put(&keys, &["a", "b"]).await?;
    let delete_or_create = |history: &[Job]| {
        Ok::<_, UpdateError>([if history.is_empty() { Record::new("new") } else { Record::tombstone("k") }])
    };
    try_join_all((0..2).map(|_| keys.update("k").run(delete_or_create))).await?;
    assert_eq!(seen(keys.update("k")).await?, "new");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_compacted_topic_gives_the_last_record_also_after_a_conflict() -> anyhow::Result<()> {
    let (_broker, _client, keys) = topic(Cleanup::Compact).await?;
    put(&keys, &["a", "b"]).await?;
    let extend = |history: &[Job]| Ok::<_, UpdateError>([Record::new(text(history) + "+")]);
    try_join_all((0..3).map(|_| keys.update("k").run(extend))).await?;
    assert_eq!(seen(keys.update("k")).await?, "b+++");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_trimmed_history_needs_consent_or_a_later_tombstone() -> anyhow::Result<()> {
    let (_broker, client, keys) = topic(Cleanup::Delete).await?;
    put(&keys, &["a", "b"]).await?;
    client.admin().trim_topic("t", StartAt::Latest).run().await?;

    for retained in ["", "c"] {
        let refused = keys.update("k").run(count).await;
        assert!(matches!(refused, Err(UpdateError::Truncated { log_start: 2 })), "{refused:?}");
        assert_eq!(seen(keys.update("k").accept_truncated_history()).await?, retained);
        put(&keys, &["c"]).await?;
    }

    put(&keys, &["", "d"]).await?;
    assert_eq!(seen(keys.update("k")).await?, "d");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_reported_and_not_decided_again() -> anyhow::Result<()> {
    let (broker, _client, keys) = topic(Cleanup::Delete).await?;
    put(&keys, &["a"]).await?;
    broker.lose_acknowledgements("t");
    let error = keys.update("k").run(count).await.unwrap_err();
    assert!(matches!(error, UpdateError::Key(KeyError::Unknown(_))), "{error:?}");
    assert!(!error.has_no_side_effects());

    broker.recover();
    assert_eq!(seen(keys.update("k")).await?, "a1");
    Ok(())
}

#[cfg(feature = "prost")]
#[tokio::test(start_paused = true)]
async fn messages_are_decoded_and_a_malformed_one_fails_the_update() -> anyhow::Result<()> {
    let (_broker, _client, keys) = topic(Cleanup::Delete).await?;
    let double = |history: &[busbar_client::Protobuf<u64>]| {
        Ok::<_, UpdateError>([Record::protobuf(&history.last().map_or(1, |last| last.0 * 2))])
    };
    try_join_all((0..4).map(|_| keys.update("k").run(double))).await?;
    assert_eq!(keys.get("k").await?.expect("a record").protobuf::<u64>()?, Some(8));

    put(&keys, &["\u{7f}"]).await?;
    let refused = keys.update("k").run(double).await;
    assert!(matches!(refused, Err(UpdateError::Key(KeyError::Decode { .. }))), "{refused:?}");
    Ok(())
}
