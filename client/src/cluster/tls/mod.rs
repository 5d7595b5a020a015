//! TLS to the brokers, as a [`Dialer`](crate::env::Dialer) around the one that the client would use otherwise.
//!
//! | file | contents |
//! |---|---|
//! | `options` | what the builder and the environment say, and the rustls configuration made from it |
//! | `dialer` | the handshake |
//! | `error` | why TLS failed |

mod dialer;
mod error;
mod options;

pub use self::options::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE};
pub use error::{TlsError, TlsErrorKind};
pub(crate) use options::{Pem, TlsOptions};
