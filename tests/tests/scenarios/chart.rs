//! The Helm chart, as far as it can be checked without Kubernetes. The cases share code with `make kubernetes`, so they
//! are in `tests/kubernetes/test_chart.py`.

use std::process::Stdio;

use anyhow::Context as _;
use busbar_tests::{cli::wait_for_output, node::busbar};
use tokio::process::Command;

#[tokio::test]
#[ignore = "needs Helm and Python"]
async fn the_chart_passes_its_lint_and_renders_valid_configurations() -> anyhow::Result<()> {
    let mut command = Command::new("busbar-python");
    command.args(["-B", "kubernetes/test_chart.py"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    command.env("BUSBAR", busbar()).env("PYTHONPATH", "kafka").kill_on_drop(true);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let output = wait_for_output(child.context("can't run busbar-python: run .ci/deps")?, "test_chart.py").await?;
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    Ok(())
}
