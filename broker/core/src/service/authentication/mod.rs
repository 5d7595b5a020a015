//! Authentication: finds the principal of a request from its credentials. A token wins over a certificate.
//!
//! | file | contents |
//! |---|---|
//! | `authenticator` | [`Authenticator`], which listeners call for each request, and what each security mode refuses |
//! | `caller` | [`Caller`]: the principal, and how it was proven |
//! | `user_token`, `user_verifier` | the form and the verifiers of a user's token; its check against the catalog |
//! | `old_tokens` | who still uses a token that is being rotated |
//! | `scram` | the proof that a client has a user's password or token, without sending it |
//! | `jwt` | tokens from an identity provider |
//! | `streams` | how the end of credentials reaches the client of a stream |
//! | `failures` | the delay of failed logins |
//! | `files` | the check of the files that the configuration names |
//!
//! Invariants:
//! - No message quotes any part of a token, or tells whether a user exists.
//! - A node that may only be behind never says that a token is wrong. It refuses with a reason that clients retry.

mod authenticator;
mod caller;
mod failures;
mod files;
mod jwt;
mod login;
mod old_tokens;
mod scram;
mod streams;
mod user_token;
mod user_verifier;

pub use authenticator::{Authenticator, Credentials};
pub use caller::Caller;
pub use files::check_files;
pub use scram::{SaltedPassword, ScramChallenge};
pub use streams::{ends_stream, unless_stream_ends};
pub(crate) use user_token::issue as issue_token;
