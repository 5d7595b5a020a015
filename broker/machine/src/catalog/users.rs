//! The cluster's users, each with the verifiers of its token, of its SCRAM passwords, or of both.
//!
//! Invariant: a token or password that was replaced, or whose user was deleted, never becomes valid again. A late copy
//! of a command could restore one, so each command names the revision that its proposer saw, and is refused if its user
//! may have changed since.

use std::collections::BTreeMap;

use busbar_proto::{ANONYMOUS, ErrorCode, Reason, Refusal};
use serde::{Deserialize, Serialize};

use super::{FeatureLevel, Octets, Password, ScramHash, TokenVerifiers, refusal};

/// The number of users. Each takes up to 700 bytes of the catalog's snapshot, and up to 900 more with passwords.
pub const USERS_MAX: usize = 2_000;
const USER_NAME_BYTES_MAX: usize = 64;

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
    /// Replaces its token.
    Rotate(Box<TokenVerifiers>),
    /// Deletes it if it exists, with the ACL rules that allow something to exactly its name.
    Delete,
    /// Sets its password for a mechanism. A new user gets no token.
    SetPassword(ScramHash, Box<Password>),
    /// Removes that password. A user without other credentials is deleted, and its ACL rules stay.
    RemovePassword(ScramHash),
    /// Creates the user as another cluster had it, unless it exists.
    Restore(Box<User>),
}

impl UserChange {
    pub(super) fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Create(_) | Self::Rotate(_) | Self::Delete => FeatureLevel::V3,
            Self::SetPassword(..) | Self::RemovePassword(_) => FeatureLevel::V5,
            Self::Restore(_) => FeatureLevel::V8,
        }
    }
}

/// One user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// Milliseconds since the Unix epoch.
    pub created_at_ms: i64,
    /// When its current token was issued; 0 without one.
    pub token_issued_at_ms: i64,
    /// The verifiers of that token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenVerifiers>,
    /// The passwords that Kafka's tools have set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub passwords: BTreeMap<ScramHash, Password>,
    /// The revision of its last change.
    revision: u64,
}

impl User {
    /// What it logs in with by a SCRAM mechanism: its password, or else its token.
    pub fn scram_password(&self, hash: ScramHash) -> Option<Password> {
        self.passwords.get(&hash).cloned().or_else(|| Some(self.token.as_ref()?.password(hash)))
    }

    /// What identifies its token and each password.
    pub fn credential_ids(&self) -> impl Iterator<Item = Octets<16>> {
        self.token.iter().map(|token| token.salt).chain(self.passwords.values().map(|password| password.id))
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
        let unknown = || format!("there is no user '{name}': `busbar user list` shows them");
        self.get(name).ok_or_else(|| ErrorCode::NotFound.refusal(unknown()))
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
        if !self.check(&name, seen, &change)? {
            return Ok(false);
        }
        self.revision += 1;
        let mut user = self.by_name.remove(&name).unwrap_or(User { created_at_ms: now_ms, ..User::default() });
        match change {
            UserChange::Create(token) | UserChange::Rotate(token) => {
                user.token = Some(*token);
                user.token_issued_at_ms = now_ms;
            }
            UserChange::Delete => user = User::default(),
            UserChange::SetPassword(hash, password) => drop(user.passwords.insert(hash, *password)),
            UserChange::RemovePassword(hash) => drop(user.passwords.remove(&hash)),
            UserChange::Restore(restored) => user = *restored,
        }
        if user.token.is_none() && user.passwords.is_empty() {
            self.last_deletion = self.revision;
        } else {
            self.by_name.insert(name, User { revision: self.revision, ..user });
        }
        Ok(true)
    }

    /// Returns whether the change still has to be made.
    fn check(&self, name: &str, seen: u64, change: &UserChange) -> Result<bool, Refusal> {
        use UserChange::{Create, Delete, RemovePassword, Restore, Rotate, SetPassword};
        match (change, self.by_name.get(name)) {
            (Create(token) | Rotate(token), Some(user)) if user.token.as_ref() == Some(&**token) => Ok(false),
            (SetPassword(hash, password), Some(user)) if user.passwords.get(hash) == Some(&**password) => Ok(false),
            (RemovePassword(hash), Some(user)) if !user.passwords.contains_key(hash) => Ok(false),
            (Restore(_), Some(_)) => Ok(false),
            (Create(_), Some(_)) => {
                let message = format!("user '{name}' exists: `busbar user rotate {name}` gives it a new token");
                Err(ErrorCode::AlreadyExists.refusal(message))
            }
            (_, Some(user)) if user.revision > seen => Err(conflict(name)),
            (Delete | RemovePassword(_), None) => Ok(false),
            (Rotate(_), None) => self.require(name).map(|_| true),
            (_, None) if self.last_deletion > seen => Err(conflict(name)),
            (_, None) if self.by_name.len() >= USERS_MAX => {
                let message = format!("the cluster has {USERS_MAX} users: delete some, or use certificates or JWTs");
                Err(refusal(Reason::LimitReached, message))
            }
            _ => Ok(true),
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

fn conflict(name: &str) -> Refusal {
    ErrorCode::VersionConflict
        .refusal(format!("another request has changed the users meanwhile: check '{name}' and retry"))
}
