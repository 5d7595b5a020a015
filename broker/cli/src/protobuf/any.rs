//! Converts the forms of `google.protobuf.Any` that the library refuses. Pure.
//!
//! An `Any` that is set but empty is `{}` in JSON, but the library needs a type in each. So on its way through the
//! library, such an `Any` has a placeholder as its type.

use anyhow::{Context as _, ensure};
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind, MessageDescriptor, ReflectMessage as _, Value,
    prost_types::{Any, DescriptorProto, FileDescriptorProto},
};
use serde_json::{Value as Json, json};

const ANY: &str = "google.protobuf.Any";
const PLACEHOLDER_URL: &str = "/busbar.placeholder.EmptyAny";
/// The parsers' limit on nested messages. Each `Any` is decoded by itself, so the decoder's own limit does not cover it.
const DEPTH_MAX: u32 = 100;

/// The file that a pool needs for the other functions.
pub(super) fn placeholder_file() -> FileDescriptorProto {
    FileDescriptorProto {
        name: Some("busbar/placeholder.proto".to_owned()),
        package: Some("busbar.placeholder".to_owned()),
        message_type: vec![DescriptorProto { name: Some("EmptyAny".to_owned()), ..DescriptorProto::default() }],
        ..FileDescriptorProto::default()
    }
}

/// Gives each empty `Any` of a message the placeholder.
pub(super) fn fill_message(message: &mut DynamicMessage) -> anyhow::Result<()> {
    retype(message, "", PLACEHOLDER_URL, 0).map(drop)
}

/// Undoes [`fill_json`] in the message that was read from its result.
pub(super) fn clear_message(message: &mut DynamicMessage) -> anyhow::Result<()> {
    retype(message, PLACEHOLDER_URL, "", 0).map(drop)
}

/// Undoes [`fill_message`] in the compact JSON of its result, and drops the `value` of a `google.protobuf.Empty`, which
/// other parsers refuse. In a JSON string, the quotes would be escaped.
pub(super) fn clear_json(json: &str) -> String {
    let json = json.replace(&format!(r#"{{"@type":"{PLACEHOLDER_URL}"}}"#), "{}");
    json.replace(r#"/google.protobuf.Empty","value":{}}"#, r#"/google.protobuf.Empty"}"#)
}

/// Gives each `Any` without content that has the type `from` the type `to`. Returns whether there was one.
fn retype(message: &mut DynamicMessage, from: &str, to: &str, depth: u32) -> anyhow::Result<bool> {
    ensure!(depth <= DEPTH_MAX, "its messages are nested too deeply");
    let descriptor = message.descriptor();
    if descriptor.full_name() != ANY {
        let mut has_changed = false;
        for (_, value) in message.fields_mut() {
            has_changed |= retype_within(value, from, to, depth + 1)?;
        }
        for (_, value) in message.extensions_mut() {
            has_changed |= retype_within(value, from, to, depth + 1)?;
        }
        return Ok(has_changed);
    }

    let mut any: Any = message.transcode_to()?;
    if any.type_url == from && any.value.is_empty() {
        to.clone_into(&mut any.type_url);
    } else {
        // The library reports an unknown type.
        let Some(content) = type_at(descriptor.parent_pool(), &any.type_url) else { return Ok(false) };
        let mut content = DynamicMessage::decode(content, any.value.as_slice()).context("an Any is damaged")?;
        if !retype(&mut content, from, to, depth + 1)? {
            return Ok(false);
        }
        any.value = content.encode_to_vec();
    }

    message.clear();
    message.transcode_from(&any)?;
    Ok(true)
}

fn retype_within(value: &mut Value, from: &str, to: &str, depth: u32) -> anyhow::Result<bool> {
    let add = |has_changed: bool, item: &mut Value| anyhow::Ok(retype_within(item, from, to, depth)? || has_changed);
    match value {
        Value::Message(message) => retype(message, from, to, depth),
        Value::List(items) => items.iter_mut().try_fold(false, add),
        Value::Map(entries) => entries.values_mut().try_fold(false, add),
        _ => Ok(false),
    }
}

fn type_at(pool: &DescriptorPool, url: &str) -> Option<MessageDescriptor> {
    pool.get_message_by_name(url.rsplit('/').next()?)
}

/// Gives each empty `Any` in the JSON of a message the placeholder, and each `Any` with a `google.protobuf.Empty` the
/// `value` that other languages leave out. The JSON parser limits the depth, and so that of this recursion.
pub(super) fn fill_json(json: &mut Json, descriptor: &MessageDescriptor) {
    let Some(members) = json.as_object_mut() else { return };
    if descriptor.full_name() != ANY {
        for (key, value) in members {
            fill_member(value, key, descriptor);
        }
        return;
    }

    if members.is_empty() {
        members.insert("@type".to_owned(), json!(PLACEHOLDER_URL));
        return;
    }
    let url = members.get("@type").and_then(Json::as_str);
    let Some(content) = url.and_then(|url| type_at(descriptor.parent_pool(), url)) else { return };
    match content.full_name() {
        "google.protobuf.Empty" => {
            members.entry("value").or_insert_with(|| json!({}));
        }
        ANY => members.get_mut("value").into_iter().for_each(|inner| fill_json(inner, &content)),
        _ => fill_json(json, &content),
    }
}

fn fill_member(value: &mut Json, key: &str, parent: &MessageDescriptor) {
    let field = parent.get_field_by_json_name(key).or_else(|| parent.get_field_by_name(key));
    let kind = field.map(|field| field.kind()).or_else(|| Some(parent.get_extension_by_json_name(key)?.kind()));
    let Some(Kind::Message(message)) = kind else { return };
    match value {
        Json::Array(items) => items.iter_mut().for_each(|item| fill_json(item, &message)),
        Json::Object(entries) if message.is_map_entry() => {
            entries.values_mut().for_each(|entry| fill_member(entry, "value", &message));
        }
        single => fill_json(single, &message),
    }
}
