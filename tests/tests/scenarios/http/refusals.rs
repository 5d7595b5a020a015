//! Requests that would do something other than their caller meant, over HTTP and with the command.

use busbar_tests::{cli::Busbar, http::HTTP_PORT, process::ProcessCluster};

use super::{RECORDS, prepare};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn a_mistaken_request_is_refused_with_its_cause() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let (_client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];
    let busbar = Busbar::new(cluster.servers());
    busbar.text(&["pub", "t", "job"]).await?;
    busbar.text(&["group", "set", "q", "--topic", "t", "--lease", "10m"]).await?;

    let long = "x".repeat(40_000);
    for (line, cause) in [
        ("sub t --group q --until end", "--queue"),
        ("pub t -H busbar-deliver-at=1900000000 x", "Unix seconds"),
        ("pub t -H busbar-deliver-at=2040-01-01T00:00:00Z x", "Unix milliseconds"),
        ("pub t --deliver-at 1900000000 x", "write a time such as"),
        (&format!("topic create large --set retention.ms={long}"), "the request is too large"),
    ] {
        let output = busbar.run(&Vec::from_iter(line.split(' '))).await?;
        assert!(output.stderr.contains(cause), "{line:.60}: {output:?}");
        assert!(output.success().is_err(), "{line:.60}");
    }

    let large = format!(r#"{{"name":"large","configs":{{"retention.ms":"{long}"}}}}"#);
    node.post("/v1/topics", &[], large).await?.problem(400, "INVALID_ARGUMENT")?;
    let header = format!("Busbar-Header-Long: {}", long.repeat(2));
    node.post(RECORDS, &[&header], "a").await?.problem(431, "INVALID_ARGUMENT")?;
    node.post("/v1/groups/q/pull", &[], r#"{"topics":["t"]}"#).await?.problem(409, "GROUP_ACTIVE")?;

    let pulled = node.post("/v1/groups/q/pull", &[], r#"{"topics":["t"],"queue":true,"max":9}"#).await?.json()?;
    assert_eq!(pulled["deliveries"].as_array().map(Vec::len), Some(1), "{pulled}");
    assert!(pulled["deliveries"][0]["lease_ms"].as_u64() > Some(300_000), "{pulled}");
    cluster.finish().await
}
