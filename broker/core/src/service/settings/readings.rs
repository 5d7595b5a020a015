//! Warnings about values that are valid, but that their author may have meant otherwise.

use std::collections::BTreeSet;

use super::{
    queues,
    units::{looks_like_thousands, parse_time, time_text},
};
use crate::{
    queue::settings::DEAD_LETTER_TOPIC,
    yaml::{Node, Value, quoted},
};

/// Says how each doubtful value was read, in the order of the file. An anchor's value is reported once.
pub(super) fn warnings(root: &Node) -> Vec<String> {
    let mut found = BTreeSet::new();
    let mut unvisited = vec![("", root)];
    while let Some((key, node)) = unvisited.pop() {
        match &*node.value {
            Value::Mapping(entries) => unvisited.extend(entries.iter().map(|entry| (entry.key.as_str(), &entry.value))),
            Value::List(items) => unvisited.extend(items.iter().map(|item| (key, item))),
            Value::Scalar(text) => found.extend(reading(key, text).map(|reading| (node.line, reading))),
            Value::Blank | Value::Null => {}
        }
    }

    found.into_iter().map(|(line, reading)| format!("line {line}: {reading}")).collect()
}

fn reading(key: &str, text: &str) -> Option<String> {
    if key == "dead_letter" && queues::looks_like_switch(text) {
        return Some(format!(
            "`dead_letter: {text}` is read as the topic named '{text}'. Write `off` for no dead-letter topic, or set \
             {DEAD_LETTER_TOPIC} in `configs` if you mean that name"
        ));
    }
    if !looks_like_thousands(text) {
        return None;
    }

    let time = time_text(parse_time(text).ok()?);
    Some(format!("{} is read as {time}, with a decimal point. Write thousands without a separator", quoted(text)))
}
