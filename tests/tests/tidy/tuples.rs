//! Finds statements like `let (a, b) = (x, y);`, whose reader must pair names and values by position.

use crate::source::{Source, Token, Violation, outer_tokens};

/// Reports bindings and assignments of a tuple to a tuple, or of an array to an array. A pattern that can fail, in
/// `if let` or before `else`, is not one.
pub(crate) fn paired_by_position(source: &Source) -> Vec<Violation> {
    let tokens = source.tokens();
    let starts = (1..tokens.len()).filter(|&at| starts_target(&tokens[at - 1]) && assigns_list(&tokens[at..]));
    starts.map(|at| source.violation(tokens[at].line, "give each name its own statement")).collect()
}

/// Whether a pattern or the left side of an assignment can follow this token. `>` is the end of `=>`.
fn starts_target(token: &Token) -> bool {
    matches!(token.text.as_str(), "let" | ";" | "{" | "}" | ">")
}

/// Whether the tokens begin with `(a, b) = (x, y)` or `[a, b] = [x, y]`, perhaps with a type, and the statement ends
/// there.
fn assigns_list(tokens: &[Token]) -> bool {
    let open = tokens[0].text.as_str();
    if !matches!(open, "(" | "[") {
        return false;
    }
    let mut rest = &tokens[tokens[0].to_close + 1..];
    if rest.len() > 1 && rest[0].text == ":" {
        rest = &rest[rest[1].to_close + 2..];
    }
    let [equals, value, ..] = rest else { return false };
    if equals.text != "=" || value.text != open {
        return false;
    }
    let close = 1 + value.to_close;
    let ends = rest.get(close + 1).is_some_and(|next| matches!(next.text.as_str(), ";" | "," | "}"));
    ends && outer_tokens(&rest[2..close]).any(|token| token.text == ",")
}

#[test]
fn only_lists_on_both_sides_are_found() {
    for (code, want) in [
        ("let (a, mut b) = (1, 2);", 1),
        ("let ((a, _), b) =\n (f(x, y), z);", 1),
        ("let (a, b): (A, B) = (x, y); let [a, b] = [x, y];", 2),
        ("{ (self.a, self.b) = (x, y); match c { _ => (a, b) = (x, y), } }", 2),
        ("let (a, b) = f(x, y); let pair = (x, y);", 0),
        ("let pair: (A, B) = (x, y); pairs[0] = [x, y]; *f(a) = (x, y);", 0),
        ("let (a, b) = (f(x, y)); let (a, b) = (x, y).max(z); let [a, b] = [x; 2];", 0),
        ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
        ("if let (Ok(a), Ok(b)) = (x, y) { (a, b) == (x, y) }", 0),
        ("// let (a, b) = (x, y);", 0),
    ] {
        assert_eq!(paired_by_position(&Source::new("a.rs", code)).len(), want, "{code}");
    }
}
