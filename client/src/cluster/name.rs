//! The name under which brokers count a client's publishes.

use busbar_proto::headers;
use tonic::{Request, metadata::AsciiMetadataValue};

const CHARS_MAX: usize = 64;

/// A client's name, in the form that metadata can carry.
#[derive(Debug, Default)]
pub(crate) struct ClientName(Option<AsciiMetadataValue>);

impl ClientName {
    /// The given name, or else the program's if the client may use its environment.
    pub(crate) fn new(name: Option<String>, uses_environment: bool) -> Self {
        let program = || Some(std::env::current_exe().ok()?.file_name()?.to_string_lossy().into_owned());
        let name = name.or_else(|| uses_environment.then(program)?).unwrap_or_default();
        let printable = |c: char| if c == ' ' || c.is_ascii_graphic() { c } else { '_' };
        let name: String = name.chars().take(CHARS_MAX).map(printable).collect();
        // HTTP/2 forbids a value that starts or ends with a space.
        Self(Some(name.trim()).filter(|name| !name.is_empty()).and_then(|name| name.parse().ok()))
    }

    pub(crate) fn as_str(&self) -> &str {
        self.0.as_ref().and_then(|name| name.to_str().ok()).unwrap_or_default()
    }

    /// A request that carries the name.
    pub(crate) fn on<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(name) = &self.0 {
            request.metadata_mut().insert(headers::CLIENT_NAME, name.clone());
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_becomes_valid_metadata() {
        let sent = |name: Option<&str>| {
            let request = ClientName::new(name.map(str::to_owned), false).on(());
            request.metadata().get(headers::CLIENT_NAME).map(|name| name.to_str().unwrap().to_owned())
        };
        assert_eq!(sent(Some(" caisse n°1\n ")).as_deref(), Some("caisse n_1_"));
        assert_eq!(sent(Some(&"x".repeat(99))), Some("x".repeat(CHARS_MAX)));
        assert_eq!([sent(Some(" ")), sent(None)], [None, None]);
    }
}
