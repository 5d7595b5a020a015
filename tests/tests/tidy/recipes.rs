//! Checks that a recipe of the manual which saves tokens or records in a file makes that file private. The shell creates
//! the file, so under the usual umask every user of the machine could read it.

use crate::{links::Page, source::Violation};

/// The commands that print a token or records.
const CONFIDENTIAL: &[&str] = &[
    "busbar user create",
    "busbar user rotate",
    "busbar log export",
    "busbar sub",
    "busbar dlq",
    "busbar key",
    "/pull ",
];

/// Whether the shell command writes into a file. Text in quotes is another program's.
fn writes_file(command: &str) -> bool {
    let unquoted: String = command.split(['\'', '"']).step_by(2).collect();
    unquoted.contains("| tee ") || unquoted.replace(">/dev/null", "").contains(" >")
}

pub(crate) fn public_files(page: &Page) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut is_code = false;
    for (line, text) in (1..).zip(page.text.lines()) {
        is_code ^= text.trim_start().starts_with("```");
        let is_confidential = is_code && CONFIDENTIAL.iter().any(|command| text.contains(command));
        if is_confidential && writes_file(text) && !text.contains("umask 077") {
            let message = "the file gets tokens or records: write (umask 077; COMMAND >FILE)".to_owned();
            found.push(Violation { path: page.path.clone(), line, message });
        }
    }
    found
}

#[test]
fn a_saved_token_or_record_needs_a_umask() {
    let text = "busbar sub t > prose\n```\nbusbar user create a >a.token\n(umask 077; busbar sub t >t)\n\
                busbar sub t --exec 'cat >> calls'\nbusbar sub t >/dev/null\nbusbar sub t | tee t\n```";
    let found = public_files(&Page { path: "page.md".to_owned(), text: text.to_owned() });
    assert_eq!(found.iter().map(|violation| violation.line).collect::<Vec<_>>(), [3, 7]);
}
