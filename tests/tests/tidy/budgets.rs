//! Holds the hand-written Markdown pages together to a budget of words. Words are counted as by `wc -w`.
//!
//! A single page has no budget, because that rewards squeezed sentences. To make room, leave out what no reader acts on.

use crate::links::Page;

/// The budget of all hand-written pages together.
pub(crate) const TOTAL: usize = 100_000;

fn is_generated(page: &Page) -> bool {
    page.text.lines().take(3).any(|line| line.contains("This page is generated"))
}

/// The words of all hand-written pages.
pub(crate) fn words(pages: &[Page]) -> usize {
    let written = pages.iter().filter(|page| !is_generated(page));
    written.map(|page| page.text.split_whitespace().count()).sum()
}

#[test]
fn generated_pages_are_not_counted() {
    let pages = [
        ("table.md", "| one\n\ttwo "),
        ("mentions.md", "one\n\n\nThis page is generated"),
        ("generated.md", "# Title\n\nThis page is generated from the code."),
    ];
    let pages = pages.map(|(path, text)| Page { path: path.to_owned(), text: text.to_owned() });
    assert_eq!(words(&pages), 8);
}
