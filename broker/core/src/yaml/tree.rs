//! Reads YAML, and so JSON, into trees whose nodes know their line.
//!
//! serde-saphyr resolves aliases and merge keys, and checks depth and size before a node is built. An alias counts as a
//! copy of what it refers to.

use std::{collections::BTreeMap, fmt, iter, rc::Rc};

use busbar_proto::policy::limits::DOCUMENTS_PER_FILE_MAX;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{
    DuplicateKeyPolicy, Error, MessageFormatter as _, NonFiniteFloatPolicy, Options, Spanned, UserMessageFormatter,
    budget::BudgetBreach,
};

use super::{Problem, quoted};

/// Levels of lists and mappings. A valid document has five.
const DEPTH_MAX: usize = 8;

/// One document of a file.
pub(crate) struct Tree {
    pub(crate) root: Node,
    /// The document's part of the file, with the comments around it.
    pub(crate) text: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) value: Rc<Value>,
}

#[derive(Debug)]
pub(crate) enum Value {
    /// Nothing is written where a value belongs.
    Blank,
    Null,
    Scalar(String),
    List(Vec<Node>),
    Mapping(Vec<Entry>),
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: String,
    /// The line of the key.
    pub(crate) line: usize,
    pub(crate) value: Node,
}

impl Node {
    /// The value of a mapping's key.
    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        let Value::Mapping(entries) = &*self.value else { return None };
        entries.iter().find(|entry| entry.key == key).map(|entry| &*entry.value.value)
    }

    /// The line of a path such as `split.0.topic`, or of as much of it as exists.
    pub(crate) fn line_of(&self, path: &str) -> usize {
        let (step, rest) = path.split_once('.').unwrap_or((path, ""));
        let found = match &*self.value {
            Value::Mapping(entries) => entries.iter().find(|entry| entry.key == step).map(|e| (e.line, &e.value)),
            Value::List(items) => step.parse().ok().and_then(|at: usize| items.get(at)).map(|item| (item.line, item)),
            _ => None,
        };
        found.map_or(self.line, |(line, node)| if rest.is_empty() { line } else { node.line_of(rest) })
    }
}

/// The documents of `text`, except empty ones. `text_bytes_max` also limits what aliases may expand to.
pub(super) fn parse(text: &str, text_bytes_max: usize) -> Result<Vec<Tree>, Problem> {
    let documents = serde_saphyr::from_str_multiple_with_options(text, options(text_bytes_max));
    let documents: Vec<Spanned<Parsed>> = documents.map_err(|error| problem(text, &error))?;
    if let Some(excess) = documents.get(DOCUMENTS_PER_FILE_MAX) {
        let message = format!("a file has at most {DOCUMENTS_PER_FILE_MAX} documents");
        return Err(Problem::new(message).at(excess.defined.line() as usize));
    }

    // From the last document, which ends with the file. The first one also gets the comments at the top.
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    let mut trees = Vec::new();
    for (at, document) in documents.into_iter().enumerate().rev() {
        let root = node(document, text)?;
        let start = if at == 0 { 0 } else { document_start(&lines[..root.line.min(lines.len())]) };
        trees.insert(0, Tree { root, text: lines.split_off(start).concat() });
    }
    Ok(trees)
}

fn options(text_bytes_max: usize) -> Options {
    // More than a file without aliases has in practice.
    let nodes_max = text_bytes_max / 4;
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_total_scalar_bytes: 2 * text_bytes_max,
            max_nodes: nodes_max,
            max_events: 3 * nodes_max,
            max_aliases: nodes_max,
            max_anchors: nodes_max,
            max_merge_keys: nodes_max,
            // Hundreds of topics may share one anchor.
            enforce_alias_anchor_ratio: false,
        },
        // The library compares keys by their type and value, so it would let `7` and `"7"` pass.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        reject_unsupported_tags: true,
        ignore_binary_tag_for_string: true,
        non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
        emit_comments: false,
        with_snippet: false,
    }
}

/// The index of the first line of the document whose root is in the last of `lines`.
fn document_start(lines: &[&str]) -> usize {
    let has_marker = |line: &str, marker| line.split([' ', '\t', '\n']).next() == Some(marker);
    match lines.iter().rposition(|line| has_marker(line, "---") || has_marker(line, "...")) {
        // Directives such as `%YAML 1.2` come before the `---`.
        Some(at) if has_marker(lines[at], "---") => {
            at - lines[..at].iter().rev().take_while(|line| line.starts_with('%')).count()
        }
        Some(previous_end) => previous_end + 1,
        None => 0,
    }
}

fn problem(text: &str, error: &Error) -> Problem {
    let (line, column) = error.location().map_or((1, 1), |at| (at.line() as usize, at.column()));
    let message = match error.original_error() {
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => {
            format!("lists and mappings are nested more than {DEPTH_MAX} deep")
        }
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => {
            "the file has too many values, or aliases expand the file too much".to_owned()
        }
        Error::UnsupportedTag { tag, .. } => {
            format!("the tag {} is not supported: quote a text that starts with !", quoted(tag))
        }
        other => return syntax_problem(text, line, column, &UserMessageFormatter.format_message(other)),
    };
    Problem::new(message).at(line)
}

/// Describes a syntax error, by its cause if that is a common mistake. The parser notices such mistakes late, or
/// describes them in its own terms.
fn syntax_problem(text: &str, line: usize, column: u64, message: &str) -> Problem {
    let cause = |line: &str| match line.split('#').next().unwrap_or_default() {
        code if code.starts_with("```") => Some("remove the Markdown fence around the document"),
        code if code.trim_start().starts_with("//") => Some("a comment starts with #, not with //"),
        code if code.contains('\u{a0}') => Some("replace the no-break space (U+00A0) with a space"),
        code if is_assignment(code) => Some("this looks like TOML or a properties file: write `key: value`"),
        _ => None,
    };

    match text.lines().zip(1..=line).find_map(|(text, line)| Some((cause(text)?, line))) {
        Some((cause, line)) => Problem::new(format!("invalid YAML or JSON: {cause}")).at(line),
        None => Problem::new(format!("invalid YAML or JSON at column {column}: {message}")).at(line),
    }
}

/// Whether a line starts with `key = `, without indentation.
fn is_assignment(line: &str) -> bool {
    let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
    line.split_once('=').is_some_and(|(key, _)| is_key(key.trim_end()))
}

fn node(parsed: Spanned<Parsed>, source: &str) -> Result<Node, Problem> {
    let value = match parsed.value {
        Parsed::Text(text) => Value::Scalar(text),
        // The type of a field decides what a scalar means, so `version: 2.10` is a text and `topics: [no]` a name.
        Parsed::Typed => Value::Scalar(written(&parsed, source).to_owned()),
        Parsed::Null => match written(&parsed, source) {
            "~" | "null" | "Null" | "NULL" => Value::Null,
            // An omitted value has the place of the `:` or `-` before it.
            _ => Value::Blank,
        },
        Parsed::List(items) => Value::List(items.into_iter().map(|item| node(item, source)).collect::<Result<_, _>>()?),
        Parsed::Mapping(pairs) => {
            let mut entries = Vec::new();
            let mut lines = BTreeMap::new();
            for (key, value) in pairs {
                let Node { line, value: key } = node(key, source)?;
                let Value::Scalar(key) = &*key else { return Err(Problem::new("a key must be a word").at(line)) };
                if let Some(first) = lines.insert(key.clone(), line) {
                    let message = format!("duplicate key {}: it is also in line {first}", quoted(key));
                    return Err(Problem::new(message).at(line));
                }
                entries.push(Entry { key: key.clone(), line, value: node(value, source)? });
            }
            Value::Mapping(entries)
        }
    };
    Ok(Node { line: parsed.defined.line() as usize, value: Rc::new(value) })
}

/// A scalar as it stands in `source`. Only one with a tag, such as `!!int "5"`, has quotes.
fn written<'a>(scalar: &Spanned<Parsed>, source: &'a str) -> &'a str {
    let span = scalar.defined.span();
    let start = span.byte_offset().unwrap_or_default() as usize;
    let end = start + span.byte_len().unwrap_or_default() as usize;
    source.get(start..end).unwrap_or_default().trim_matches(['"', '\''])
}

/// A value as serde-saphyr hands it over.
enum Parsed {
    Text(String),
    /// A boolean or a number, whose spelling is only in the source.
    Typed,
    Null,
    List(Vec<Spanned<Self>>),
    Mapping(Vec<(Spanned<Self>, Spanned<Self>)>),
}

impl<'de> Deserialize<'de> for Parsed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyValue)
    }
}

struct AnyValue;

macro_rules! visit_typed {
    ($($visit:ident($kind:ty)),*) => {
        $(fn $visit<E>(self, _: $kind) -> Result<Parsed, E> { Ok(Parsed::Typed) })*
    };
}

impl<'de> Visitor<'de> for AnyValue {
    type Value = Parsed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    visit_typed!(visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_i128(i128), visit_u128(u128), visit_f64(f64));

    fn visit_unit<E>(self) -> Result<Parsed, E> {
        Ok(Parsed::Null)
    }

    fn visit_str<E>(self, text: &str) -> Result<Parsed, E> {
        Ok(Parsed::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Parsed, A::Error> {
        iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Parsed::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Parsed, A::Error> {
        iter::from_fn(|| entries.next_entry().transpose()).collect::<Result<_, _>>().map(Parsed::Mapping)
    }
}
