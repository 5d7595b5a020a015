//! `busbar-features` names every outside dependency of `make test`, with every feature that a crate asks for.

use std::{collections::BTreeSet, process::Command};

use serde_json::Value;

/// The packages that are no default members, because the demo and `make test` must not get their dependencies.
const EXTRAS: [&str; 3] = ["busbar-models", "busbar-outbox-examples", "busbar-prometheus-example"];
/// Cargo resolves the features of a procedural macro's dependencies separately.
const MACROS: &str = "busbar-macros";

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--no-deps", "--format-version", "1"])
        // Within a package, cargo reports only that package as a default member.
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("cargo runs");
    serde_json::from_slice(&output.stdout).expect("cargo prints the metadata")
}

fn is_default_member(package: &Value, metadata: &Value) -> bool {
    metadata["workspace_default_members"].as_array().expect("a list").contains(&package["id"])
}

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
fn plain_cargo_test_leaves_out_only_the_extras() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().expect("a list").iter();
    let left_out = packages.filter(|package| !is_default_member(package, &metadata));
    let names: BTreeSet<_> = left_out.filter_map(|package| package["name"].as_str()).collect();
    assert_eq!(names, BTreeSet::from(EXTRAS), "add a new package to `default-members` in Cargo.toml");
}

#[test]
fn every_selection_of_crates_has_one_feature_set() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().expect("a list").iter();
    let core = packages.filter(|package| is_default_member(package, &metadata) && package["name"] != MACROS);
    let (own, others): (Vec<_>, Vec<_>) = core.partition(|package| package["name"] == "busbar-features");
    let named = requested(own[0]);
    let needed = others.into_iter().flat_map(requested).collect();
    let differences: Vec<_> = named.symmetric_difference(&needed).collect();
    assert!(differences.is_empty(), "add or remove in tests/features/Cargo.toml: {differences:?}");
}
