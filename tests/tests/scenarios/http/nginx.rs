//! The manual's recipe for a reverse proxy, in a real nginx that otherwise has its defaults.

use std::{fs, process::Stdio};

use anyhow::{Context as _, ensure};
use busbar_tests::{
    curl::Curl,
    http::HTTP_PORT,
    node::free_address,
    process::ProcessCluster,
    wait::{eventually, within},
};
use serde_json::json;
use tempfile::TempDir;
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};

use super::{JSON_LINES, LIMIT, RECORDS, prepare};

const MANUAL: &str = include_str!("../../../../docs/guides/HTTP.md");
const NODE_IN_MANUAL: &str = "http://127.0.0.1:7464";
/// Keeps nginx in one process and in one directory, and changes nothing about proxying.
const CONFIG: &str = "
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    server {
        listen ADDRESS;
        RECIPE
    }
}
";
/// curl's exit code for a response that ends early.
const PARTIAL_TRANSFER: i32 = 18;

/// An nginx in front of one node, killed on drop.
struct Nginx {
    curl: Curl,
    _process: Child,
    _dir: TempDir,
}

impl Nginx {
    async fn start(node: &Curl) -> anyhow::Result<Self> {
        let recipe = MANUAL.split("```").find_map(|block| block.strip_prefix("nginx\n"));
        let recipe = recipe.context("the manual has no recipe for nginx")?;
        ensure!(recipe.contains(NODE_IN_MANUAL), "the recipe names another node: {recipe}");

        let dir = tempfile::tempdir()?;
        let address = free_address()?;
        let config = CONFIG.replace("ADDRESS", &address).replace("RECIPE", recipe);
        fs::write(dir.path().join("nginx.conf"), config.replace(NODE_IN_MANUAL, &node.origin))?;

        let mut command = Command::new("nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir.path());
        let process =
            command.stdin(Stdio::null()).kill_on_drop(true).spawn().context("can't run nginx: run .ci/deps")?;

        let mut curl = node.clone();
        curl.origin = format!("http://{address}/busbar");
        eventually(LIMIT, "nginx serves the API", || async { curl.get(RECORDS, &[]).await?.lines() }).await?;
        Ok(Self { curl, _process: process, _dir: dir })
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl and nginx"]
async fn names_headers_and_streams_arrive_unchanged() -> anyhow::Result<()> {
    let cluster = ProcessCluster::start_with(1, &[HTTP_PORT, ("groups.shards", "1")]).await?;
    let (_client, nodes) = prepare(&cluster, 1).await?;
    let node = &nodes[0];
    let nginx = Nginx::start(node).await?;
    let proxy = &nginx.curl;

    let mut events = proxy.events(RECORDS, &[])?;
    assert_eq!(events.next().await?.name, "start");

    // nginx's defaults drop the first two headers, and refuse the third.
    let long_header = format!("Busbar-Header-long: {}", "x".repeat(12_000));
    let headers = ["Busbar-Header-ce_type: a/b c", "Busbar-Header-app.id: 7", &long_header];
    node.post(RECORDS, &headers, "v").await?.json()?;
    let direct = events.next().await?.data;
    proxy.post(RECORDS, &headers, "v").await?.json()?;
    let proxied = events.next().await?.data;
    assert_eq!(direct["headers"].as_array().map(Vec::len), Some(headers.len()));
    assert_eq!(proxied["headers"], direct["headers"]);
    drop(events);

    // Each response for an unknown name quotes the name as the node has received it.
    for (path, text) in [
        ("/v1/groups/team-a%2Fbilling", "team-a/billing"),
        ("/v1/groups/a%2541%3Fb%23c+d", "a%41?b#c+d"),
        ("/v1/topics/t/records?filter=ce_type%20%3D%20%27a%2Fb%20c%27&limit=1", "a/b c"),
        ("/", "<html"),
    ] {
        let direct = node.get(path, &[]).await?;
        let proxied = proxy.get(path, &[]).await?;
        ensure!(proxied.body.contains(text), "{path}: {proxied:?}");
        assert_eq!(proxied.status, direct.status, "{path}");
        assert_eq!(proxied.body, direct.body, "{path}");
    }

    // The node compares a browser's `Origin` with `Host`. nginx's default limit for a body is 1 MiB.
    let origin = format!("Origin: {}", proxy.origin.trim_end_matches("/busbar"));
    let large = format!("{}\n", json!({"value": "x".repeat(100_000)})).repeat(15);
    proxy.post(RECORDS, &[JSON_LINES, &origin], large).await?.json()?;
    let last_line = proxy.get(&format!("{RECORDS}?end_line=true"), &[]).await?.json()?;
    assert_eq!(last_line, json!({"end": {"records": 17}}));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl and nginx"]
async fn a_read_that_is_cut_fails_and_has_no_end_line() -> anyhow::Result<()> {
    let mut cluster = ProcessCluster::start_with(1, &[HTTP_PORT]).await?;
    let (_client, nodes) = prepare(&cluster, 1).await?;
    let nginx = Nginx::start(&nodes[0]).await?;
    nginx.curl.post(RECORDS, &[], "v").await?.json()?;

    // The read waits for a second record, so the stop always cuts the response.
    let url = format!("{}{RECORDS}?until=never&limit=2&end_line=true", nginx.curl.origin);
    let mut command = Command::new("curl");
    command.args(["-q", "--silent", "--fail", "--no-buffer", "--noproxy", "*", &url]);
    let mut export = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut output = export.stdout.take().context("no stdout")?;
    within(LIMIT, "the export begins", async { Ok(output.read_u8().await?) }).await?;

    cluster.stop(1).await?;
    let mut rest = String::new();
    within(LIMIT, "the export ends", async { Ok(output.read_to_string(&mut rest).await?) }).await?;
    assert_eq!(export.wait().await?.code(), Some(PARTIAL_TRANSFER), "{rest}");
    ensure!(!rest.contains(r#""end""#), "the cut export has an end line: {rest}");
    cluster.finish().await
}
