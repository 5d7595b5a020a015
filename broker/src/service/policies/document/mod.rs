//! Reads and validates a file of policy documents. The checks that depend on the cluster's state are the catalog's.
//!
//! ```text
//!   bytes ──text──▶ UTF-8 ──tree──▶ nodes with lines ──decode──▶ Policy ──rules──▶ PolicyDocument
//! ```

mod decode;
mod rules;
mod schema;
#[cfg(test)]
mod tests;
mod text;
mod tree;

use std::fmt;

use busbar_machine::catalog::{Footprint, PolicyDocument};
use busbar_proto::{
    Reason, Refusal,
    policy::{LimitKey, Policy},
};
use serde::Deserialize;

pub(super) use rules::is_policy_name;
pub use schema::schema;
use tree::{Tree, Value};

/// What is wrong with a file, and where.
#[derive(Debug)]
struct Problem {
    line: Option<usize>,
    /// The keys that lead to the value, outermost first.
    path: Vec<String>,
    message: String,
}

impl Problem {
    fn new(message: impl Into<String>) -> Self {
        Self { line: None, path: Vec::new(), message: message.into() }
    }

    /// Sets the line, unless a more exact one is set.
    fn at(self, line: usize) -> Self {
        Self { line: self.line.or(Some(line)), ..self }
    }

    fn within(mut self, key: &str) -> Self {
        self.path.insert(0, key.to_owned());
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
fn quoted(text: &str) -> String {
    format!("`{:.64}`", text.escape_debug().to_string())
}

/// The documents of a file.
///
/// # Errors
/// `INVALID_ARGUMENT` with the first problem and its line.
pub fn read(file: &[u8]) -> Result<Vec<PolicyDocument>, Refusal> {
    read_all(file).map_err(|problem| Refusal::new(Reason::InvalidArgument, problem.to_string()))
}

fn read_all(file: &[u8]) -> Result<Vec<PolicyDocument>, Problem> {
    let mut documents: Vec<PolicyDocument> = Vec::new();
    for tree in tree::parse(&text::decode(file)?)? {
        let line = tree.root.line_of("name");
        let document = read_one(tree)?;
        if documents.iter().any(|earlier| earlier.name == document.name) {
            return Err(Problem::new(format!("the file has two policies named '{}'", document.name)).at(line));
        }
        documents.push(document);
    }
    match documents.is_empty() {
        true => Err(Problem::new("the file has no policy document")),
        false => Ok(documents),
    }
}

fn read_one(Tree { root, text }: Tree) -> Result<PolicyDocument, Problem> {
    if matches!(*root.value, Value::List(_)) {
        return Err(
            Problem::new("expected one policy, found a list: separate policies with a line `---`").at(root.line)
        );
    }
    let policy = Policy::deserialize(&root).map_err(|problem| problem.at(root.line))?;
    rules::check(&policy).map_err(|rules::Violation { path, message }| {
        let keys = path.split('.').filter(|key| !key.is_empty() && key.parse::<usize>().is_err());
        Problem { line: Some(root.line_of(&path)), path: keys.map(str::to_owned).collect(), message }
    })?;
    Ok(PolicyDocument { json: policy.to_json(), footprint: footprint(&policy), name: policy.name, text })
}

fn footprint(policy: &Policy) -> Footprint {
    let rate_limit = policy.rate_limit.as_ref().map(|limit| match limit.key(policy) {
        LimitKey::Principal => "rate_limit per principal",
        _ => "rate_limit per topic",
    });
    let sections = rules::sections(policy).filter(|section| !matches!(*section, "rate_limit" | "canary"));
    let lasts = policy.fault.as_ref().map(|fault| fault.expires_after.get().as_millis());
    Footprint {
        topics: policy.topics.clone(),
        principals: policy.principals.clone(),
        groups: policy.groups.clone(),
        sections: sections.chain(rate_limit).map(str::to_owned).collect(),
        canary_group: policy.canary.as_ref().map(|canary| canary.group.clone()),
        targets: rules::targets(policy).map(str::to_owned).collect(),
        expires_after_ms: lasts.map(|ms| u64::try_from(ms).unwrap_or(u64::MAX)),
    }
}
