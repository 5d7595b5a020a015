//! Stored batches of a few hundred bytes that decompress to the largest records.

use anyhow::{Context as _, ensure};
use busbar_kafka::ErrorCode;
use busbar_proto::{
    batch::{Attributes, BatchHeader, Compression, HEADER_BYTES},
    limits::RECORDS_BYTES_MAX,
    varint,
};
use busbar_tests::wire;
use bytes::Bytes;
use futures::future::select_ok;
use serde_json::Value;

use super::{AT_ONCE, CappedNode, RECORDS};

const HEADERS: usize = 4_000_000;
const LINES: &str = "application/x-ndjson";

/// A zstd batch of one record without a key: these lengths, and then `zeros` zero bytes.
fn batch_of_zeros(lengths: &[usize], zeros: usize) -> anyhow::Result<Bytes> {
    const BLOCK_BYTES: usize = 128 << 10;
    let mut fields = vec![0_u8, 0, 0, 1];
    let mut start = Vec::<u8>::new();
    lengths.iter().for_each(|length| varint::put_unsigned(&mut fields, 2 * *length as u64));
    varint::put_unsigned(&mut start, 2 * (fields.len() + zeros) as u64);
    start.extend(fields);
    // The frame's header, a raw block, blocks that repeat one byte, and an empty last one.
    let mut frame = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 10 << 3, (start.len() as u8) << 3, 0, 0][..], &start].concat();
    for at in (0..zeros).step_by(BLOCK_BYTES) {
        frame.extend(((BLOCK_BYTES.min(zeros - at) as u32) << 3 | 2).to_le_bytes());
    }
    frame.extend([1, 0, 0]);
    let mut header = BatchHeader::parse(&wire::batch(&["a"]))?;
    header.attributes = Attributes::published(Compression::Zstd);
    header.batch_length = (HEADER_BYTES - 12 + frame.len()) as u32;
    header.crc = crc32c::crc32c_append(crc32c::crc32c(&header.encode()[21..]), &frame);
    Ok([&header.encode()[..], &frame].concat().into())
}

fn with_empty_headers(count: usize) -> anyhow::Result<Bytes> {
    batch_of_zeros(&[0, count], 2 * count)
}

/// Each byte takes six in JSON.
fn with_value(bytes: usize) -> anyhow::Result<Bytes> {
    batch_of_zeros(&[bytes], bytes + 1)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn the_largest_records_are_published_and_read() -> anyhow::Result<()> {
    let node = CappedNode::start().await?;
    let headers = with_empty_headers(HEADERS)?;
    let value = with_value(RECORDS_BYTES_MAX - 20)?;
    // The native port does not open batches.
    node.store("t", headers.clone()).await?;
    for (batch, want) in [(headers, ErrorCode::INVALID_RECORD), (value, ErrorCode::NONE)] {
        let produce = async |_| {
            assert_eq!(node.produce("t", batch.clone()).await?, want);
            Ok(())
        };
        node.withstands("a publish", produce).await?;
    }
    for (query, want) in [
        ("from=0", r#""headers":[{"name":"","value":""},"#),
        ("from=1&until=never", r#""value":"\u0000"#),
        ("from=1&format=cloudevents", r#""data_base64":"AAAA"#),
    ] {
        let read = async |_| {
            let response = node.http(&format!("GET {RECORDS}?{query}"), LINES, "", 200_000).await?;
            ensure!(response.contains(want), "{response:.999}");
            Ok(())
        };
        node.withstands(query, read).await?;
    }

    let pull = async |group: usize| {
        let body = r#"{"topics":["t"],"wait_ms":30000}"#;
        let response = node.http(&format!("POST /v1/groups/g{group}/pull"), "application/json", body, 200_000).await?;
        ensure!(response.contains(r#""headers":[{"name":"","value":""},"#), "{response:.999}");
        anyhow::Ok(())
    };
    // Leases keep their batches, so the other pulls would wait to their end.
    select_ok((0..AT_ONCE).map(|group| Box::pin(pull(group)))).await?;
    node.publish_on_each_port().await?;
    let record = node.client.consumer("t").build().await?.next().await?.context("no record")?;
    assert_eq!(record.headers().count(), HEADERS);
    node.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn streamed_records_arrive_whole_and_in_order_in_each_framing() -> anyhow::Result<()> {
    let node = CappedNode::start().await?;
    for batch in [with_value(1)?, with_empty_headers(120_000)?, with_value(2)?, with_value(1_500_000)?] {
        node.store("t", batch).await?;
    }
    let read = async |query: &str, media_type: &str| {
        let response = node.http(&format!("GET {RECORDS}?until=end{query}"), media_type, "", u64::MAX).await?;
        anyhow::Ok(response.split_once("\r\n\r\n").context("no body")?.1.trim().to_owned())
    };
    let lines = read("", LINES).await?;
    let records = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let sizes = |record: &Value| Some((record["headers"].as_array()?.len(), record["value"].as_str()?.len()));
    assert_eq!(records.iter().filter_map(sizes).collect::<Vec<_>>(), [(0, 1), (120_000, 0), (0, 2), (0, 1_500_000)]);

    let stream = read("", "text/event-stream").await?;
    let events = stream.split("\n\n").filter_map(|event| event.trim_start_matches(":\n").strip_prefix("data: "));
    ensure!(events.filter_map(|event| Some(event.split_once("\nid: ")?.0)).eq(lines.lines().map(str::trim)));

    let batch: Vec<Value> = serde_json::from_str(&read("", "application/cloudevents-batch+json").await?)?;
    assert_eq!(batch.iter().map(|event| &event["id"]).collect::<Vec<_>>(), ["0-0", "0-1", "0-2", "0-3"]);
    // The filter is `not x = 'y'`.
    assert_eq!(read("&limit=2&filter=not%20x%20%3D%20%27y%27", LINES).await?.lines().count(), 2);
    node.cluster.finish().await
}
