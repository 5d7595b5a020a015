//! An event as one flat JSON object. All operations use the same keys and omit those that they don't need.
//!
//! ```text
//!   {"time":10,"process":1,"type":"invoke","f":"send","key":"orders-0","value":17}
//!   {"time":95,"process":1,"type":"ok","f":"send","key":"orders-0","value":17,"offset":3}
//!   {"time":99,"process":2,"type":"ok","f":"poll","key":"orders-0","records":[[3,17],[4,18]]}      offset, value
//! ```

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::event::{Event, Key, Kind, Op};

/// The JSON object.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Line {
    time: u64,
    process: u32,
    #[serde(rename = "type")]
    kind: Kind,
    f: Function,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<Key>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    records: Vec<(u64, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    watermark: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<(Key, u64)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    leaderless: Vec<Key>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Function {
    Send,
    Poll,
    Assign,
    Commit,
    Transaction,
    Consume,
    Final,
    Trimmed,
    Replica,
    Fault,
}

impl From<Event> for Line {
    fn from(event: Event) -> Self {
        let Event { time, process, kind, op } = event;
        let empty = Self {
            time,
            process,
            kind,
            f: Function::Send,
            key: None,
            value: None,
            offset: None,
            records: Vec::new(),
            watermark: None,
            keys: Vec::new(),
            leaderless: Vec::new(),
            group: None,
            generation: None,
            replica: None,
            name: None,
        };
        match op {
            Op::Send { key, value, offset } => Self { key: Some(key), value: Some(value), offset, ..empty },
            Op::Poll { key, records, watermark } => {
                Self { f: Function::Poll, key: Some(key), records, watermark, ..empty }
            }
            Op::Assign { group, keys } => {
                Self { f: Function::Assign, keys, group: group.map(|name| name.to_string()), ..empty }
            }
            Op::Commit { key, offset, generation } => Self {
                f: Function::Commit,
                key: Some(key),
                offset: Some(offset),
                generation: Some(generation),
                ..empty
            },
            Op::Transaction { id } => Self { f: Function::Transaction, value: Some(id), ..empty },
            Op::Consume { group, key, offset } => {
                let group = Some(group.to_string());
                Self { f: Function::Consume, group, key: Some(key), offset: Some(offset), ..empty }
            }
            Op::Final { key, offset } => Self { f: Function::Final, key: Some(key), offset: Some(offset), ..empty },
            Op::Trimmed { key, offset } => Self { f: Function::Trimmed, key: Some(key), offset: Some(offset), ..empty },
            Op::Replica { key, replica, records } => {
                Self { f: Function::Replica, key: Some(key), replica: Some(replica), records, ..empty }
            }
            Op::Fault { name, leaderless } => {
                Self { f: Function::Fault, name: Some(name.to_string()), leaderless, ..empty }
            }
        }
    }
}

impl TryFrom<Line> for Event {
    type Error = String;

    fn try_from(line: Line) -> Result<Self, String> {
        let Line { time, process, kind, f, key, value, offset, records, watermark, keys, .. } = line;
        let missing = |name: &str| format!("operation {f:?} requires the key {name:?}");
        let key = || key.ok_or_else(|| missing("key"));
        let op = match f {
            Function::Send => Op::Send { key: key()?, value: value.ok_or_else(|| missing("value"))?, offset },
            Function::Poll => Op::Poll { key: key()?, records, watermark },
            Function::Assign => Op::Assign { group: line.group.map(Arc::from), keys },
            Function::Commit => Op::Commit {
                key: key()?,
                offset: offset.ok_or_else(|| missing("offset"))?,
                generation: line.generation.ok_or_else(|| missing("generation"))?,
            },
            Function::Transaction => Op::Transaction { id: value.ok_or_else(|| missing("value"))? },
            Function::Consume => Op::Consume {
                group: line.group.ok_or_else(|| missing("group"))?.into(),
                key: key()?,
                offset: offset.ok_or_else(|| missing("offset"))?,
            },
            Function::Final => Op::Final { key: key()?, offset: offset.ok_or_else(|| missing("offset"))? },
            Function::Trimmed => Op::Trimmed { key: key()?, offset: offset.ok_or_else(|| missing("offset"))? },
            Function::Replica => {
                Op::Replica { key: key()?, replica: line.replica.ok_or_else(|| missing("replica"))?, records }
            }
            Function::Fault => {
                let name = line.name.ok_or_else(|| missing("name"))?.into();
                Op::Fault { name, leaderless: line.leaderless }
            }
        };
        Ok(Self { time, process, kind, op })
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Name;
        impl de::Visitor<'_> for Name {
            type Value = Key;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a partition's name")
            }

            fn visit_str<E: de::Error>(self, name: &str) -> Result<Key, E> {
                Ok(Key::from(name))
            }
        }
        deserializer.deserialize_str(Name)
    }
}
