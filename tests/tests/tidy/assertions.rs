//! Finds assertions like `assert!(a && b)`, whose failure does not say which condition was false.

use crate::source::{Source, Token, Violation, outer_tokens};

/// Reports assertions that join conditions with `&&`. Outside of tests, `ensure!` validates input and may do so.
pub(crate) fn joined_conditions(source: &Source) -> Vec<Violation> {
    let is_test = source.is_test_module() || source.is_under("tests/");
    let asserts = |name: &str| matches!(name, "assert" | "debug_assert" | "prop_assert") || is_test && name == "ensure";
    let tokens = source.tokens();
    let mut found = Vec::new();
    for (at, call) in tokens.windows(3).enumerate() {
        let is_assertion = asserts(&call[0].text) && call[1].text == "!" && call[2].text == "(";
        if is_assertion && is_conjunction(&tokens[at + 3..at + 2 + call[2].to_close]) {
            found.push(source.violation(call[0].line, "give each condition its own assertion"));
        }
    }
    found
}

/// Whether the first argument has `&&` and no `||` outside of brackets. The branches of an `if` can't be split.
fn is_conjunction(arguments: &[Token]) -> bool {
    let words = outer_tokens(arguments).map(|token| token.text.as_str());
    let condition: Vec<_> = words.take_while(|word| !matches!(*word, "," | "if" | "match")).collect();
    let has_twice = |sign: &str| condition.windows(2).any(|pair| pair == [sign, sign]);
    has_twice("&") && !has_twice("|")
}

#[test]
fn only_outer_conjunctions_are_found() {
    for (path, code, want) in [
        ("src/a.rs", "assert!(a && b); debug_assert!(f(x, y) == 1 && (b || c), \"why\");", 2),
        ("src/a.rs", "assert!(a && b || c); assert!(!(a && b)); assert!(all(|x| x && y));", 0),
        ("src/a.rs", "assert!(a, \"{}\", b && c); assert!(if a && b { c } else { d });", 0),
        ("src/a.rs", "ensure!(a && b);", 0),
        ("tests/src/a.rs", "ensure!(a && b);", 1),
    ] {
        assert_eq!(joined_conditions(&Source::new(path, code)).len(), want, "{code}");
    }
}
