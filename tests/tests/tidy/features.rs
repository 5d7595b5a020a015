//! `busbar-features` names every outside dependency of `make test`, with every feature that a crate asks for.

use std::{collections::BTreeSet, process::Command};

use serde_json::Value;

/// The demo and `make test` must not get the dependencies of the Makefile's `EXTRAS`. Cargo resolves the features of a
/// procedural macro's dependencies separately.
const EXCLUDED: [&str; 3] = ["busbar-models", "busbar-outbox-examples", "busbar-macros"];

/// A package's outside dependencies as `name`, and their features as `name/feature`.
fn requested(package: &Value) -> BTreeSet<String> {
    let dependencies = package["dependencies"].as_array().expect("a list").iter();
    let outside = dependencies.filter(|it| it["path"].is_null() && it["optional"] == false && it["kind"] != "build");
    let with_features = outside.flat_map(|dependency| {
        let name = dependency["name"].as_str().expect("a name");
        let features = dependency["features"].as_array().expect("a list").iter().filter_map(Value::as_str);
        features.map(move |feature| format!("{name}/{feature}")).chain([name.to_owned()])
    });
    // `full` has tokio's other features.
    with_features.filter(|it| !it.starts_with("tokio/") || it == "tokio/test-util" || it == "tokio/full").collect()
}

#[test]
fn every_selection_of_crates_has_one_feature_set() {
    let output = Command::new(env!("CARGO")).args(["metadata", "--no-deps", "--format-version", "1"]).output().unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo prints the metadata");
    let packages = metadata["packages"].as_array().expect("a list").iter();
    let core = packages.filter(|package| !EXCLUDED.iter().any(|name| package["name"] == *name));
    let (own, others): (Vec<_>, Vec<_>) = core.partition(|package| package["name"] == "busbar-features");
    let named = requested(own[0]);
    let needed = others.into_iter().flat_map(requested).collect();
    let differences: Vec<_> = named.symmetric_difference(&needed).collect();
    assert!(differences.is_empty(), "add or remove in tests/features/Cargo.toml: {differences:?}");
}
