//! The cluster's users, each with the verifiers of its token, of its SCRAM passwords, or of both.
//!
//! Invariant: a token or password that was revoked, or whose user was deleted, never becomes valid again. A late copy
//! of a command could restore one, so each command names the revision that its proposer saw, and is refused if its user
//! may have changed since.

use std::collections::BTreeMap;

use busbar_proto::{ANONYMOUS, ErrorCode, Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::{Octets, Password, ScramHash, TokenVerifiers, refusal};

/// The number of users. Each takes up to 700 bytes of the catalog's snapshot, up to 900 more with passwords, and
/// 550 more for each earlier token.
pub const USERS_MAX: usize = 2_000;
const USER_NAME_BYTES_MAX: usize = 64;
/// The replaced tokens of one user that may be valid at a time. With only one, repeating a rotation whose response was
/// lost would end the token that the clients still use.
pub const EARLIER_TOKENS_MAX: usize = 3;

/// A change of one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserCommand {
    /// The user's name; checked when the command is applied.
    pub name: String,
    /// [`Users::revision`] as the proposer saw it.
    pub seen: u64,
    /// The proposer's clock, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// What to do.
    pub change: UserChange,
}

/// What a [`UserCommand`] does. A command with the verifiers that the user already has is a retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UserChange {
    /// Creates the user.
    Create(Box<TokenVerifiers>),
    /// Replaces the user's token, and ends all earlier tokens.
    Rotate(Box<TokenVerifiers>),
    /// Replaces the user's token, and keeps the replaced token valid for a time.
    RotateWithOverlap {
        /// The new token, with the salt of the replaced token.
        token: Box<TokenVerifiers>,
        /// How long the replaced token stays valid.
        overlap_ms: u64,
    },
    /// Deletes the user if it exists, with the ACL rules that allow something to exactly its name.
    Delete,
    /// Sets the user's password for a mechanism. A new user gets no token.
    SetPassword(ScramHash, Box<Password>),
    /// Removes that password. A user without other credentials is deleted, and its ACL rules stay.
    RemovePassword(ScramHash),
    /// Creates the user as another cluster had it, unless it exists.
    Restore(Box<User>),
}

/// One user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// Milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// When the user's current token was issued; 0 without one.
    pub token_issued_at_ms: i64,
    /// The verifiers of that token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenVerifiers>,
    /// The tokens that were replaced with an overlap. An expired token stays here until the next rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier_tokens: Vec<EarlierToken>,
    /// The passwords that Kafka's tools have set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub passwords: BTreeMap<ScramHash, Password>,
    /// The revision of the user's last change.
    revision: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EarlierToken {
    token: TokenVerifiers,
    expires_at_ms: i64,
}

impl User {
    /// The tokens that are valid at `now_ms`, the current token first. All have the same salt.
    pub fn tokens(&self, now_ms: i64) -> impl Iterator<Item = &TokenVerifiers> {
        let overlapping = self.earlier_tokens.iter().filter(move |earlier| now_ms < earlier.expires_at_ms);
        self.token.iter().chain(overlapping.map(|earlier| &earlier.token))
    }

    /// When the token with this id expires, if it was replaced with an overlap.
    pub fn overlap_end_ms(&self, id: &Octets<16>) -> Option<i64> {
        self.earlier_tokens.iter().find(|earlier| earlier.token.id() == *id).map(|earlier| earlier.expires_at_ms)
    }

    /// When the last of the replaced tokens expires; `None` if none is valid at `now_ms`.
    pub fn last_overlap_end_ms(&self, now_ms: i64) -> Option<i64> {
        self.earlier_tokens.iter().map(|earlier| earlier.expires_at_ms).max().filter(|end_ms| now_ms < *end_ms)
    }

    /// What the user logs in with by a SCRAM mechanism: the password, or else any valid token.
    pub fn scram_passwords(&self, hash: ScramHash, now_ms: i64) -> Vec<Password> {
        match self.passwords.get(&hash) {
            Some(password) => vec![password.clone()],
            None => self.tokens(now_ms).map(|token| token.password(hash)).collect(),
        }
    }

    /// The ids of the valid tokens and of the passwords.
    pub fn credential_ids(&self, now_ms: i64) -> impl Iterator<Item = Octets<16>> {
        self.tokens(now_ms).map(TokenVerifiers::id).chain(self.passwords.values().map(|password| password.id))
    }

    /// Whether the user is already as `change` would leave it.
    fn reflects(&self, change: &UserChange) -> bool {
        match change {
            UserChange::Create(token) | UserChange::Rotate(token) | UserChange::RotateWithOverlap { token, .. } => {
                self.token.as_ref() == Some(&**token)
            }
            UserChange::SetPassword(hash, password) => self.passwords.get(hash) == Some(&**password),
            UserChange::RemovePassword(hash) => !self.passwords.contains_key(hash),
            UserChange::Restore(_) => true,
            UserChange::Delete => false,
        }
    }

    fn check_overlap(&self, name: &str, new: &TokenVerifiers, now_ms: i64) -> Result<(), Refusal> {
        // The salts differ if a plain rotation came after the proposer had read the salt.
        if self.token.as_ref().is_some_and(|current| current.salt != new.salt) {
            return Err(conflict(name));
        }

        if self.tokens(now_ms).count() > EARLIER_TOKENS_MAX {
            let message = format!(
                "user '{name}' has {EARLIER_TOKENS_MAX} earlier tokens that are still valid: wait until one expires, \
                 or end them all by rotating without an overlap"
            );
            return Err(refusal(Reason::LimitReached, message));
        }
        Ok(())
    }
}

/// All users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Users {
    revision: u64,
    /// The revision of the last deletion of any user.
    last_deletion: u64,
    by_name: BTreeMap<String, User>,
}

impl Users {
    /// The number of changes to users so far.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The user of that name.
    pub fn get(&self, name: &str) -> Option<&User> {
        self.by_name.get(name)
    }

    /// The user of that name.
    ///
    /// # Errors
    /// `NOT_FOUND`.
    pub fn require(&self, name: &str) -> Result<&User, Refusal> {
        self.get(name).ok_or_else(|| unknown_user(name))
    }

    /// Every user, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &User)> {
        self.by_name.iter().map(|(name, user)| (name.as_str(), user))
    }

    pub(super) fn is_unused(&self) -> bool {
        self.revision == 0
    }

    /// Whether decoded users satisfy the invariants.
    pub(super) fn is_valid(&self) -> bool {
        let is_valid = |(name, user): (&str, &User)| check_user_name(name).is_ok() && user.revision <= self.revision;
        self.last_deletion <= self.revision && self.by_name.len() <= USERS_MAX && self.iter().all(is_valid)
    }

    /// Returns whether anything changed.
    pub(super) fn apply(&mut self, UserCommand { name, seen, now_ms, change }: UserCommand) -> Result<bool, Refusal> {
        check_user_name(&name)?;
        if !self.check(&name, seen, now_ms, &change)? {
            return Ok(false);
        }

        self.revision += 1;
        let mut user = self.by_name.remove(&name).unwrap_or(User { created_at_ms: now_ms, ..User::default() });
        match change {
            UserChange::Create(token) | UserChange::Rotate(token) => {
                user.earlier_tokens.clear();
                user.token = Some(*token);
                user.token_issued_at_ms = now_ms;
            }
            UserChange::RotateWithOverlap { token, overlap_ms } => {
                let expires_at_ms = now_ms.saturating_add_unsigned(overlap_ms);
                let replaced = user.token.replace(*token);
                user.earlier_tokens.retain(|earlier| now_ms < earlier.expires_at_ms);
                user.earlier_tokens.extend(replaced.map(|token| EarlierToken { token, expires_at_ms }));
                user.token_issued_at_ms = now_ms;
            }
            UserChange::Delete => user = User::default(),
            UserChange::SetPassword(hash, password) => drop(user.passwords.insert(hash, *password)),
            UserChange::RemovePassword(hash) => drop(user.passwords.remove(&hash)),
            UserChange::Restore(restored) => user = *restored,
        }

        // A user without credentials is not put back, and so is deleted.
        if user.token.is_none() && user.passwords.is_empty() {
            self.last_deletion = self.revision;
        } else {
            self.by_name.insert(name, User { revision: self.revision, ..user });
        }
        Ok(true)
    }

    /// Returns whether the change still has to be made. `seen` is the revision that the proposer saw.
    fn check(&self, name: &str, seen: u64, now_ms: i64, change: &UserChange) -> Result<bool, Refusal> {
        let Some(user) = self.by_name.get(name) else { return self.check_for_unknown_user(name, seen, change) };

        // This check comes first, because a retry would otherwise conflict with its own first run.
        if user.reflects(change) {
            return Ok(false);
        }
        if matches!(change, UserChange::Create(_)) {
            let message = format!("user '{name}' exists: `busbar user rotate {name}` gives it a new token");
            return Err(ErrorCode::AlreadyExists.refusal(message));
        }
        if user.revision > seen {
            return Err(conflict(name));
        }
        if let UserChange::RotateWithOverlap { token, .. } = change {
            user.check_overlap(name, token, now_ms)?;
        }
        Ok(true)
    }

    /// Like [`Self::check`], for a name that no user has.
    fn check_for_unknown_user(&self, name: &str, seen: u64, change: &UserChange) -> Result<bool, Refusal> {
        match change {
            UserChange::Delete | UserChange::RemovePassword(_) => Ok(false),
            UserChange::Rotate(_) | UserChange::RotateWithOverlap { .. } => Err(unknown_user(name)),
            UserChange::Create(_) | UserChange::SetPassword(..) | UserChange::Restore(_) => {
                // The deleted user may be this one, whom a late copy of the command must not bring back.
                if self.last_deletion > seen {
                    return Err(conflict(name));
                }
                if self.by_name.len() >= USERS_MAX {
                    let message =
                        format!("the cluster has {USERS_MAX} users: delete some, or use certificates or JWTs");
                    return Err(refusal(Reason::LimitReached, message));
                }
                Ok(true)
            }
        }
    }
}

/// Checks a user's name. A token contains it, so it has no character that a shell or an HTTP header treats specially.
///
/// # Errors
/// [`Reason::InvalidName`]. The message does not quote the name, which may be a token that was given by mistake.
pub fn check_user_name(name: &str) -> Result<(), Refusal> {
    if name == ANONYMOUS {
        return Err(refusal(Reason::InvalidName, format!("'{ANONYMOUS}' is reserved for clients without credentials")));
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.len() <= USER_NAME_BYTES_MAX && name.chars().all(is_allowed) {
        return Ok(());
    }

    let rule = format!("a user's name has 1 to {USER_NAME_BYTES_MAX} of a-z A-Z 0-9 . _ -, a letter or digit first");
    Err(refusal(Reason::InvalidName, rule))
}

fn unknown_user(name: &str) -> Refusal {
    ErrorCode::NotFound.refusal(format!("there is no user '{name}': `busbar user list` shows them"))
}

fn conflict(name: &str) -> Refusal {
    ErrorCode::VersionConflict
        .refusal(format!("another request has changed the users meanwhile: check '{name}' and retry"))
}
