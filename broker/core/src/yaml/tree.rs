//! Parses YAML, and so JSON, into trees whose nodes know their line.
//!
//! Depth and size are checked before a node is built. An alias counts as a copy of what it refers to.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    slice,
};

use busbar_proto::policy::limits::DOCUMENTS_PER_FILE_MAX;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput};

use super::{Problem, quoted};

/// Levels of lists and mappings. A valid document has five.
const DEPTH_MAX: usize = 8;
/// The key whose mappings supply the keys that its own mapping lacks.
const MERGE_KEY: &str = "<<";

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

/// The documents of `text`, except empty ones. `size_max` limits the file with its aliases expanded: one for each node,
/// plus the bytes of its scalars.
pub(super) fn parse(text: &str, size_max: usize) -> Result<Vec<Tree>, Problem> {
    let mut reader = Reader { parser: Parser::new_from_str(text), text, anchors: BTreeMap::new(), size: 0, size_max };
    // Each document's root, and the line at which its text starts.
    let mut roots: Vec<(Node, usize)> = Vec::new();
    loop {
        let start = match reader.next()? {
            (Event::StreamEnd { .. }, _) => break,
            // The first document also gets the comments at the top of the file.
            (Event::DocumentStart { .. }, _) if roots.is_empty() => 1,
            (Event::DocumentStart { .. }, span) => first_line(text, span.start.line()),
            _ => continue,
        };

        let first = reader.next()?;
        let root = reader.node(first, 0)?;
        if !matches!(*root.value, Value::Blank) {
            roots.push((root, start));
        }
        if roots.len() > DOCUMENTS_PER_FILE_MAX {
            return Err(Problem::new(format!("a file has at most {DOCUMENTS_PER_FILE_MAX} documents")).at(start));
        }
    }

    // A document's text ends where the next one starts, or with the file. Lines count from 1.
    let mut trees = Vec::new();
    for (at, (root, start_line)) in roots.iter().enumerate() {
        let end_line = roots.get(at + 1).map_or(usize::MAX, |(_, next_start)| *next_start);
        let lines = text.split_inclusive('\n').take(end_line - 1).skip(start_line - 1);
        trees.push(Tree { root: root.clone(), text: lines.collect() });
    }
    Ok(trees)
}

/// The first line of the document whose `---` is in `line`. Directives such as `%YAML 1.2` come before that.
fn first_line(text: &str, line: usize) -> usize {
    let before: Vec<&str> = text.lines().take(line - 1).collect();
    line - before.iter().rev().take_while(|line| line.starts_with('%')).count()
}

/// Describes a syntax error, by its cause if that is a common mistake. The parser notices such mistakes late, or
/// describes them in its own terms.
fn syntax_problem(text: &str, error: &ScanError) -> Problem {
    let line = error.marker().line();
    let column = error.marker().col() + 1;
    let cause = |line: &str| match line.split('#').next().unwrap_or_default() {
        code if code.starts_with("```") => Some("remove the Markdown fence around the document"),
        code if code.trim_start().starts_with("//") => Some("a comment starts with #, not with //"),
        code if code.contains('\u{a0}') => Some("replace the no-break space (U+00A0) with a space"),
        code if is_assignment(code) => Some("this looks like TOML or a properties file: write `key: value`"),
        _ => None,
    };

    match text.lines().zip(1..=line).find_map(|(text, line)| Some((cause(text)?, line))) {
        Some((cause, line)) => Problem::new(format!("invalid YAML or JSON: {cause}")).at(line),
        None => Problem::new(format!("invalid YAML or JSON at column {column}: {}", error.info())).at(line),
    }
}

/// Whether a line starts with `key = `, without indentation.
fn is_assignment(line: &str) -> bool {
    let is_key = |key: &str| key.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'));
    line.split_once('=').is_some_and(|(key, _)| is_key(key.trim_end()))
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    text: &'a str,
    /// The value and the expanded size of each anchor.
    anchors: BTreeMap<usize, (Rc<Value>, usize)>,
    size: usize,
    size_max: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Span), Problem> {
        loop {
            match self.parser.next_event() {
                Some(Ok((Event::Comment { .. }, _))) => {}
                Some(Ok(event)) => return Ok(event),
                Some(Err(error)) => return Err(syntax_problem(self.text, &error)),
                None => return Err(Problem::new("the file ends inside a document")),
            }
        }
    }

    /// Reads the node that starts with this event.
    fn node(&mut self, (event, span): (Event<'a>, Span), depth: usize) -> Result<Node, Problem> {
        let line = span.start.line();
        let size_before = self.size;
        let anchor = event.anchor_id();
        let fail = |message: &str| Err(Problem::new(message).at(line));
        if depth > DEPTH_MAX {
            return fail(&format!("lists and mappings are nested more than {DEPTH_MAX} deep"));
        }
        if let Some(tag) = event.tag().filter(|tag| !tag.is_yaml_core_schema()) {
            return fail(&format!(
                "the tag {} is not supported: quote a text that starts with !",
                quoted(&tag.original())
            ));
        }

        self.grow(1 + event.scalar().map_or(0, |(text, _)| text.len()), line)?;
        let value = match event {
            Event::Alias { anchor_id, .. } => {
                let Some((value, size)) = self.anchors.get(&anchor_id).cloned() else {
                    return fail("an alias refers to a value that contains it");
                };
                self.grow(size, line)?;
                value
            }
            Event::Scalar { value, style, .. } => Rc::new(scalar(&value, style)),
            Event::SequenceStart { .. } => Rc::new(self.list(depth + 1)?),
            Event::MappingStart { .. } => Rc::new(self.mapping(depth + 1)?),
            _ => return fail("a value is missing"),
        };

        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (value.clone(), self.size - size_before));
        }
        Ok(Node { line, value })
    }

    fn grow(&mut self, size: usize, line: usize) -> Result<(), Problem> {
        self.size += size;
        if self.size <= self.size_max {
            Ok(())
        } else {
            Err(Problem::new(format!("aliases expand the file beyond {} bytes", self.size_max)).at(line))
        }
    }

    fn list(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd { .. }, _) => return Ok(Value::List(items)),
                event => items.push(self.node(event, depth)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value, Problem> {
        let mut entries = Vec::new();
        let mut lines = BTreeMap::new();
        loop {
            let Node { line, value: key } = match self.next()? {
                (Event::MappingEnd { .. }, _) => return merged(entries).map(Value::Mapping),
                event => self.node(event, depth)?,
            };
            let Value::Scalar(key) = &*key else { return Err(Problem::new("a key must be a word").at(line)) };
            if let Some(first) = lines.insert(key.clone(), line) {
                return Err(Problem::new(format!("duplicate key {}: it is also in line {first}", quoted(key))).at(line));
            }

            let event = self.next()?;
            entries.push(Entry { key: key.clone(), line, value: self.node(event, depth)? });
        }
    }
}

/// Replaces [`MERGE_KEY`] with the entries that it refers to. The first value of a key wins.
fn merged(mut entries: Vec<Entry>) -> Result<Vec<Entry>, Problem> {
    let Some(at) = entries.iter().position(|entry| entry.key == MERGE_KEY) else { return Ok(entries) };
    let merge = entries.remove(at);
    let sources = match &*merge.value.value {
        Value::List(items) => items.as_slice(),
        _ => slice::from_ref(&merge.value),
    };

    let mut keys: BTreeSet<String> = entries.iter().map(|entry| entry.key.clone()).collect();
    for source in sources {
        let Value::Mapping(inherited) = &*source.value else {
            return Err(Problem::new("`<<` takes keys and values, such as an alias of them").at(merge.line));
        };
        for entry in inherited {
            let is_new_key = keys.insert(entry.key.clone());
            if is_new_key {
                entries.push(entry.clone());
            }
        }
    }
    Ok(entries)
}

/// The type of a field decides what a scalar means, so `version: 2` is a text and `topics: [no]` a name.
fn scalar(text: &str, style: ScalarStyle) -> Value {
    match text {
        _ if style.is_omitted() => Value::Blank,
        "~" | "null" | "Null" | "NULL" if style.is_plain() => Value::Null,
        _ => Value::Scalar(text.to_owned()),
    }
}
