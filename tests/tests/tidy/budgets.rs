//! Holds each hand-written Markdown page, and their sum, to a budget of words. Words are counted as by `wc -w`.
//!
//! To add to a full page, first cut what no reader acts on. A higher budget needs a reason in the commit.

use crate::{links::Page, source::Violation};

/// The budget of all hand-written pages together.
pub(crate) const TOTAL: usize = 95_000;
/// The budget of a decision record that [`PAGES`] does not list.
const DECISION: usize = 600;

/// The path and the budget of each page.
pub(crate) const PAGES: &[(&str, usize)] = &[
    ("CHANGELOG.md", 2_650),
    ("CONTRIBUTING.md", 1_850),
    ("README.md", 900),
    ("client/README.md", 200),
    ("client/delivery/README.md", 100),
    ("docs/CONCEPTS.md", 1_000),
    ("docs/README.md", 650),
    ("docs/START.md", 750),
    ("docs/guides/CLIENT.md", 900),
    ("docs/guides/CONSUMING.md", 2_200),
    ("docs/guides/HTTP.md", 2_750),
    ("docs/guides/KAFKA.md", 1_750),
    ("docs/guides/KEYS.md", 950),
    ("docs/guides/MIRRORING.md", 800),
    ("docs/guides/PATTERNS.md", 1_050),
    ("docs/guides/POLICIES.md", 2_550),
    ("docs/guides/PUBLISHING.md", 850),
    ("docs/guides/PUSH.md", 1_400),
    ("docs/guides/QUEUES.md", 1_150),
    ("docs/guides/RECIPES.md", 2_250),
    ("docs/guides/SCHEMAS.md", 250),
    ("docs/guides/TESTING.md", 350),
    ("docs/guides/TRANSACTIONS.md", 900),
    ("docs/guides/TROUBLESHOOTING.md", 1_050),
    ("docs/internals/ARCHITECTURE.md", 3_700),
    ("docs/internals/RELIABILITY.md", 1_500),
    ("docs/internals/SIMULATION.md", 1_550),
    ("docs/internals/decisions/0009-long-segment-writes-use-direct-io.md", 930),
    ("docs/internals/decisions/README.md", 450),
    ("docs/operating/KUBERNETES.md", 2_100),
    ("docs/operating/MONITORING.md", 2_050),
    ("docs/operating/OPERATIONS.md", 3_200),
    ("docs/operating/PRODUCTION.md", 1_350),
    ("docs/operating/RECOVERY.md", 3_000),
    ("docs/operating/REMOTE_STORAGE.md", 1_900),
    ("docs/operating/SECURITY.md", 3_850),
    ("docs/operating/SETTINGS.md", 1_150),
    ("docs/operating/TOPICS.md", 1_500),
    ("docs/operating/UPGRADING.md", 3_200),
    ("docs/reference/BENCH.md", 1_500),
    ("docs/reference/CLI.md", 2_500),
    ("docs/reference/DELIVERY.md", 2_300),
    ("docs/reference/GLOSSARY.md", 1_000),
    ("docs/reference/GUARANTEES.md", 3_950),
    ("docs/reference/KAFKA_PROTOCOL.md", 2_300),
    ("docs/reference/LIMITS.md", 1_850),
    ("docs/reference/PERFORMANCE.md", 3_200),
    ("docs/reference/POLICY_RULES.md", 2_100),
    ("docs/reference/PROTOCOL.md", 1_700),
    ("docs/reference/RUST_CLIENT.md", 1_450),
    ("proto/README.md", 100),
];

fn is_generated(page: &Page) -> bool {
    page.text.lines().take(3).any(|line| line.contains("This page is generated"))
}

fn budget_of(page: &Page, budgets: &[(&str, usize)]) -> Option<usize> {
    let listed = budgets.iter().find(|(path, _)| *path == page.path).map(|(_, budget)| *budget);
    let is_decision = page.path.starts_with("docs/internals/decisions/0");
    listed.or(is_decision.then_some(DECISION))
}

/// Reports pages that exceed their budget or have none, stale entries of `budgets`, and a sum above `total`.
pub(crate) fn exceeded(pages: &[Page], budgets: &[(&str, usize)], total: usize) -> Vec<Violation> {
    let written: Vec<_> = pages.iter().filter(|page| !is_generated(page)).collect();
    let mut found = Vec::new();
    let mut report = |path: &str, message: String| found.push(Violation { path: path.to_owned(), line: 1, message });

    let mut sum = 0;
    for page in &written {
        let words = page.text.split_whitespace().count();
        sum += words;
        match budget_of(page, budgets) {
            Some(budget) if words > budget => report(&page.path, format!("{words} words, {budget} are allowed")),
            Some(_) => {}
            None => report(&page.path, format!("{words} words, and no budget in budgets.rs")),
        }
    }

    for &(path, _) in budgets {
        if !written.iter().any(|page| page.path == path) {
            report(path, "the page is gone or generated: remove it from budgets.rs".to_owned());
        }
    }

    if sum > total {
        report("docs", format!("the hand-written pages have {sum} words, {total} are allowed"));
    }
    found
}

#[test]
fn long_pages_and_stale_budgets_are_found() {
    let long_decision = "word ".repeat(DECISION + 1);
    let pages = [
        ("full.md", "| one\n\ttwo "),
        ("long.md", "one two three"),
        ("new.md", "one\n\n\nThis page is generated"),
        ("generated.md", "# Title\n\nThis page is generated from the code."),
        ("docs/internals/decisions/0001-short.md", "one"),
        ("docs/internals/decisions/0002-long.md", long_decision.as_str()),
    ];
    let pages = pages.map(|(path, text)| Page { path: path.to_owned(), text: text.to_owned() });
    let budgets = [("full.md", 3), ("long.md", 2), ("generated.md", 9), ("gone.md", 9)];
    let sum = DECISION + 13;
    let paths = |total: usize| -> Vec<String> {
        exceeded(&pages, &budgets, total).into_iter().map(|violation| violation.path).collect()
    };

    let expected = ["long.md", "new.md", "docs/internals/decisions/0002-long.md", "generated.md", "gone.md"];
    assert_eq!(paths(sum), expected);
    assert_eq!(paths(sum - 1).last().map(String::as_str), Some("docs"));
}
