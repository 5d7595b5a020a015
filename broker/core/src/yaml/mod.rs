//! Reads the YAML and JSON files that people write: strictly, and with a line in each error.
//!
//! ```text
//!   bytes ──text──▶ UTF-8 ──tree──▶ nodes with lines ──decode──▶ any type that serde can read
//! ```

mod decode;
mod schema;
mod text;
mod tree;

use std::fmt;

pub(crate) use schema::schema;
pub(crate) use tree::{Node, Tree, Value};

/// The documents of a file that has at most `text_bytes_max` as UTF-8, except empty ones.
pub(crate) fn parse(file: &[u8], text_bytes_max: usize) -> Result<Vec<Tree>, Problem> {
    tree::parse(&text::decode(file, text_bytes_max)?, text_bytes_max)
}

/// What is wrong with a file, and where.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) line: Option<usize>,
    /// The keys that lead to the value, outermost first.
    pub(crate) path: Vec<String>,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { line: None, path: Vec::new(), message: message.into() }
    }

    /// Sets the line, unless a more exact one is set.
    pub(crate) fn at(self, line: usize) -> Self {
        Self { line: self.line.or(Some(line)), ..self }
    }

    fn within(mut self, key: &str) -> Self {
        self.path.insert(0, format!("{:.249}", key.escape_debug().to_string()));
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path.join("."))?;
        }
        // A status travels in HTTP/2 headers, and the message may quote a long value.
        write!(f, "{:.600}", self.message)
    }
}

impl std::error::Error for Problem {}

/// The start of a text from the file, for a message.
pub(crate) fn quoted(text: &str) -> String {
    format!("`{:.64}`", text.escape_debug().to_string())
}
