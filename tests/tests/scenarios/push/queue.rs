//! `busbar push --queue`.

use std::collections::BTreeMap;

use anyhow::ensure;
use busbar_client::Record;
use busbar_tests::wait::eventually;

use super::{LIMIT, Setup, shows};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn in_a_queue_an_outage_makes_no_dead_letter_and_a_refusal_makes_one() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    setup.apply("redelivery: {max_deliveries: 1, backoff: 5ms}").await?;
    setup.client.queue("billing").configure(vec![("busbar.key.order".into(), Some("true".into()))]).await?;
    let mut sidecar = setup.push(&["--queue"]).await?;
    let jobs = [Record::new("first"), Record::new("poison").header("status", "422"), Record::new("last")];
    setup.publish(jobs.map(|record| record.key("k"))).await?;
    shows(&setup.monitor, "/metrics", r#"busbar_push_paused{topic="orders",group="billing"} 1"#).await?;
    sidecar.wait_for_stderr("leasing no jobs until the service takes connections").await?;

    let _service = setup.serve().await?;
    let accepted = setup.responded(204, 2).await?;
    assert_eq!([&accepted[0]["body"], &accepted[1]["body"]], ["first", "last"]);
    eventually(LIMIT, "the dead letter", || async {
        let letters = setup.dead_letters().await?;
        ensure!(matches!(&letters[..], [letter] if letter.starts_with("1: ") && letter.contains("422")), "{letters:?}");
        Ok(())
    })
    .await?;
    setup.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js"]
async fn probes_find_the_job_behind_a_bad_batch_and_only_requests_are_attempts() -> anyhow::Result<()> {
    let setup = Setup::start().await?;
    let bad = (0..45).map(|_| Record::new("bad").header("status", "500"));
    setup.publish(bad.chain([Record::new("good")])).await?;
    let _running = (setup.serve().await?, setup.push(&["--queue"]).await?);
    // The probes have leased it ahead, and given it back.
    assert_eq!(setup.responded(204, 1).await?[0]["busbar-attempt"], "1");
    let mut requests = BTreeMap::new();
    for request in setup.log() {
        let count = requests.entry(request["busbar-offset"].to_string()).or_insert(0);
        *count += 1;
        assert_eq!(request["busbar-attempt"], count.to_string(), "{request}");
    }
    setup.cluster.finish().await
}
