//! `sub --last N`: finds the newest records of a topic.

use std::{collections::BTreeMap, time::Duration};

use anyhow::bail;
use busbar_client::{Client, ConsumedRecord, LookupError};

use super::Args;
use crate::units;

/// The newest `count` records that `args` selects, oldest first. `ends` has each partition's exclusive end offset.
pub(super) async fn find(
    client: &Client,
    args: &Args,
    ends: BTreeMap<u32, u64>,
    count: usize,
) -> anyhow::Result<Vec<ConsumedRecord>> {
    let mut builder = args.consumer(client, &args.topic);
    if let Some(filter) = &args.filter {
        builder = builder.filter(filter.as_str());
    }

    // The command waits through an outage, and says why.
    let mut search = builder.last(count).before(ends).timeout(Duration::MAX);
    if let Some(key) = &args.key {
        search = search.key(key);
    }

    match search.read().await {
        Err(LookupError::TooLarge { limit }) => bail!(
            "--last would keep more than {} of records in memory; ask for fewer, or use --from with an age such as 15m",
            units::size_text(limit as u64)
        ),
        found => Ok(found?),
    }
}
