//! Converts keys and values between Protobuf and its standard JSON form, by files that are read at run time.

mod any;
mod confluent;
mod descriptor_set;
mod field_names;
mod files;
mod source;
mod validity;

use std::{path::PathBuf, sync::Once};

use anyhow::{Context as _, anyhow};
use busbar_client::Record;
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FileDescriptor, MessageDescriptor, SerializeOptions, Value};

use crate::output::{self, UsageError, diagnose};

/// How much of the JSON parser's message is kept. It may quote a whole value.
const ERROR_CHARS_MAX: usize = 200;
/// How many messages an error suggests.
const SUGGESTIONS_MAX: usize = 20;

/// The options that name Protobuf messages.
#[derive(clap::Args)]
pub(crate) struct ProtoArgs {
    /// Values are Protobuf by this .proto file or descriptor set, and are shown and typed as JSON; may be repeated
    #[arg(long, value_name = "FILE")]
    proto: Vec<PathBuf>,
    /// The values' message, such as shop.Order [default: the file's only one, or none with --key-message]
    #[arg(long = "message", value_name = "NAME", requires = "proto")]
    message_type: Option<String>,
    /// Keys are this message, and are shown and typed as JSON
    #[arg(long, value_name = "NAME", requires = "proto")]
    key_message: Option<String>,
    /// A directory for the file's imports; may be repeated. The file's directory and those above it are searched next
    #[arg(long, value_name = "DIR", requires = "proto")]
    proto_path: Vec<PathBuf>,
}

impl ProtoArgs {
    /// Compiles the files, if there are any.
    pub(crate) fn schemas(&self) -> Result<Schemas, UsageError> {
        if self.proto.is_empty() {
            return Ok(Schemas::default());
        }

        let files = files::compile(&self.proto, &self.proto_path).map_err(UsageError::new)?;
        let mut schemas = Schemas { files, key: None, value: None };
        if let Some(name) = &self.key_message {
            schemas.key = Some(schemas.find(Some(name.as_str()), "key")?);
        }
        if self.message_type.is_some() || schemas.key.is_none() {
            schemas.value = Some(schemas.find(self.message_type.as_deref(), "value")?);
        }
        Ok(schemas)
    }

    pub(crate) fn has_key_message(&self) -> bool {
        self.key_message.is_some()
    }
}

/// The messages of keys and values. A part without one stays as it is.
#[derive(Default)]
pub(crate) struct Schemas {
    files: Vec<FileDescriptor>,
    pub(crate) key: Option<Schema>,
    pub(crate) value: Option<Schema>,
}

impl Schemas {
    /// The schema of any message in the files or their imports, for the `part` of a record that errors name.
    pub(crate) fn find(&self, name: Option<&str>, part: &'static str) -> Result<Schema, UsageError> {
        let message = find_message(&self.files, name).map_err(UsageError::new)?;
        Ok(Schema {
            indexes: confluent::indexes_of(&message),
            message,
            part,
            unknown_fields_warning: Once::new(),
            other_message_warning: Once::new(),
        })
    }

    /// Converts a record's key and value from JSON, in Confluent's framing where there is an id.
    pub(crate) fn encode(&self, record: &mut Record, ids: SchemaIds) -> anyhow::Result<()> {
        if let Some((schema, key)) = self.key.as_ref().zip(record.key.as_mut()) {
            *key = schema.encode(key, ids.key)?;
        }
        if let Some(schema) = self.value.as_ref().filter(|_| !record.tombstone) {
            record.value = schema.encode(&record.value, ids.value)?;
        }
        Ok(())
    }
}

/// The ids of schemas in Confluent's registry.
#[derive(Clone, Copy, Default)]
pub(crate) struct SchemaIds {
    pub(crate) key: Option<u32>,
    pub(crate) value: Option<u32>,
}

/// A message by its full name, or by the end of that name if only one has it. The files have one pool.
fn find_message(files: &[FileDescriptor], name: Option<&str>) -> Result<MessageDescriptor, String> {
    let pool = files.first().ok_or("the descriptor set's files import each other")?.parent_pool();
    let name = name.map(|name| name.trim_start_matches('.'));
    if let Some(message) = name.and_then(|name| pool.get_message_by_name(name)) {
        return Ok(message);
    }

    let own = files.iter().flat_map(|file| file.messages());
    let mut candidates: Vec<_> = match name {
        Some(name) => pool.all_messages().filter(|found| found.full_name().ends_with(&format!(".{name}"))).collect(),
        None => files.iter().flat_map(|file| file.messages()).collect(),
    };
    // The pool always has the well-known types, whose short names must not make the user's own ambiguous.
    let is_own = |message: &MessageDescriptor| !message.package_name().starts_with("google.protobuf");
    if candidates.iter().any(is_own) {
        candidates.retain(is_own);
    }

    let path = if let [only] = files { only.name() } else { "--proto" };
    match (&candidates[..], name) {
        ([only], _) => Ok(only.clone()),
        ([], None) => Err(format!("{path} defines no message")),
        ([], Some(name)) => Err(format!("{path} has no message {name}; it has {}", names(own))),
        (several, None) => {
            Err(format!("choose a message of {path} with --message: {}", names(several.iter().cloned())))
        }
        (several, Some(name)) => Err(format!("write the full name of {name}: {}", names(several.iter().cloned()))),
    }
}

fn names(messages: impl Iterator<Item = MessageDescriptor>) -> String {
    let names: Vec<_> = messages.take(SUGGESTIONS_MAX).map(|message| message.full_name().to_owned()).collect();
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

/// One message type.
pub(crate) struct Schema {
    message: MessageDescriptor,
    /// `key` or `value`.
    part: &'static str,
    /// What Confluent's framing calls this message.
    indexes: Vec<u64>,
    unknown_fields_warning: Once,
    other_message_warning: Once,
}

impl Schema {
    /// Encodes a JSON document, in Confluent's framing if there is a `schema_id`.
    pub(crate) fn encode(&self, json: &[u8], schema_id: Option<u32>) -> anyhow::Result<Bytes> {
        let part = self.part;
        let text = busbar_proto::text::decode(json).with_context(|| format!("the {part} is no JSON text"))?;
        let message = self.parse(&text)?;

        let payload = message.encode_to_vec();
        let name = self.message.full_name();
        validity::check(self.message.clone(), &payload).with_context(|| format!("the {part} is no valid {name}"))?;

        let prefix = schema_id.map_or_else(Vec::new, |id| confluent::prefix(id, &self.indexes));
        Ok([prefix, payload].concat().into())
    }

    fn parse(&self, text: &str) -> anyhow::Result<DynamicMessage> {
        let mut parser = serde_json::Deserializer::from_str(text);
        let parsed = DynamicMessage::deserialize(self.message.clone(), &mut parser);
        let error = match parsed.and_then(|message| parser.end().map(|()| message)) {
            Ok(message) => return Ok(message),
            Err(error) => error,
        };

        // The text is read first as it is, because only then does an error have its position.
        let Ok(written) = serde_json::from_str::<serde_json::Value>(text) else {
            return Err(self.misfit(text, &error));
        };
        let mut filled = written.clone();
        any::fill_json(&mut filled, &self.message);
        if filled == written {
            return Err(self.misfit(text, &error));
        }

        let parsed = DynamicMessage::deserialize(self.message.clone(), filled);
        let mut message = parsed.map_err(|error| self.misfit(text, &error))?;
        any::clear_message(&mut message)?;
        Ok(message)
    }

    fn misfit(&self, json: &str, error: &serde_json::Error) -> anyhow::Error {
        // The caller names the line of the input, which the parser's "line 1" would contradict.
        let cause = output::printable(&error.to_string().replace(" at line 1 column ", " at column "));
        let cause: String = cause.chars().take(ERROR_CHARS_MAX).collect();
        let hint = if error.is_eof() { "; for one document on several lines, `pub` needs --input raw" } else { "" };
        let advice = if error.is_syntax() { busbar_views::json::advice(json.as_bytes(), error) } else { String::new() };
        anyhow!("the {} is no {} in JSON: {cause}{hint}{advice}", self.part, self.message.full_name())
    }

    /// Decodes a value, with or without Confluent's framing, to one line of JSON.
    pub(crate) fn decode(&self, value: &[u8]) -> anyhow::Result<Bytes> {
        let name = self.message.full_name();
        let part = self.part;
        let flag = if part == "key" { "--key-message" } else { "--message" };
        let (indexes, payload) = confluent::split(value)?;
        // The registry's copy of the file may list its messages in another order, so a difference is no error.
        if indexes.is_some_and(|indexes| indexes != self.indexes) {
            self.other_message_warning.call_once(|| {
                diagnose(format_args!("warning: a {part}'s framing names another message than {name}; check {flag}"));
            });
        }

        let message = DynamicMessage::decode(self.message.clone(), payload);
        let mut message = message.with_context(|| format!("the {part} is no {name}"))?;
        if has_unknown_fields(&message) {
            self.unknown_fields_warning.call_once(|| {
                diagnose(format_args!("warning: fields that {name} lacks are left out; check --proto and {flag}"));
            });
        }

        any::fill_message(&mut message).with_context(|| format!("the {part} is no {name}"))?;

        // With its defaults, a field that is 0 or false can be seen and searched for.
        let options = SerializeOptions::new().skip_default_fields(false);
        let mut json = Vec::new();
        message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options).map_err(|error| {
            let hint =
                if error.to_string().ends_with("not found") { "; add its file with another --proto" } else { "" };
            anyhow!("{error}{hint}")
        })?;
        Ok(any::clear_json(&String::from_utf8(json)?).into())
    }
}

/// The decoder limits the depth of messages, and so that of this recursion.
fn has_unknown_fields(message: &DynamicMessage) -> bool {
    fn is_within(value: &Value) -> bool {
        match value {
            Value::Message(message) => has_unknown_fields(message),
            Value::List(items) => items.iter().any(is_within),
            Value::Map(entries) => entries.values().any(is_within),
            _ => false,
        }
    }

    message.unknown_fields().next().is_some() || message.fields().any(|(_, value)| is_within(value))
}

#[cfg(test)]
mod tests;
