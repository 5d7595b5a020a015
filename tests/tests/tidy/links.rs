//! Checks that the relative links of Markdown pages lead to files that exist, and to headings that those have.

use std::path::Path;

use crate::source::Violation;

/// A Markdown file.
pub(crate) struct Page {
    /// Path from the root, with `/`.
    pub(crate) path: String,
    pub(crate) text: String,
}

impl Page {
    /// The lines outside code blocks, with their numbers.
    fn prose(&self) -> impl Iterator<Item = (usize, &str)> {
        let mut is_code = false;
        (1..).zip(self.text.lines()).filter(move |(_, line)| {
            is_code ^= line.trim_start().starts_with("```");
            !is_code
        })
    }

    /// Whether a heading has this anchor, as GitHub derives it.
    fn has_anchor(&self, anchor: &str) -> bool {
        let headings = self.prose().filter_map(|(_, line)| line.strip_prefix('#'));
        headings.map(|heading| heading.trim_start_matches('#').trim().to_lowercase()).any(|heading| {
            let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c }).eq(anchor.chars())
        })
    }

    /// The path from the root of a link's file, or `None` if it is outside the root.
    fn resolve(&self, file: &str) -> Option<String> {
        let mut parts: Vec<_> = self.path.split('/').collect();
        if !file.is_empty() {
            parts.pop();
        }
        for part in file.split('/') {
            match part {
                "" | "." => {}
                ".." => _ = parts.pop()?,
                name => parts.push(name),
            }
        }
        Some(parts.join("/"))
    }
}

pub(crate) fn broken(pages: &[Page], exists: impl Fn(&Path) -> bool) -> Vec<Violation> {
    let resolves = |page: &Page, target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        page.resolve(file).is_some_and(|path| match pages.iter().find(|other| other.path == path) {
            Some(other) => anchor.is_empty() || other.has_anchor(anchor),
            None => exists(Path::new(&path)),
        })
    };
    let mut found = Vec::new();
    for page in pages {
        for (line, text) in page.prose() {
            let targets = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
            for target in targets.filter(|target| !target.contains("://") && !resolves(page, target)) {
                found.push(Violation { path: page.path.clone(), line, message: format!("broken link to {target}") });
            }
        }
    }
    found
}

#[test]
fn missing_files_and_headings_are_found() {
    let guide = "# The `a_b` call, again\n\
                 [a](#the-a_b-call-again) [b](../README.md#use) [c](../src/) [d](https://example.com/x.md)\n\
                 [e](../README.md#comment) [f](README.md)\n\
                 [g](../../src)";
    let pages = [("docs/guide.md", guide), ("README.md", "## Use\n```\n# comment\n[h](gone.md)\n```")];
    let pages = pages.map(|(path, text)| Page { path: path.to_owned(), text: text.to_owned() });
    let found: Vec<_> = broken(&pages, |path| path == Path::new("src")).iter().map(ToString::to_string).collect();
    let expected = [
        "  docs/guide.md:3: broken link to ../README.md#comment",
        "  docs/guide.md:3: broken link to README.md",
        "  docs/guide.md:4: broken link to ../../src",
    ];
    assert_eq!(found, expected);
}
