//! The token that a client sends with each call, and its replacement when a broker refuses it.
//!
//! If a new token may help, the broker's refusal is turned into one that the caller retries, as after a change of
//! leader. So producers, consumers, members and watches need no code for expiry. If the new token is refused too, the
//! caller sees the broker's refusal, and does not retry.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use busbar_proto::{ErrorCode, Reason, Refusal};
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderValue, Response},
};

use super::token_source::TokenSource;
use crate::runtime::env::Env;

/// A replacement that is refused within this time was not good to begin with. Later, it may just have expired unused.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The time between two calls of a source that fails.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The tokens of one client.
pub(crate) struct Tokens {
    source: TokenSource,
    env: Env,
    current: Mutex<Arc<Token>>,
}

/// One call of the source. It starts when the token is first needed.
struct Token {
    /// The result and its time. Every waiting call drives it, so it survives the cancellation of one.
    fetched: Shared<BoxFuture<'static, (Result<HeaderValue, String>, Instant)>>,
    /// Whether it replaces a refused token, and no broker has accepted it yet.
    is_unproven: AtomicBool,
}

/// The token of one call.
pub(crate) struct SentToken {
    pub(crate) header: HeaderValue,
    tokens: Arc<Tokens>,
    token: Arc<Token>,
    is_new: bool,
}

impl Tokens {
    /// Gets the first token.
    ///
    /// # Errors
    /// `NO_CREDENTIALS` if the source fails or the token is malformed.
    pub(crate) async fn new(source: TokenSource, env: Env) -> Result<Arc<Self>, Refusal> {
        let first = Token::new(&source, &env, false);
        first.fetched.clone().await.0.map_err(|error| ErrorCode::NoCredentials.refusal(error))?;
        Ok(Arc::new(Self { source, env, current: Mutex::new(first) }))
    }

    /// The token for a call. Cancel safe.
    ///
    /// # Errors
    /// A retryable refusal if the source fails, because an identity provider may be away for a moment.
    pub(crate) async fn for_call(self: Arc<Self>) -> Result<SentToken, Refusal> {
        loop {
            let token = self.current.lock().clone();
            let (header, fetched_at) = token.fetched.clone().await;
            let age = self.env.now().saturating_duration_since(fetched_at);
            match header {
                Ok(header) => return Ok(SentToken { header, tokens: self, token, is_new: age < NEW_FOR }),
                Err(_) if age >= FETCH_RETRY_DELAY => self.replace(&token),
                Err(error) => return Err(Refusal::new(Reason::Overloaded, error).retry_after(FETCH_RETRY_DELAY - age)),
            }
        }
    }

    /// Many calls see the same token fail, and only the first replaces it.
    fn replace(&self, old: &Arc<Token>) {
        let mut current = self.current.lock();
        if Arc::ptr_eq(&current, old) {
            *current = Token::new(&self.source, &self.env, true);
        }
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tokens")
    }
}

impl Token {
    fn new(source: &TokenSource, env: &Env, is_replacement: bool) -> Arc<Self> {
        let env = env.clone();
        let fetched = source.clone().fetch().map(move |header| (header, env.now())).boxed().shared();
        Arc::new(Self { fetched, is_unproven: AtomicBool::new(is_replacement) })
    }
}

impl SentToken {
    /// Watches the call's response for a refusal of the token: in the headers, or in the trailers of a stream.
    pub(crate) fn watch(self, mut response: Response<Body>) -> Response<Body> {
        if !self.tokens.source.is_refreshing() {
            return response;
        }
        if let Some(refusal) = refusal_of_credentials(response.headers()) {
            if !(self.is_new && self.token.is_unproven.load(Relaxed)) {
                self.retry_with_new_token(&refusal, response.headers_mut());
            }
            return response;
        }
        self.token.is_unproven.store(false, Relaxed);
        response.map(|body| {
            Body::new(body.map_frame(move |mut frame| {
                if let Some(trailers) = frame.trailers_mut()
                    && let Some(refusal) = refusal_of_credentials(trailers)
                {
                    self.retry_with_new_token(&refusal, trailers);
                }
                frame
            }))
        })
    }

    fn retry_with_new_token(&self, refusal: &Refusal, status: &mut HeaderMap) {
        self.tokens.replace(&self.token);
        let retry = Refusal::new(Reason::NotLeader, format!("retrying with a new token after {refusal}"));
        // This fails only for a message that is no header value, and messages are escaped.
        drop(retry.to_status().add_header(status));
    }
}

fn refusal_of_credentials(headers: &HeaderMap) -> Option<Refusal> {
    let status = Status::from_header_map(headers).filter(|status| status.code() == Code::Unauthenticated)?;
    Refusal::from_status(&status)
}
