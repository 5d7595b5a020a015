//! The name under which brokers list a client and count its publishes.

use tonic::codegen::http::HeaderValue;

const CHARS_MAX: usize = 64;

/// A client's name, in the form that metadata can carry.
#[derive(Debug, Default)]
pub(crate) struct ClientName(Option<HeaderValue>);

impl ClientName {
    /// The given name, or else the program's if the client may use its environment.
    pub(crate) fn new(name: Option<String>, uses_environment: bool) -> Self {
        let name = match name {
            Some(name) => name,
            None if uses_environment => program_name().unwrap_or_default(),
            None => String::new(),
        };
        let printable = |c: char| if c == ' ' || c.is_ascii_graphic() { c } else { '_' };
        let name: String = name.chars().take(CHARS_MAX).map(printable).collect();
        // HTTP/2 forbids a value that starts or ends with a space.
        let trimmed = name.trim();
        if trimmed.is_empty() { Self(None) } else { Self(trimmed.parse().ok()) }
    }

    pub(crate) fn as_str(&self) -> &str {
        self.0.as_ref().and_then(|name| name.to_str().ok()).unwrap_or_default()
    }

    /// The value for the metadata of a request; `None` if the client has no name.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        self.0.clone()
    }
}

pub(crate) fn program_name() -> Option<String> {
    let path = std::env::current_exe().ok()?;
    Some(path.file_name()?.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_becomes_valid_metadata() {
        let sent = |name: Option<&str>| {
            let header = ClientName::new(name.map(str::to_owned), false).header();
            header.map(|name| name.to_str().unwrap().to_owned())
        };
        assert_eq!(sent(Some(" caisse n°1\n ")).as_deref(), Some("caisse n_1_"));
        assert_eq!(sent(Some(&"x".repeat(99))), Some("x".repeat(CHARS_MAX)));
        assert_eq!([sent(Some(" ")), sent(None)], [None, None]);
    }
}
