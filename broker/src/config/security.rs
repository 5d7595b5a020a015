//! The values of the security keys.

use super::Setting;

/// How a node treats clients and peers that lack credentials or rights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecurityMode {
    /// Every request is allowed.
    #[default]
    Open,
    /// The ports accept TLS and plaintext. Requests that `Enforced` would deny are logged and allowed.
    Permissive,
    /// The ports require TLS, and requests need credentials and rights.
    Enforced,
}

impl SecurityMode {
    const ALL: [Self; 3] = [Self::Open, Self::Permissive, Self::Enforced];

    /// The value of `security.mode`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Permissive => "permissive",
            Self::Enforced => "enforced",
        }
    }
}

impl Setting for SecurityMode {
    fn from_text(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|mode| mode.as_str() == text.trim());
        found.ok_or_else(|| format!("{text:?} is no mode: write open, permissive or enforced"))
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.as_str().to_owned()))
    }
}
