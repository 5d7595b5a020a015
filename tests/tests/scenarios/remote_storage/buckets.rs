//! What the broker expects of a bucket, and the messages for wrong settings.

use anyhow::{Context as _, ensure};
use busbar_bucket::{SystemBuckets, mark_directory};
use busbar_env::{
    Bucket, BucketError, Buckets as _,
    bucket::{LIST_NAMES_MAX, Listed},
};
use busbar_tests::{
    cli::Busbar,
    minio::{BUCKET_URL, KEY_ID, Minio, REGION},
    process::{ProcessCluster, SMALL_LOG},
    wait::eventually,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::LIMIT;

const WRONG_SECRET: &str = "a-wrong-secret";

async fn check_reads(bucket: &dyn Bucket) -> anyhow::Result<()> {
    bucket.put("a/object", vec!["replaced".into()]).await?;
    bucket.put("a/object", vec!["0123".into(), Bytes::new(), "456789".into()]).await?;
    ensure!(bucket.get("a/object", 10).await? == "0123456789");
    ensure!(bucket.list("a", None).await?.objects == [Listed { name: "object".to_owned(), bytes: 10 }]);
    ensure!(bucket.get_range("a/object", 3..10).await? == "3456789");
    for result in [
        bucket.get("a/object", 9).await,
        bucket.get_range("a/object", 3..11).await,
        bucket.get_range("a/object", 10..11).await,
    ] {
        ensure!(matches!(result, Err(BucketError::Damaged(_))), "{result:?}");
    }
    bucket.delete(vec!["a/object".into(), "b/never".into()]).await?;
    for result in [bucket.get("a/object", 10).await, bucket.get_range("a/object", 0..1).await] {
        ensure!(matches!(result, Err(BucketError::Missing(_))), "{result:?}");
    }
    Ok(())
}

async fn check_lists(bucket: &dyn Bucket) -> anyhow::Result<()> {
    // `-` sorts before `/`, and `0` after it.
    let mut names: Vec<_> =
        (0..LIST_NAMES_MAX).map(|n| format!("x/{n}")).chain(["x-y/z".into(), "x0".into()]).collect();
    names.sort();
    let paths: Vec<_> = names.iter().map(|name| format!("d/{name}")).chain(["d2/beside".into()]).collect();
    stream::iter(&paths).map(|path| bucket.put(path, vec![])).buffer_unordered(16).try_collect::<()>().await?;
    let (first, second) = names.split_at(LIST_NAMES_MAX);
    let list = async |dir, after| {
        let objects = bucket.list(dir, after).await?.collect_sorted().await?;
        anyhow::Ok(objects.into_iter().map(|it| it.name).collect::<Vec<_>>())
    };
    ensure!(list("d", None).await? == names);
    ensure!(list("d", first.last().map(String::as_str)).await? == second);
    ensure!(list("", Some("d/x/a")).await? == ["d/x0", "d2/beside"]);
    for (dir, expected) in [("d", ["x", "x-y"]), ("", ["d", "d2"])] {
        let mut found = bucket.list_dirs(dir).await?;
        found.sort();
        ensure!(found == expected, "the directories under '{dir}' are {found:?}");
    }
    bucket.delete(paths).await?;
    ensure!(list("d", None).await?.is_empty());
    ensure!(bucket.list_dirs("").await?.is_empty());
    Ok(())
}

#[tokio::test]
#[ignore = "needs an optimised build"]
async fn a_directory_keeps_the_contract() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    mark_directory(dir.path())?;
    let bucket = SystemBuckets::default().open(&format!("file://{}", dir.path().display()))?;
    check_reads(&*bucket).await?;
    check_lists(&*bucket).await
}

/// Checks that each kind of request is unavailable, with a message of one line that has `cause` and no key.
async fn check_refused(buckets: &SystemBuckets, url: &str, cause: &str) -> anyhow::Result<()> {
    let errors = match buckets.open(url) {
        Err(error) => vec![Some(error)],
        Ok(bucket) => vec![
            bucket.get("a", 1).await.err(),
            bucket.put("a", vec![]).await.err(),
            bucket.list("", None).await.err(),
            bucket.delete(vec!["a".into()]).await.err(),
        ],
    };
    for error in errors {
        let Some(BucketError::Unavailable(message)) = &error else { anyhow::bail!("{cause}: {error:?}") };
        ensure!(message.contains(cause), "{cause}: {message}");
        ensure!(!["\n", KEY_ID, "-secret"].iter().any(|text| message.contains(text)), "{message}");
    }
    Ok(())
}

/// A node's log names the cause, and has no secret at any level.
async fn check_log(minio: &Minio) -> anyhow::Result<()> {
    let variables = [("AWS_SECRET_ACCESS_KEY", WRONG_SECRET), ("BUSBAR_LOG", "trace,openraft=error,h2=off")];
    let settings = [SMALL_LOG, &[("remote.url", BUCKET_URL), ("remote.upload_within_ms", "200")]].concat();
    let cluster = ProcessCluster::start_custom(1, &settings, |node| {
        node.variables = minio.variables();
        node.variables.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        Ok(())
    })
    .await?;
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["topic", "create", "events", "--replicas", "1", "--remote"]).await?;
    busbar.text(&["pub", "events", "stored all the same"]).await?;
    let log = eventually(LIMIT, "the log names the cause", || async {
        Some(cluster.node(1)?.log()).filter(|log| log.contains("the credentials are wrong")).context("not yet")
    })
    .await?;
    let leak = log.lines().find(|line| [WRONG_SECRET, KEY_ID, "Signature="].iter().any(|text| line.contains(text)));
    ensure!(leak.is_none(), "{leak:?}");
    cluster.finish().await
}

#[tokio::test]
#[ignore = "needs MinIO"]
async fn minio_keeps_the_contract_and_wrong_settings_are_named() -> anyhow::Result<()> {
    let mut minio = Minio::start_tls().await?;
    let right = minio.buckets();
    let bucket = right.open(&format!("{BUCKET_URL}/a/prefix"))?;
    check_reads(&*bucket).await?;
    check_lists(&*bucket).await?;

    check_refused(&right, "s3://another", "the bucket another does not exist").await?;
    check_refused(&right, "s3://key:a-secret@history", "can't have a user, a password").await?;
    for (name, value, cause) in [
        ("AWS_SECRET_ACCESS_KEY", WRONG_SECRET, "the credentials are wrong"),
        ("AWS_ACCESS_KEY_ID", "another", "the credentials are wrong"),
        ("AWS_SESSION_TOKEN", WRONG_SECRET, "the session token is wrong"),
    ] {
        let mut wrong = right.clone();
        wrong.variables.push((name.to_owned(), value.to_owned()));
        check_refused(&wrong, BUCKET_URL, cause).await?;
    }
    let elsewhere = SystemBuckets { region: Some("test-2".into()), ..right.clone() };
    check_refused(&elsewhere, BUCKET_URL, "remote.region").await?;
    // The response to a deletion does not name the right one.
    let refused = elsewhere.open(BUCKET_URL)?.get("a", 1).await.err().context("the region was accepted")?;
    ensure!(refused.to_string().ends_with(&format!("set remote.region to {REGION}")), "{refused}");
    let mut untrusting = SystemBuckets { ca_file: None, ..right.clone() };
    untrusting.variables.push(("AWS_ALLOW_INVALID_CERTIFICATES".to_owned(), "true".to_owned()));
    check_refused(&untrusting, BUCKET_URL, "remote.ca_file").await?;
    check_log(&minio).await?;
    minio.kill().await?;
    check_refused(&right, BUCKET_URL, "can't reach https://127.0.0.1").await
}
