//! Reads and validates a file of policy documents. The checks that depend on the cluster's state are the catalog's.

mod rules;
#[cfg(test)]
mod tests;

use busbar_machine::catalog::{Footprint, PolicyDocument};
use busbar_proto::{
    Reason, Refusal,
    policy::{LimitKey, Policy, limits},
};
use serde::Deserialize;

pub(super) use rules::{is_policy_name, sections};

use crate::yaml::{self, Node, Problem, Tree, Value, quoted};

/// The JSON Schema of a policy document.
pub fn schema() -> serde_json::Value {
    yaml::schema::<Policy>("Busbar policy")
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
    for tree in yaml::parse(file, limits::TEXT_BYTES_MAX)? {
        let line = tree.root.line_of("name");
        let document = read_one(tree)?;
        if documents.iter().any(|earlier| earlier.name == document.name) {
            return Err(Problem::new(format!("the file has two policies named '{}'", document.name)).at(line));
        }
        documents.push(document);
    }
    if documents.is_empty() { Err(Problem::new("the file has no policy document")) } else { Ok(documents) }
}

/// Validates one YAML document, and converts it to the form that the catalog stores.
pub(crate) fn read_one(Tree { root, text }: Tree) -> Result<PolicyDocument, Problem> {
    if matches!(*root.value, Value::List(_)) {
        return Err(
            Problem::new("expected one policy, found a list: separate policies with a line `---`").at(root.line)
        );
    }

    let mut policy = Policy::deserialize(&root).map_err(|problem| suggest_hourly_rate(problem).at(root.line))?;
    check_no_empty_selector(&root)?;
    rules::check(&policy).map_err(|rules::Violation { path, message }| {
        // The message names only the keys of a path such as `split.0.topic`. The line identifies the list entry.
        let keys = path.split('.').filter(|key| !key.is_empty() && key.parse::<usize>().is_err());
        Problem { line: Some(root.line_of(&path)), path: keys.map(str::to_owned).collect(), message }
    })?;

    // `per: group` is the default. Stored policies omit it, and the same file must give the same JSON again.
    if let Some(limit) = &mut policy.rate_limit {
        limit.per.take_if(|key| *key == LimitKey::Group);
    }
    Ok(PolicyDocument { json: policy.to_json(), footprint: footprint(&policy), name: policy.name, text })
}

/// The stored form can't tell an empty selector from a missing one, which selects everything. But a template writes an
/// empty list where it means nothing.
fn check_no_empty_selector(root: &Node) -> Result<(), Problem> {
    let is_empty = |key: &&str| matches!(root.get(key), Some(Value::List(items)) if items.is_empty());
    let Some(key) = ["topics", "principals", "groups"].into_iter().find(is_empty) else { return Ok(()) };
    let message = format!("the list is empty: name some {key}, or leave the key out to select all");
    Err(Problem { line: Some(root.line_of(key)), path: vec![key.to_owned()], message })
}

/// Names the key for low rates if a rate per second is not a whole number.
fn suggest_hourly_rate(mut problem: Problem) -> Problem {
    if let Some(direction) = problem.path.last().and_then(|key| key.strip_suffix("_records_per_second")) {
        problem.message += &format!("; for less than one a second, use `{direction}_records_per_hour`");
    }
    problem
}

/// What the catalog needs to check a policy against other policies and topics, without parsing the document.
fn footprint(policy: &Policy) -> Footprint {
    // The catalog compares sections by name. A limit per principal does not conflict with a limit per topic, so the
    // two get different names. A canary is compared by its group instead.
    let rate_limit = policy.rate_limit.as_ref().map(|limit| match limit.key(policy) {
        LimitKey::Group => "rate_limit per group",
        LimitKey::Principal if !policy.groups.is_empty() => "rate_limit per group and principal",
        LimitKey::Principal => "rate_limit per principal",
        _ if !policy.groups.is_empty() => "rate_limit per group and topic",
        _ => "rate_limit per topic",
    });
    let exclusive = sections(policy).filter(|section| !matches!(*section, "rate_limit" | "canary"));
    Footprint {
        topics: policy.topics.clone(),
        principals: policy.principals.clone(),
        groups: policy.groups.clone(),
        sections: exclusive.chain(rate_limit).map(str::to_owned).collect(),
        canary_group: policy.canary.as_ref().map(|canary| canary.group.clone()),
        targets: rules::targets(policy).map(str::to_owned).collect(),
        expires_after_ms: None,
    }
}
