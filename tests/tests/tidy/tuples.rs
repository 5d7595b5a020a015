//! Counts statements like `let (a, b) = (x, y);`, whose reader must pair names and values by position.

use crate::source::{Source, Token};

/// How far the count may fall before its limit must follow. Without slack, most changes would conflict in that line.
const SLACK: usize = 25;

/// Bindings and assignments of a tuple to a tuple. A pattern that can fail, in `if let` or before `else`, is not one.
pub(crate) fn count(source: &Source) -> usize {
    let tokens = source.tokens();
    (0..tokens.len()).filter(|&at| assigns_tuple(&tokens[at..])).count()
}

/// Whether the tokens begin with `) = (x, y)`, and the statement ends there.
fn assigns_tuple(tokens: &[Token]) -> bool {
    if !tokens.iter().take(3).map(|token| &token.text).eq([")", "=", "("]) {
        return false;
    }
    let close = 2 + tokens[2].to_close;
    let ends = tokens.get(close + 1).is_some_and(|next| matches!(next.text.as_str(), ";" | "," | "}"));
    ends && has_outer_comma(&tokens[3..close])
}

fn has_outer_comma(mut tokens: &[Token]) -> bool {
    while let Some(token) = tokens.first() {
        if token.text == "," {
            return true;
        }
        tokens = &tokens[token.to_close + 1..];
    }
    false
}

pub(crate) fn check_total(count: usize, max: usize) -> Result<(), String> {
    if count > max {
        Err(format!("{count} statements like `let (a, b) = (x, y);`, {max} are allowed: split those that you added"))
    } else if count + SLACK < max {
        Err(format!("lower TUPLE_ASSIGNMENTS_MAX to {count}"))
    } else {
        Ok(())
    }
}

#[test]
fn only_tuples_on_both_sides_count() {
    for (code, want) in [
        ("let (a, mut b) = (1, 2);", 1),
        ("let ((a, _), b) =\n (f(x, y), z);", 1),
        ("(self.a, self.b) = (x, y); match c { _ => (a, b) = (x, y), }", 2),
        ("let (a, b) = f(x, y); let pair = (x, y);", 0),
        ("let (a, b) = (f(x, y)); let (a, b) = (x, y).max(z);", 0),
        ("let (Some(a), Some(b)) = (x, y) else { return };", 0),
        ("if let (Ok(a), Ok(b)) = (x, y) { (a, b) == (x, y) }", 0),
        ("// let (a, b) = (x, y);", 0),
    ] {
        assert_eq!(count(&Source::new("a.rs", code)), want, "{code}");
    }
}

#[test]
fn the_limit_follows_the_count_down() {
    let passes = [101, 100, 100 - SLACK, 99 - SLACK].map(|count| check_total(count, 100).is_ok());
    assert_eq!(passes, [false, true, true, false]);
}
