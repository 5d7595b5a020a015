//! The guard against data loss as a side effect: each guarded change through each interface, where it is harmless and
//! where it is not. A refusal changes nothing and names its victims, consent overrides it, and the help says so.

mod advice;
mod interfaces;
mod rights;
mod table;
mod world;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;

use self::{
    interfaces::Interface,
    table::{Instance, ROWS, Row},
    world::World,
};

/// Makes the instance's change without consent. Returns false if the interface has no such change.
async fn check_harmless(world: &World, interface: Interface, name: &str, instance: Instance) -> anyhow::Result<bool> {
    let topic = world.prepare(name, instance.state).await?;
    let before = world.settings_of(&topic).await?;
    let Some(outcome) = interface.attempt(world, &topic, instance.change, false).await? else { return Ok(false) };
    ensure!(outcome.is_ok(), "the change is refused: {outcome:?}");
    ensure!(world.settings_of(&topic).await? != before, "the change has no effect");
    Ok(true)
}

async fn check_harmful(
    world: &World,
    interface: Interface,
    name: &str,
    instance: Instance,
    loss: &str,
) -> anyhow::Result<()> {
    let topic = world.prepare(name, instance.state).await?;
    let loss = loss.replace("GROUP", name);
    let before = world.settings_of(&topic).await?;
    let outcome = interface.attempt(world, &topic, instance.change, false).await?.context("no such change")?;
    let refusal = outcome.err().context("the change is made without consent")?;
    ensure!(refusal.contains(&loss), "no {loss:?} in: {refusal}");
    ensure!(refusal.contains("--allow-data-loss"), "no remedy in: {refusal}");

    if interface == Interface::File {
        let planned = interfaces::apply(world, &topic, instance.change, &["--dry-run", "--allow-data-loss"]).await?;
        let planned = planned.context("no such change")?.success()?.stdout;
        ensure!(planned.contains(&loss), "no {loss:?} in the dry run: {planned}");
    }
    ensure!(world.settings_of(&topic).await? == before, "a refusal or a dry run has changed the topic");

    let outcome = interface.attempt(world, &topic, instance.change, true).await?;
    ensure!(outcome == Some(Ok(())), "the change is refused despite consent: {outcome:?}");
    ensure!(world.settings_of(&topic).await? != before, "the change with consent has no effect");
    Ok(())
}

/// Returns the number of instances that were checked.
async fn check_cell(world: &World, number: usize, row: &Row, interface: Interface) -> anyhow::Result<usize> {
    let harmless = format!("r{number}-{interface:?}-harmless");
    if let Some(loss) = row.loss_in_file.filter(|_| interface == Interface::File) {
        check_harmful(world, interface, &harmless, row.harmless, loss).await.context("without victims")?;
    } else if !check_harmless(world, interface, &harmless, row.harmless).await.context("harmless")? {
        return Ok(0);
    }

    let harmful = format!("r{number}-{interface:?}-harmful");
    if interface == Interface::Kafka {
        // Kafka's protocol can't ask, so it always has consent.
        check_harmless(world, interface, &harmful, row.harmful).await.context("harmful")?;
        return Ok(2);
    }
    check_harmful(world, interface, &harmful, row.harmful, row.loss).await.context("harmful")?;

    if let Some(help) = interface.help(world, row.harmful.change).await? {
        let words = row.kind.words_in_help(interface);
        ensure!(help.contains(words), "the help lacks {words:?}: {help}");
    }
    Ok(2)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn each_change_is_refused_exactly_where_it_loses_something() -> anyhow::Result<()> {
    let world = World::start().await?;
    let mut instances = 0;
    for (number, row) in ROWS.iter().enumerate() {
        let check = async |interface: Interface| {
            check_cell(&world, number, row, interface).await.with_context(|| format!("{}, {interface:?}", row.name))
        };
        let checked: usize = try_join_all(Interface::ALL.map(&check)).await?.into_iter().sum();
        ensure!(checked > 0, "no interface has the change of the row {}", row.name);
        instances += checked;
    }
    tracing::info!(instances, "checked the table");
    world.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn dry_runs_of_deletions_name_the_groups_and_a_later_step_stops_an_earlier_one() -> anyhow::Result<()> {
    let world = World::start().await?;
    let topic = world.prepare("t", table::LAGGING).await?;
    let named = "group t has not finished 3 records of t";

    let planned = world.run("topic trim t --before end --dry-run").await?.success()?;
    ensure!(planned.stderr.contains(named), "{planned:?}");
    let body = r#"{"before":"1","dry_run":true}"#;
    let planned = world.curl.send("POST", "/v1/topics/t/trim", Some(body)).await?.json()?;
    assert_eq!(planned["unfinished"], serde_json::json!({"t": 1}));
    let pruned = world.busbar.run_with_input(&["apply", "-f", "-", "--prune", "--dry-run"], b"topics: {}").await?;
    ensure!(pruned.stdout.contains("(3 records): group t has not finished 3 of the records"), "{pruned:?}");

    // Each of these is two requests, and only the second would lose something.
    world.prepare("keyless", table::KEYLESS).await?;
    let before = world.settings_of("keyless").await?;
    assert_eq!(world.run("topic set keyless --partitions 2 --retention 1h").await?.code, Some(1));
    let body = r#"{"partitions":2,"retention_ms":3600000}"#;
    assert_eq!(world.curl.send("PATCH", "/v1/topics/keyless", Some(body)).await?.status, 409);
    assert_eq!(world.settings_of("keyless").await?, before);

    world.run("group reset t --to latest").await?.success()?;
    let planned = world.admin.trim_topic(topic, busbar_client::StartAt::Latest).dry_run(true).run().await?;
    assert!(planned.unfinished.is_empty(), "{planned:?}");
    assert!(!planned.has_other_groups, "{planned:?}");
    world.cluster.finish().await
}
