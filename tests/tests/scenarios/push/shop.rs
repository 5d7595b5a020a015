//! The example that `make shop` runs.

use busbar_tests::{
    cli,
    node::{busbar, example, free_base_port},
};
use std::process::Stdio;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js and Python"]
async fn one_policy_acts_on_services_in_three_languages() -> anyhow::Result<()> {
    let stock = example("shop");
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../broker/cli/examples/shop/run.sh"));
    command.arg(busbar()).arg(stock).env("BASE_PORT", free_base_port()?.to_string());
    command.envs([("PYTHON", "busbar-python"), ("NODE", "busbar-node")]);
    let shop = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let output = cli::wait_for_output(shop, "shop").await?.success()?.stdout;
    for service in ["stock (Rust)", "billing (Python)", "shipping (Node.js)"] {
        let lines: Vec<_> = output.lines().filter_map(|line| line.strip_prefix(service)).map(str::trim).collect();
        let want = ["order 1", "order 2 drill/1 delay", "order 2 drill/1 duplicate", "order 3"];
        assert_eq!(lines, want, "{service} in {output}");
    }
    Ok(())
}
