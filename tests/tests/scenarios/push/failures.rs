//! An outage makes no dead letter, and a poison record makes one.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use busbar_client::Record;
use busbar_tests::{http, relocate::wipe, wait::eventually};

use super::{LIMIT, QUICK, Setup, shows};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn an_outage_of_any_kind_makes_no_dead_letter_of_a_lone_record_and_is_shown() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    setup.apply(&QUICK.replace("max_deliveries: 2", "max_deliveries: 1")).await?;
    let _sidecar = setup.push(&[]).await?;
    setup.publish([Record::new("first").key("k"), Record::new("second").key("k")]).await?;
    let paused = r#""push":{"members":1,"paused":1,"concurrency":1,"failure":"no connection"#;
    shows(&setup.cluster.http_addresses()[0], "/v1/flow", paused).await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_paused{topic="orders",group="billing"} 1"#).await?;
    // The coordinator waits only briefly for the member's answer.
    eventually(LIMIT, "why names the outage", || async {
        let why = setup.busbar.text(&["why", "orders/0/1"]).await?;
        ensure!(why.contains("busbar push waits for its service: no connection"), "{why}");
        Ok(())
    })
    .await?;

    let _service = setup.serve().await?;
    let accepted = setup.responded(204, 2).await?;
    assert!(accepted[0]["busbar-last-failure"].to_string().contains("no connection"), "{accepted:?}");
    http::get(&setup.service, "/set/500").await?;
    setup.publish([Record::new("third")]).await?;
    for (status, requests) in [(500, 12), (401, 2), (403, 2), (404, 2), (307, 2), (502, 2), (503, 1)] {
        http::get(&setup.service, &format!("/set/{status}")).await?;
        setup.responded(status, requests).await?;
    }
    http::get(&setup.service, "/set/0").await?;
    assert_eq!(setup.responded(204, 3).await?[2]["body"], "third");
    assert!(setup.dead_letters().await?.is_empty());
    assert!(setup.log().iter().all(|request| request["url"] == "/events"));
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a soak"]
async fn soak_a_service_that_is_stopped_for_a_minute_gets_every_record() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    let mut service = setup.serve().await?;
    let _sidecar = setup.push(&[]).await?;
    for second in 0..=60 {
        setup.publish((0..10).map(|key| Record::new(format!("{second}-{key}")).key(format!("{key}")))).await?;
        if second == 0 {
            shows(&setup.monitor, "/metrics", r#"outcome="accepted"} 10"#).await?;
            service.kill().await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let _service = setup.serve().await?;
    assert_eq!(setup.responded(204, 610).await?.len(), 610);
    assert!(setup.dead_letters().await?.is_empty());
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn a_poison_record_makes_one_dead_letter_even_if_its_key_fills_the_window() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    setup.apply(QUICK).await?;
    let poison = ["422", "500"].map(|status| Record::new("poison").key("k").header("status", status));
    let rest = (0..1020).map(|at| Record::new("good").key(if at > 1000 && at % 2 == 0 { "other" } else { "k" }));
    setup.publish(poison.into_iter().chain(rest)).await?;
    let _service = setup.serve().await?;
    let mut sidecar = setup.push(&[]).await?;
    // More than the other key has.
    setup.responded(204, 50).await?;
    assert_eq!(setup.dead_letters().await?, ["0: HTTP 422 Unprocessable Entity", "1: HTTP 500 Internal Server Error"]);
    assert_eq!(setup.responded(422, 1).await?.len(), 1);
    shows(&setup.monitor, "/metrics", r#"busbar_push_dead_letters_total{topic="orders",group="billing"} 2"#).await?;
    sidecar.wait_for_stderr("stored dead letters; `busbar dlq show` has their causes").await?;
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn a_health_check_decides_about_a_record_with_only_its_own_key_behind_it() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    setup.apply(QUICK).await?;
    let _running = (setup.serve().await?, setup.push(&["--health-path", "/health"]).await?);
    http::get(&setup.service, "/set/502").await?;
    setup.publish([Record::new("poison").key("k").header("status", "500"), Record::new("good").key("k")]).await?;
    setup.responded(502, 6).await?;
    assert!(setup.dead_letters().await?.is_empty());
    http::get(&setup.service, "/set/0").await?;
    setup.responded(204, 1).await?;
    assert_eq!(setup.dead_letters().await?, ["0: HTTP 500 Internal Server Error"]);

    // This one opens the breaker, and leaves no record to close it.
    setup.publish([Record::new("poison").header("status", "500")]).await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_dead_letters_total{topic="orders",group="billing"} 2"#).await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_paused{topic="orders",group="billing"} 0"#).await?;
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn a_record_that_crashes_the_service_makes_a_dead_letter_and_a_refusal_in_an_outage_none() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    setup.apply(QUICK).await?;
    let mut service = setup.serve().await?;
    let _sidecar = setup.push(&["--health-path", "/health"]).await?;
    http::get(&setup.service, "/set/400").await?;
    setup.publish([Record::new("good")]).await?;
    setup.responded(400, 4).await?;
    http::get(&setup.service, "/set/0").await?;
    setup.responded(204, 1).await?;

    setup.publish([Record::new("poison").key("k").header("crash", "1"), Record::new("next").key("k")]).await?;
    let supervise = async {
        loop {
            service.wait().await?;
            service = setup.start_service("busbar-node", "receiver.mjs", &[])?;
        }
    };
    tokio::select! {
        failed = supervise => return failed,
        accepted = setup.responded(204, 2) => assert_eq!(accepted?[1]["body"], "next"),
    }
    let letters = setup.dead_letters().await?;
    assert!(matches!(&letters[..], [letter] if letter.starts_with("1: no response")), "{letters:?}");
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn a_sidecar_leaves_its_partitions_to_another_member_until_its_service_is_back() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    let _sidecar = setup.push(&[]).await?;
    setup.publish([Record::new("first")]).await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_paused{topic="orders",group="billing"} 1"#).await?;
    let mut other = setup.client.group("billing").topics(["orders"]).build().await?;
    tokio::time::timeout(LIMIT, other.next()).await??.context("a record")?.ack()?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_standby{topic="orders",group="billing"} 1"#).await?;
    assert_eq!(http::get(&setup.monitor, "/readyz").await?.0, 200);

    let _service = setup.serve().await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_standby{topic="orders",group="billing"} 0"#).await?;
    other.close().await?;
    setup.publish([Record::new("second")]).await?;
    assert_eq!(setup.responded(204, 1).await?[0]["body"], "second");
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn a_canary_may_ask_for_a_pause_and_is_rolled_back_when_it_fails() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    let canary = "group: billing, version: v2, percent: 100, rollback_above_failure_percent: 5";
    setup.apply(&format!("{QUICK}\ncanary: {{{canary}, rollback_after_stall: 4s}}")).await?;
    let _service = setup.serve().await?;
    let sidecar = setup.push(&["--version", "v2"]).await?;
    let mut stable = setup.client.group("billing").topics(["orders"]).build().await?;
    // The second arrives during the pause.
    for record in [Record::new("first").header("status", "429"), Record::new("second")] {
        setup.publish([record]).await?;
        shows(&setup.monitor, "/metrics", r#"outcome="overloaded"} 1"#).await?;
    }
    assert!(tokio::time::timeout(Duration::from_secs(7), stable.next()).await.is_err(), "the canary was rolled back");
    assert_eq!(setup.log().len(), 1, "Retry-After pauses all requests");
    sidecar.signal(rustix::process::Signal::TERM)?;
    sidecar.wait().await?.success()?;

    http::get(&setup.service, "/set/500").await?;
    let _sidecar = setup.push(&["--version", "v2"]).await?;
    eventually(LIMIT, "the rollback", || async {
        let described = setup.busbar.text(&["group", "describe", "billing"]).await?;
        ensure!(described.contains("which is above 5 %"), "{described}");
        Ok(())
    })
    .await?;
    assert!(setup.dead_letters().await?.is_empty());
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_that_outlives_its_cluster_names_each_cause_and_stays_ready() -> anyhow::Result<()> {
    let mut setup = Setup::start().await?;
    let mut sidecar = setup.push(&[]).await?;
    let health = |status| format!(r#"busbar_push_health{{topic="orders",group="billing",status="{status}"}} 1"#);
    shows(&setup.monitor, "/metrics", &health("healthy")).await?;

    setup.cluster.kill(1).await?;
    sidecar.wait_for_stderr("no broker responds").await?;
    shows(&setup.monitor, "/metrics", &health("unreachable")).await?;

    wipe(&setup.cluster, 1)?;
    setup.cluster.restart(1).await?;
    sidecar.wait_for_stderr("the node there has cluster id").await?;
    sidecar.wait_for_stderr("wrong_cluster").await?;
    shows(&setup.monitor, "/metrics", &health("wrong_cluster")).await?;
    shows(&setup.monitor, "/readyz", "ok").await?;
    setup.cluster.finish().await
}
