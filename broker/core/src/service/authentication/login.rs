//! The name under which a login was tried.

use super::user_token;

/// Stands for a name that no user has. It is no valid name, so it can't be mistaken for one.
const UNKNOWN: &str = "<unknown>";

/// The user that credentials name.
#[derive(Clone, Copy)]
pub(super) struct Login<'a> {
    pub(super) name: &'a str,
    /// Whether the name is the public part of a well-formed token.
    is_in_token: bool,
}

impl<'a> Login<'a> {
    /// `typed` is the user name of SASL, and `secret` the token or the password. `None` if neither names a user.
    pub(super) fn of(typed: Option<&'a str>, secret: Option<&'a str>) -> Option<Self> {
        let in_token = secret.and_then(user_token::user_of);
        let name = typed.or(in_token)?;
        Some(Self { name, is_in_token: in_token == Some(name) })
    }

    /// The name for an audit record. A typed name that no user has may be a password in the wrong field, and a hash of
    /// it would let a reader of the log test guesses. So nothing of it is shown.
    pub(super) fn shown(self, user_exists: bool) -> &'a str {
        if self.is_in_token || user_exists { self.name } else { UNKNOWN }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_shown_only_if_it_is_no_secret() {
        let token = format!("busbar_shop_{}", "0".repeat(64));
        let token = token.as_str();
        for (typed, secret, user_exists, shown) in [
            (None, Some(token), false, Some("shop")),
            (Some("shop"), Some(token), false, Some("shop")),
            (Some("shop"), Some("pencil"), true, Some("shop")),
            (Some("pencil"), Some("shop"), false, Some(UNKNOWN)),
            (Some("pencil"), Some(token), false, Some(UNKNOWN)),
            (Some(token), None, false, Some(UNKNOWN)),
            (None, Some("pencil"), false, None),
        ] {
            assert_eq!(Login::of(typed, secret).map(|login| login.shown(user_exists)), shown);
        }
    }
}
