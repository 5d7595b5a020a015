//! Checks the text of every source file for size, layering and forbidden calls, which the compiler can't check inside
//! one crate. Each check is a pure function of the text and has its own tests. `busbar-proto`'s tests
//! check that `docs/reference/ERRORS.md` matches the code.
//!
//! A new entry in an exception list needs a reason in the commit, and a stale entry fails.

mod assertions;
mod features;
mod layers;
mod links;
mod shape;
mod source;
mod tuples;

use std::{path::Path, process::Command};

use source::{Source, Violation};

/// Files that may be longer, because each holds one type with one job, whose methods call each other.
const LONG_FILES: &[&str] = &["broker/machine/src/group/mod.rs", "client/delivery/src/window/mod.rs"];
/// Functions above the limit of lines: file, name, size today.
const LONG_FUNCTIONS: &[(&str, &str, usize)] = &[];

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let sources = source::read_all(&root);
    assert!(sources.len() > 20, "only {} sources found in {}", sources.len(), root.display());
    sources
}

fn check(rule: impl Fn(&Source) -> Vec<Violation>) {
    fail_on(sources().iter().flat_map(rule).collect());
}

fn fail_on(violations: Vec<Violation>) {
    let lines: Vec<_> = violations.iter().map(ToString::to_string).collect();
    assert!(lines.is_empty(), "{} violations:\n{}", lines.len(), lines.join("\n"));
}

#[test]
fn files_are_short() {
    check(|source| shape::file_length(source, LONG_FILES));
}

#[test]
fn functions_are_short() {
    check(|source| shape::function_lengths(source, LONG_FUNCTIONS));
}

#[test]
fn exceptions_are_needed() {
    fail_on(shape::stale_exceptions(&sources(), LONG_FILES, LONG_FUNCTIONS));
}

#[test]
fn names_are_not_paired_with_values_by_position() {
    check(tuples::paired_by_position);
}

#[test]
fn assertions_have_one_condition() {
    check(assertions::joined_conditions);
}

#[test]
fn files_have_a_module_header() {
    check(shape::module_header);
}

#[test]
fn no_markers_of_unfinished_work() {
    check(shape::leftovers);
}

#[test]
fn restricted_names_stay_in_their_modules() {
    check(layers::misplaced_words);
}

#[test]
fn broker_modules_use_only_lower_layers() {
    check(layers::upward_paths);
}

#[test]
fn links_of_the_manual_resolve() {
    check_links(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
}

#[test]
fn links_of_the_packaged_manual_resolve() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let package = tempfile::tempdir().expect("a directory");
    let copied = Command::new(root.join("broker/cli/dist/manual.sh")).arg(package.path()).current_dir(&root).status();
    assert!(copied.expect("the script starts").success());
    check_links(package.path());
}

fn check_links(root: &Path) {
    let files = source::read_files(root, ".md");
    let pages: Vec<_> = files.into_iter().map(|(path, text)| links::Page { path, text }).collect();
    assert!(pages.len() > 20, "only {} pages found in {}", pages.len(), root.display());
    fail_on(links::broken(&pages, |path| root.join(path).exists()));
    fail_on(links::unlisted(&pages));
}
