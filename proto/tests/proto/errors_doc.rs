//! Checks that `docs/reference/ERRORS.md` lists every [`Reason`] and [`ErrorCode`] in order, with the properties that
//! the code gives it.

use busbar_proto::{ErrorCode, Reason};

const DOCUMENT: &str = include_str!("../../../docs/reference/ERRORS.md");

/// `ResourceExhausted` as gRPC spells it: `RESOURCE_EXHAUSTED`.
fn screaming(name: &str) -> String {
    let mut text = String::new();
    for (at, c) in name.char_indices() {
        if at > 0 && c.is_ascii_uppercase() {
            text.push('_');
        }
        text.push(c.to_ascii_uppercase());
    }
    text
}

fn expected_row(reason: Reason) -> [String; 4] {
    [
        format!("`{}`", reason.as_str()),
        format!("`{}`", screaming(&format!("{:?}", reason.code()))),
        if reason.is_retryable() { "yes" } else { "no" }.to_owned(),
        if reason.has_no_side_effects() { "no" } else { "perhaps" }.to_owned(),
    ]
}

/// Checks the table under a heading. Its last column is the advice.
fn check_table<const N: usize>(heading: &str, expected: &[[String; N]]) {
    let section = DOCUMENT.split("\n## ").find(|section| section.starts_with(heading)).expect("the heading exists");
    let rows: Vec<_> = section.lines().filter(|line| line.starts_with("| `")).collect();
    for (row, expected) in rows.iter().zip(expected) {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        let (advice, documented) = cells.split_last().expect("a row has cells");
        assert_eq!(documented, expected);
        assert!(advice.len() > 20, "{} says too little: {advice:?}", expected[0]);
        assert!(advice.ends_with('.'), "{} says too little: {advice:?}", expected[0]);
    }
    assert_eq!(rows.len(), expected.len(), "docs/reference/ERRORS.md lists each of the {heading} once");
}

#[test]
fn errors_md_matches_the_code() {
    check_table("Reasons", &Reason::ALL.iter().map(|&reason| expected_row(reason)).collect::<Vec<_>>());
    let row = |code: &ErrorCode| {
        [code.as_str(), &screaming(&format!("{:?}", code.grpc_code())), code.reason().as_str()]
            .map(|cell| format!("`{cell}`"))
    };
    check_table("Error codes", &ErrorCode::ALL.iter().map(row).collect::<Vec<_>>());
}
