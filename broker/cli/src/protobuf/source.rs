//! Parses a `.proto` source as protoc does, as far as it matters for the bytes and the JSON of its messages. Pure.
//!
//! The library knows no editions, and refuses some options that protoc accepts. So the source of an edition is rewritten
//! to proto3 on the same lines, and the options that change no message are dropped.

use std::ops::Range;

use busbar_proto::text;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption,
};
use protox::{Error, file::File};

use super::{descriptor_set, field_names};

const EDITIONS: [&str; 2] = ["2023", "2024"];

pub(super) fn parse(name: &str, bytes: &[u8]) -> Result<File, Error> {
    // Like protoc, accept comments in an old encoding. Names are ASCII.
    let source = text::decode_lossy(bytes);
    let tokens = tokens(&source);
    let words: Vec<&str> = tokens.iter().map(|range| &source[range.clone()]).collect();

    let edition = if let ["edition", "=", edition, ..] = words[..] { Some(edition) } else { None };
    edition.iter().try_for_each(|edition| check_edition(name, edition, &words))?;

    let parsed = File::from_source(name, &rewrite(&source, &tokens, &words, edition.is_some()))?;
    let mut file = parsed.file_descriptor_proto().clone();
    if edition.is_some() {
        file = descriptor_set::of_edition(file).map_err(|error| Error::new(format!("{name}: {error:#}")))?;
    }
    drop_options(&mut file);
    field_names::separate(&mut file);
    Ok(File::from_file_descriptor_proto(file))
}

fn check_edition(name: &str, edition: &str, words: &[&str]) -> Result<(), Error> {
    let unsupported = if !EDITIONS.contains(&edition.trim_matches(['"', '\''])) {
        format!("edition {edition:.20}")
    } else if words.windows(3).any(|it| it[0] == "message_encoding" && it[2] == "DELIMITED") {
        // Only a compiler knows which type names are those of messages.
        "the message encoding DELIMITED".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(format!(
        "{name}: {unsupported} is supported only in a descriptor set: give --proto the output of `protoc \
         --include_imports -o FILE.binpb`"
    )))
}

/// The places of the words, quoted texts and signs outside of comments.
fn tokens(source: &str) -> Vec<Range<usize>> {
    let is_in_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut start = 0;
    while let Some(first) = source[start..].chars().next() {
        let rest = &source[start..];
        let (length, is_token) = if rest.starts_with("//") {
            (rest.find('\n'), false)
        } else if let Some(comment) = rest.strip_prefix("/*") {
            (comment.find("*/").map(|end| end + "/**/".len()), false)
        } else if matches!(first, '"' | '\'') {
            (quoted_length(rest, first), true)
        } else if is_in_word(first) {
            (rest.find(|c| !is_in_word(c)), true)
        } else {
            (Some(first.len_utf8()), !first.is_whitespace())
        };

        let end = start + length.unwrap_or(rest.len());
        if is_token {
            tokens.push(start..end);
        }
        start = end;
    }
    tokens
}

/// The bytes of the quoted text at the start of `rest`; `None` if it has no end.
fn quoted_length(rest: &str, quote: char) -> Option<usize> {
    let mut is_escaped = false;
    for (at, found) in rest.char_indices().skip(1) {
        if found == quote && !is_escaped {
            return Some(at + 1);
        }
        is_escaped = found == '\\' && !is_escaped;
    }
    None
}

/// Replaces what the library's parser lacks. `words` are the texts of `tokens`.
fn rewrite(source: &str, tokens: &[Range<usize>], words: &[&str], is_edition: bool) -> String {
    let mut rewritten = String::with_capacity(source.len());
    let mut copied = 0;
    let mut statement_start = 0;
    for (at, (token, word)) in tokens.iter().zip(words).enumerate() {
        let is_name = word.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
        let statement = &words[statement_start..];
        let replacement = match (statement, at - statement_start) {
            // The parser takes options only after a range, and not after a single number.
            (["extensions", ..], 2..) if *word == "[" && matches!(words[at - 2], "extensions" | ",") => {
                format!(" to {} [", words[at - 1])
            }
            _ if !is_edition => (*word).to_owned(),
            (["edition", ..], 0) if at == 0 => "syntax".to_owned(),
            (["edition", ..], 2) if at == 2 => r#""proto3""#.to_owned(),
            (["import", "option", ..], _) | (["export" | "local", "message" | "enum", _, "{", ..], 0) => String::new(),
            (["reserved", ..], 1..) if is_name && matches!(words[at - 1], "reserved" | ",") => format!(r#""{word}""#),
            // proto3 has no default values. An unset field is not shown, so the option can be dropped like a custom one.
            (_, 1..) if *word == "default" && matches!(words[at - 1], "[" | ",") => "(default)".to_owned(),
            _ => (*word).to_owned(),
        };

        rewritten.push_str(&source[copied..token.start]);
        rewritten.push_str(&replacement);
        copied = token.end;
        if matches!(*word, ";" | "{" | "}") {
            statement_start = at + 1;
        }
    }
    rewritten + &source[copied..]
}

/// The parser has already taken `default` and `json_name` out of the options.
fn drop_options(file: &mut FileDescriptorProto) {
    file.options = None;
    for service in &mut file.service {
        service.options = None;
        service.method.iter_mut().for_each(|method| method.options = None);
    }
    file.message_type.iter_mut().for_each(drop_message_options);
    file.enum_type.iter_mut().for_each(drop_enum_options);
    file.extension.iter_mut().for_each(drop_field_options);
}

/// The parser limits the depth of messages, and so that of this recursion.
fn drop_message_options(message: &mut DescriptorProto) {
    if let Some(options) = &mut message.options {
        keep_only("message_set_wire_format", &mut options.uninterpreted_option);
    }
    message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
    message.extension_range.iter_mut().for_each(|range| range.options = None);
    message.field.iter_mut().chain(&mut message.extension).for_each(drop_field_options);
    message.enum_type.iter_mut().for_each(drop_enum_options);
    message.nested_type.iter_mut().for_each(drop_message_options);
}

fn drop_field_options(field: &mut FieldDescriptorProto) {
    if let Some(options) = &mut field.options {
        // The library would read this option only after it has decided how to encode the field.
        keep_only("packed", &mut options.uninterpreted_option);
        let stated = options.uninterpreted_option.pop().map(|option| option.identifier_value() == "true");
        options.packed = stated.or(options.packed);
    }
}

fn drop_enum_options(values: &mut EnumDescriptorProto) {
    if let Some(options) = &mut values.options {
        keep_only("allow_alias", &mut options.uninterpreted_option);
    }
    values.value.iter_mut().for_each(|value| value.options = None);
}

fn keep_only(name: &str, options: &mut Vec<UninterpretedOption>) {
    options.retain(|option| matches!(&option.name[..], [only] if only.name_part == name && !only.is_extension));
}
