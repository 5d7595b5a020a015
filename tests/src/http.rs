//! Requests to a node's HTTP port, and the metrics in a response.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::wait::within;

/// The setting that gives a node an HTTP port. [`crate::node::ServerNode::http_address`] has its address.
pub const HTTP_PORT: (&str, &str) = ("listen.http_address", "127.0.0.1:0");

const RESPONSE_LIMIT: Duration = Duration::from_secs(60);

/// Sends a GET request, and returns the status and the body.
///
/// # Errors
/// No HTTP response arrives.
pub async fn get(address: &str, path: &str) -> anyhow::Result<(u16, String)> {
    send("GET", address, path, "").await
}

/// Sends a POST request, and returns the status and the body.
///
/// # Errors
/// No HTTP response arrives.
pub async fn post(address: &str, path: &str, body: &str) -> anyhow::Result<(u16, String)> {
    send("POST", address, path, body).await
}

async fn send(method: &str, address: &str, path: &str, body: &str) -> anyhow::Result<(u16, String)> {
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };

    within(RESPONSE_LIMIT, &format!("{method} http://{address}{path}"), async {
        let mut stream = TcpStream::connect(address).await?;
        // With HTTP/1.0, the body is not chunked and ends with the connection.
        stream
            .write_all(format!("{method} {path} HTTP/1.0\r\nHost: {address}\r\n{length}\r\n{body}").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").context("the response has no head")?;
        Ok((head.split(' ').nth(1).context("the response has no status")?.parse()?, body.to_owned()))
    })
    .await
}

/// The responses of one or more nodes to `/metrics`.
#[derive(Clone, Debug)]
pub struct Scrape(pub String);

impl Scrape {
    /// Scrapes these addresses.
    ///
    /// # Errors
    /// A request fails.
    pub async fn of(addresses: &[String]) -> anyhow::Result<Self> {
        let mut text = String::new();
        for address in addresses {
            let (status, body) = get(address, "/metrics").await?;
            ensure!(status == 200, "{address} responded with {status}: {body}");
            text.push_str(&body);
        }
        Ok(Self(text))
    }

    /// The values of the series that are written as `series`, or of all series of a metric if it has no labels.
    pub fn values(&self, series: &str) -> Vec<f64> {
        let samples = self.0.lines().filter_map(|line| line.strip_prefix(series));
        let matching = samples.filter(|rest| rest.starts_with([' ', '{']));
        matching.filter_map(|rest| rest.rsplit(' ').next()?.parse().ok()).collect()
    }

    /// The sum of [`Self::values`]. It is NaN if no node declares the metric, so that a wrong name does not read as 0.
    pub fn sum(&self, series: &str) -> f64 {
        let name = series.split_once('{').map_or(series, |(name, _)| name);
        let types = self.types();
        let mut metrics = ["", "_bucket", "_count", "_sum"].into_iter().filter_map(|suffix| name.strip_suffix(suffix));
        let is_declared = metrics.any(|metric| types.contains_key(metric));
        if is_declared { self.values(series).iter().sum() } else { f64::NAN }
    }

    /// Each metric's name and type.
    pub fn types(&self) -> BTreeMap<&str, &str> {
        self.0.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect()
    }
}
