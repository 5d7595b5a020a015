//! Checks the text of every source file for size, layering and forbidden calls, which the compiler can't check inside
//! one crate. Each check is a pure function of the text and has its own tests. The manual is checked too: its
//! links, its length, and its list of errors.
//!
//! A new entry in an exception list needs a reason in the commit, and a stale entry fails.

mod assertions;
mod budgets;
mod errors_page;
mod features;
mod layers;
mod links;
mod recipes;
mod shape;
mod source;
mod tuples;

use std::{path::Path, process::Command};

use source::{Source, Violation};

/// Files that may be longer, because each holds one type with one job, whose methods call each other.
const LONG_FILES: &[&str] = &[];
/// Functions above the limit of lines: file, name, size today.
const LONG_FUNCTIONS: &[(&str, &str, usize)] = &[];

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let sources = source::read_all(&root);
    assert!(sources.len() > 20, "only {} sources found in {}", sources.len(), root.display());
    sources
}

fn fail_on(violations: Vec<Violation>) {
    let lines: Vec<_> = violations.iter().map(ToString::to_string).collect();
    assert!(lines.is_empty(), "{} violations:\n{}", lines.len(), lines.join("\n"));
}

/// One test for all rules, because splitting the sources into tokens takes most of the time.
#[test]
fn sources_keep_the_rules() {
    let sources = sources();
    let rules: [fn(&Source) -> Vec<Violation>; _] = [
        |source| shape::file_length(source, LONG_FILES),
        |source| shape::function_lengths(source, LONG_FUNCTIONS),
        shape::module_header,
        shape::leftovers,
        tuples::paired_by_position,
        assertions::joined_conditions,
        layers::misplaced_words,
        layers::upward_paths,
    ];

    let mut violations = shape::stale_exceptions(&sources, LONG_FILES, LONG_FUNCTIONS);
    for rule in rules {
        violations.extend(sources.iter().flat_map(rule));
    }
    fail_on(violations);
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

#[test]
fn pages_that_sources_cite_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = source::read_files(&root, ".rs");
    // The tests of these checks cite pages that don't exist.
    files.retain(|(path, _)| !path.starts_with("tests/tests/tidy/") || path.ends_with("/errors_page.rs"));
    files.extend(source::read_files(&root, ".proto"));
    let chart = source::read_files(&root.join("docker/helm"), "");
    files.extend(chart.into_iter().map(|(path, text)| (format!("docker/helm/{path}"), text)));

    let pages = pages(&root);
    fail_on(files.iter().flat_map(|(path, text)| links::broken_citations(path, text, &pages)).collect());
}

#[test]
fn the_manual_keeps_its_budget() {
    let pages = pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    let words = budgets::words(&pages);
    assert!(words <= budgets::TOTAL, "the hand-written pages have {words} words, {} are allowed", budgets::TOTAL);
}

#[test]
fn recipes_keep_tokens_and_records_private() {
    let pages = pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    fail_on(pages.iter().flat_map(recipes::public_files).collect());
}

fn pages(root: &Path) -> Vec<links::Page> {
    let files = source::read_files(root, ".md");
    let pages: Vec<_> = files.into_iter().map(|(path, text)| links::Page { path, text }).collect();
    assert!(pages.len() > 20, "only {} pages found in {}", pages.len(), root.display());
    pages
}

fn check_links(root: &Path) {
    let pages = pages(root);
    fail_on(links::broken(&pages, |path| root.join(path).exists()));
    fail_on(links::unlisted(&pages));
}
