//! The token that a client sends with each call, and its replacement when a broker refuses it.
//!
//! If a new token may help, the broker's refusal is turned into one that the caller retries, as after a change of
//! leader. So producers, consumers, members and watches need no code for expiry. If the new token is refused too, the
//! caller sees the broker's refusal, and does not retry. A source that has worked before first gets some time, because a
//! rotation ends the old token before anyone can store the new one.
//!
//! A file is also watched, and streams reopen when it has another token. Waiting for a refusal would be too late: a
//! deleted user loses its rights too, and those denials come inside a stream's messages.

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
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, Shared},
};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderValue, Response},
};

use super::token_source::TokenSource;
use crate::runtime::{
    env::Env,
    task::{Kind, Tasks},
};

/// A replacement that is refused within this time was not good to begin with. Later, it may just have expired unused.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The time between two calls of a source that fails.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long refusals are retried if the source has worked before. It is below the default request timeout, so that a
/// call ends with the broker's refusal.
const ROTATION_GRACE: Duration = Duration::from_secs(10);
/// The time between two calls of the source during [`ROTATION_GRACE`].
const ROTATION_PAUSE: Duration = Duration::from_millis(500);
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The long-lived RPCs, which their callers reopen, and which end when the token file changes. Ending another call
/// early would leave its outcome unknown.
const STREAMS: [&str; 6] = ["Publish", "Subscribe", "Member", "WatchMetadata", "WatchPolicies", "WatchTopics"];

/// The tokens of one client.
pub(crate) struct Tokens {
    source: TokenSource,
    env: Env,
    current: Mutex<Arc<Token>>,
    /// The token that the last check has found in the file. For other sources it never changes.
    in_file: watch::Sender<HeaderValue>,
    standing: Mutex<Standing>,
}

/// Whether the brokers have accepted the source's tokens.
#[derive(Clone, Copy)]
enum Standing {
    NeverAccepted,
    Accepted,
    RefusedSince(Instant),
}

/// The token from one call of the source. The fetch starts when the token is first needed.
struct Token {
    /// The result of the fetch, and when it arrived. Every waiting call polls this future, so the fetch survives the
    /// cancellation of one call.
    fetched: Shared<BoxFuture<'static, (Result<HeaderValue, String>, Instant)>>,
    /// Whether this token replaces a refused token, and no broker has accepted it yet.
    is_unproven: AtomicBool,
}

/// The token of one call.
pub(crate) struct SentToken {
    pub(crate) header: HeaderValue,
    tokens: Arc<Tokens>,
    token: Arc<Token>,
    /// Whether the token was fetched less than [`NEW_FOR`] before the call.
    is_new: bool,
    /// The changes of the file since the call began, if the call is a stream.
    file_changes: Option<watch::Receiver<HeaderValue>>,
}

impl Tokens {
    /// Gets the first token.
    ///
    /// # Errors
    /// `NO_CREDENTIALS` if the source fails or the token is malformed.
    pub(crate) async fn new(source: TokenSource, env: Env) -> Result<Arc<Self>, Refusal> {
        let is_replacement = false;
        let first = Token::new(&source, &env, is_replacement, Duration::ZERO);
        let header = first.fetched.clone().await.0.map_err(|error| ErrorCode::NoCredentials.refusal(error))?;
        let standing = Mutex::new(Standing::NeverAccepted);
        Ok(Arc::new(Self { source, env, current: Mutex::new(first), in_file: watch::Sender::new(header), standing }))
    }

    /// Checks the source's file, if it has one, for as long as the client lives.
    pub(crate) fn follow_file(self: &Arc<Self>, tasks: &Tasks) {
        if !self.has_file() {
            return;
        }
        let tokens = Arc::downgrade(self);
        tasks.spawn(Kind::TokenFile, async move {
            loop {
                crate::time::sleep(FILE_CHECK_INTERVAL).await;
                let Some(tokens) = tokens.upgrade() else { return };
                tokens.check_file();
            }
        });
    }

    fn has_file(&self) -> bool {
        matches!(self.source, TokenSource::File(_))
    }

    /// Adopts a new token in the file, and returns what the file has. A file that is missing or empty may be in the
    /// middle of its replacement, so that changes nothing.
    fn check_file(&self) -> Option<HeaderValue> {
        let found = self.source.peek()?;
        let mut current = self.current.lock();
        if *self.in_file.borrow() != found {
            let is_replacement = true;
            *current = Token::new(&self.source, &self.env, is_replacement, Duration::ZERO);
            self.in_file.send_replace(found.clone());
        }
        Some(found)
    }

    /// The token for a call of the RPC at `path`. Cancel safe.
    ///
    /// # Errors
    /// A retryable refusal if the source fails, because an identity provider may be away for a moment.
    pub(crate) async fn for_call(self: Arc<Self>, path: &str) -> Result<SentToken, Refusal> {
        let is_stream = || path.rsplit('/').next().is_some_and(|rpc| STREAMS.contains(&rpc));

        // Subscribe before the token is taken, so that no change is missed.
        let file_changes = (self.has_file() && is_stream()).then(|| self.in_file.subscribe());
        loop {
            let token = self.current.lock().clone();
            let (header, fetched_at) = token.fetched.clone().await;
            let age = self.env.now().saturating_duration_since(fetched_at);
            match header {
                Ok(header) => {
                    return Ok(SentToken { header, tokens: self, token, is_new: age < NEW_FOR, file_changes });
                }
                Err(_) if age >= FETCH_RETRY_DELAY => self.replace(&token, Duration::ZERO),
                Err(error) => return Err(Refusal::new(Reason::Overloaded, error).retry_after(FETCH_RETRY_DELAY - age)),
            }
        }
    }

    /// Whether no call can be sent, because the source has not returned the next token yet.
    pub(crate) fn awaits_source(&self) -> bool {
        self.current.lock().fetched.peek().is_none()
    }

    /// Many calls see the same token fail, and only the first replaces it.
    fn replace(&self, old: &Arc<Token>, pause: Duration) {
        let mut current = self.current.lock();
        if Arc::ptr_eq(&current, old) {
            let is_replacement = true;
            *current = Token::new(&self.source, &self.env, is_replacement, pause);
        }
    }

    /// Notes that a new token was refused, and returns whether the source may still come up with a better one.
    fn awaits_rotation(&self) -> bool {
        let now = self.env.now();
        let mut standing = self.standing.lock();
        match *standing {
            Standing::NeverAccepted => false,
            Standing::Accepted => {
                *standing = Standing::RefusedSince(now);
                true
            }
            Standing::RefusedSince(since) => now < since + ROTATION_GRACE,
        }
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tokens")
    }
}

impl Token {
    fn new(source: &TokenSource, env: &Env, is_replacement: bool, pause: Duration) -> Arc<Self> {
        let source = source.clone();
        let env = env.clone();
        let fetch_at = env.now() + pause;
        let fetched = async move {
            if env.now() < fetch_at {
                crate::time::sleep_until(fetch_at).await;
            }
            (source.fetch().await, env.now())
        };
        let fetched = fetched.boxed().shared();
        Arc::new(Self { fetched, is_unproven: AtomicBool::new(is_replacement) })
    }
}

impl SentToken {
    /// Watches the call's response for a refusal of the token: in the headers, or in the trailers of a stream.
    pub(crate) fn watch(mut self, mut response: Response<Body>) -> Response<Body> {
        if !self.tokens.source.is_refreshing() {
            return response;
        }

        if let Some(refusal) = refusal_with(Code::Unauthenticated, response.headers()) {
            self.replace_refused(&refusal, response.headers_mut());
            return response;
        }

        self.token.is_unproven.store(false, Relaxed);

        // Only a call that was not refused shows acceptance, because a node that is starting refuses a call without a
        // look at its token.
        if !has_status(response.headers()) {
            *self.tokens.standing.lock() = Standing::Accepted;
        }

        self.retry_outdated_denial(response.headers_mut());
        // A stream that has opened must end when the file gets another token.
        if let Some(changes) = self.file_changes.take()
            && !has_status(response.headers())
        {
            response = response.map(|body| until_replaced(body, self.header.clone(), changes));
        }

        response.map(|body| self.watch_trailers(body))
    }

    /// Replaces the token after a broker has refused it, and makes `status` retryable, unless a new token can't help.
    fn replace_refused(&self, refusal: &Refusal, status: &mut HeaderMap) {
        let is_fresh_replacement = self.is_new && self.token.is_unproven.load(Relaxed);
        let pause = if !is_fresh_replacement {
            // The token may simply have expired.
            Duration::ZERO
        } else if self.tokens.awaits_rotation() {
            // The source may soon have a valid token.
            ROTATION_PAUSE
        } else {
            // Retries could go on forever, so the caller gets the refusal.
            return;
        };
        self.tokens.replace(&self.token, pause);
        retry_after_refusal(refusal, status);
    }

    /// Handles a token that expires or loses its rights during a stream. That refusal arrives in the trailers.
    fn watch_trailers(self, body: Body) -> Body {
        Body::new(body.map_frame(move |mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                if let Some(refusal) = refusal_with(Code::Unauthenticated, trailers) {
                    self.tokens.replace(&self.token, Duration::ZERO);
                    retry_after_refusal(&refusal, trailers);
                }
                self.retry_outdated_denial(trailers);
            }
            frame
        }))
    }

    /// Makes a denial retryable if the file now has another token, whose principal may have the missing right.
    fn retry_outdated_denial(&self, status: &mut HeaderMap) {
        if let Some(refusal) = refusal_with(Code::PermissionDenied, status)
            && self.tokens.check_file().is_some_and(|found| found != self.header)
        {
            retry_after_refusal(&refusal, status);
        }
    }
}

/// Ends a stream with a retryable status once the file has another token than `sent`.
fn until_replaced(body: Body, sent: HeaderValue, mut changes: watch::Receiver<HeaderValue>) -> Body {
    let replaced = async move {
        while changes.changed().await.is_ok() {
            if *changes.borrow_and_update() != sent {
                return;
            }
        }
        std::future::pending().await
    };
    let replaced = replaced.boxed().shared();
    let frames = StreamBody::new(BodyStream::new(body).take_until(replaced.clone()));
    Body::new(frames.with_trailers(async move {
        // A stream that has ended by itself gets no additional status.
        replaced.peek()?;
        let mut trailers = HeaderMap::new();
        ask_for_retry("the token file has changed".to_owned(), &mut trailers);
        Some(Ok(trailers))
    }))
}

fn retry_after_refusal(refusal: &Refusal, status: &mut HeaderMap) {
    ask_for_retry(format!("retrying with a new token after {refusal}"), status);
}

/// Overwrites the status with `NOT_LEADER`, which callers retry.
fn ask_for_retry(why: String, status: &mut HeaderMap) {
    // This fails only for a message that is no header value, and messages are escaped.
    drop(Refusal::new(Reason::NotLeader, why).to_status().add_header(status));
}

/// Whether the headers end the call, as those of a refusal do.
fn has_status(headers: &HeaderMap) -> bool {
    headers.contains_key(Status::GRPC_STATUS)
}

fn refusal_with(code: Code, headers: &HeaderMap) -> Option<Refusal> {
    let status = Status::from_header_map(headers).filter(|status| status.code() == code)?;
    Refusal::from_status(&status)
}
