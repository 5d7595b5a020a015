//! Reads parts of entries.

use bytes::Bytes;

use crate::error::ReadError;
use crate::log::GroupLog;
use crate::types::{Part, ReadMode};

impl GroupLog {
    /// Reads byte ranges of entries, ascending by index. Returns one result for each part. The bytes are not verified.
    pub async fn read_parts(&self, parts: Vec<Part>) -> Result<Vec<Bytes>, ReadError> {
        let mut found = Vec::new();
        for part in parts {
            let payload = self.read(part.index, part.index + 1, 1, ReadMode::Full).await?.remove(0).payload;
            let end = payload.len().min(part.range.end as usize);
            found.push(payload.slice(end.min(part.range.start as usize)..end));
        }
        Ok(found)
    }
}
