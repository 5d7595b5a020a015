//! Messages for failed requests.
//!
//! The errors of `object_store` are never shown, because they contain the request's URL, which may be signed, and the
//! response's body, in which S3 repeats the key's id and the session token. Only a status, an error code, a region, the
//! service's message and the cause of a failed connection are extracted.

use std::{error::Error, io, iter::successors};

use busbar_env::bucket_url::Provider;
use object_store::client::{HttpError, HttpErrorKind};

const WORD_BYTES_MAX: usize = 64;
const CAUSE_CHARS_MAX: usize = 200;
const MESSAGE_CHARS_MAX: usize = 400;
/// A longer word in a message may be a token or a signature.
const MESSAGE_WORD_BYTES_MAX: usize = 160;
/// The types of Google's credential files that the library does not know. The first two are Workload and Workforce
/// Identity Federation.
const UNSUPPORTED_GOOGLE_TYPES: [&str; 3] =
    ["external_account", "external_account_authorized_user", "impersonated_service_account"];

/// What may be shown of an error.
#[derive(Debug, Default)]
pub(crate) struct Failure {
    pub(crate) status: Option<u16>,
    code: Option<String>,
    /// The service's error message, which may quote a credential.
    message: Option<String>,
    /// The region that the service expects.
    region: Option<String>,
    is_redirect: bool,
    /// Whether the file with an identity's token can't be read.
    lacks_token_file: bool,
    /// Why there was no response.
    transport: Option<(HttpErrorKind, String)>,
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// The short name between `before` and `after`.
fn word_between(text: &str, before: &str, after: &str) -> Option<String> {
    let (word, _) = text.split_once(before)?.1.split_once(after)?;
    let is_word = word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (is_word && (1..=WORD_BYTES_MAX).contains(&word.len())).then(|| word.to_owned())
}

/// The first line of the service's message: either the response's `Message` element, or the reason that a bulk deletion
/// gives for a failed key.
fn message_in(text: &str) -> Option<String> {
    let of_response = || Some(text.split_once("<Message>")?.1.split_once('<')?.0);
    let of_deletion = || Some(text.split_once("failed for key ")?.1.split_once(": ")?.1.split_once(" (code: ")?.0);
    let line = of_response().or_else(of_deletion)?.lines().next()?.trim();
    (!line.is_empty()).then(|| line.replace(char::is_control, " "))
}

/// The values of the variables that may be credentials.
pub(crate) fn secrets(variables: &[(String, String)]) -> Vec<String> {
    let is_secret = |name: &str| ["KEY", "SECRET", "TOKEN", "SAS"].iter().any(|word| name.contains(word));
    let found = variables.iter().filter(|(name, value)| is_secret(name) && value.len() >= 4);
    found.map(|(_, value)| value.clone()).collect()
}

impl Failure {
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Self {
        if let Some(http) = causes(error).find_map(|cause| cause.downcast_ref::<HttpError>()) {
            // `object_store` has already removed the URL from an `HttpError`.
            let cause = causes(http).last().map(ToString::to_string).unwrap_or_default();
            let cause = cause.chars().filter(|c| !c.is_control()).take(CAUSE_CHARS_MAX).collect();
            return Self { transport: Some((http.kind(), cause)), ..Self::default() };
        }

        // The error type that holds the status and the body is private to `object_store`, so parse the error's text.
        let text = error.to_string();
        let status = word_between(&text, "status code: ", " ").and_then(|status| status.parse().ok());
        Self {
            status,
            code: word_between(&text, "<Code>", "<").or_else(|| word_between(&text, "(code: ", ")")),
            message: message_in(&text),
            region: word_between(&text, "<Region>", "<"),
            is_redirect: matches!(status, Some(301 | 307)) || text.contains("redirect without LOCATION"),
            lacks_token_file: status.is_none() && text.contains(" token file "),
            transport: None,
        }
    }

    /// Whether the error code says that the object is missing. The status 404 is not enough: a wrong bucket, or a
    /// server that is not an object store, returns 404 too.
    pub(crate) fn is_missing_object(&self) -> bool {
        matches!(self.code.as_deref(), Some("NoSuchKey" | "BlobNotFound"))
    }

    /// Whether the `NotFound` of a deletion shows that the object is gone. A response must say so with its error code.
    /// The library reports a missing blob in Azure's batch without the response, so that failure has no status.
    pub(crate) fn confirms_deletion(&self) -> bool {
        self.is_missing_object() || (self.status.is_none() && !self.is_missing_bucket())
    }

    pub(crate) fn is_missing_bucket(&self) -> bool {
        matches!(self.code.as_deref(), Some("NoSuchBucket" | "ContainerNotFound" | "InvalidBucketName"))
    }

    /// Whether the service objects to a checksum's presence or absence. A wrong checksum shows damage in transit.
    fn is_about_checksum(&self) -> bool {
        let is_mismatch = self.code.as_deref().is_some_and(|code| code == "BadDigest" || code.ends_with("Mismatch"));
        let names_checksum = self.message.as_ref().is_some_and(|text| text.to_ascii_lowercase().contains("checksum"));
        matches!(self.status, Some(400 | 501)) && names_checksum && !is_mismatch
    }

    fn detail(&self) -> String {
        match (&self.transport, &self.code, self.status) {
            (Some((_, cause)), ..) => cause.clone(),
            (_, Some(code), _) => code.clone(),
            (_, _, Some(status)) => format!("HTTP {status}"),
            _ if self.lacks_token_file => "the token file can't be read".to_owned(),
            _ => "no valid response".to_owned(),
        }
    }
}

fn variables(provider: Provider) -> &'static str {
    match provider {
        Provider::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        Provider::Google => "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY",
        Provider::Azure => "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
    }
}

/// Explains why a client can't be built. The text of `error` is left out, because a parser's error may quote a key.
pub(crate) fn setup(provider: Provider, error: &object_store::Error) -> String {
    let mentions = |text: &str| causes(error).any(|cause| cause.to_string().contains(text));
    let is_unknown_type = |kind: &&str| mentions(&format!("unknown variant `{kind}`"));
    let variables = variables(provider);

    if mentions("No CA certificates") {
        "this system has no CA certificates: install them, or set remote.ca_file".to_owned()
    } else if let Some(kind) = UNSUPPORTED_GOOGLE_TYPES.into_iter().find(is_unknown_type) {
        format!(
            "Google's credentials of the type {kind} are not supported: set GOOGLE_APPLICATION_CREDENTIALS to a \
             service account's key file, or unset it to use the instance's account"
        )
    } else if let Some(unreadable) = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()) {
        format!("the file with the credentials can't be read ({}): check {variables}", unreadable.kind())
    } else if mentions("Account must be specified") {
        "the storage account is not named: set AZURE_STORAGE_ACCOUNT_NAME, also for a managed identity".to_owned()
    } else {
        format!("the provider's variables are incomplete or invalid: check {variables}")
    }
}

/// Where requests go.
pub(crate) struct Target {
    pub(crate) provider: Provider,
    pub(crate) bucket: String,
    pub(crate) endpoint: Option<String>,
    /// See [`identity`](crate::credentials::identity).
    pub(crate) identity: Option<&'static str>,
    /// Texts that no message may show.
    pub(crate) secrets: Vec<String>,
}

impl Target {
    pub(crate) fn explain_login(&self, failure: &Failure) -> String {
        let detail = failure.detail();
        if let Some(identity) = self.identity {
            return format!("got no credentials for {identity} ({detail})");
        }

        let variables = variables(self.provider);
        format!("found no credentials ({detail}): set {variables}, or give the machine or pod a role")
    }

    /// The error code, and the service's message without credentials.
    fn detail(&self, failure: &Failure) -> String {
        let Some(message) = &failure.message else { return failure.detail() };
        let message = self.secrets.iter().fold(message.clone(), |message, secret| message.replace(secret, "..."));

        // `secrets` has neither a role's credentials nor the signature in a URL's query. So also drop each word that
        // looks like a token or a query parameter.
        let is_safe = |word: &&str| word.len() <= MESSAGE_WORD_BYTES_MAX && !word.contains('=');
        let words: Vec<&str> = message.split_whitespace().filter(is_safe).collect();
        let shown: String = words.join(" ").chars().take(MESSAGE_CHARS_MAX).collect();
        format!("{}, \"{shown}\"", failure.detail())
    }

    /// Tells the operator the likely cause of a failed request, and what to check.
    pub(crate) fn explain(&self, failure: &Failure) -> String {
        let detail = self.detail(failure);
        let service = self.endpoint.as_deref().unwrap_or("the service");
        let Some((kind, cause)) = &failure.transport else { return self.explain_response(failure, service, &detail) };

        if cause.contains("certificate") {
            format!("can't trust {service} ({cause}): check remote.ca_file and the host in remote.endpoint")
        } else if matches!(kind, HttpErrorKind::InvalidRequest) {
            "the endpoint is invalid or has no TLS: set remote.endpoint".to_owned()
        } else {
            format!("can't reach {service} ({detail}): check remote.endpoint and the network")
        }
    }

    /// Explains an error response. The specific causes come first, because several of them share an HTTP status.
    fn explain_response(&self, failure: &Failure, service: &str, detail: &str) -> String {
        let bucket = &self.bucket;
        let variables = variables(self.provider);
        let code = failure.code.as_deref().unwrap_or_default();
        let is_region_refused = matches!(code, "AuthorizationHeaderMalformed" | "InvalidRegion");
        let is_key_refused = matches!(code, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AuthenticationFailed");

        if failure.is_missing_bucket() {
            format!("the bucket {bucket} does not exist ({detail}): create it, or correct the URL")
        } else if is_region_refused && let Some(region) = &failure.region {
            format!("the bucket {bucket} is in another region: set remote.region to {region}")
        } else if failure.is_redirect {
            format!("the bucket {bucket} is in another region: set remote.region")
        } else if is_region_refused || code == "IllegalLocationConstraintException" {
            format!("the region or the key's id is wrong ({detail}): check remote.region and {variables}")
        } else if code == "RequestTimeTooSkewed" {
            format!("this machine's clock is wrong ({detail}): set it")
        } else if matches!(code, "ExpiredToken" | "InvalidToken" | "InvalidTokenId") {
            format!("the session token is wrong or has expired ({detail}): renew the credentials")
        } else if is_key_refused || failure.status == Some(401) {
            format!("the credentials are wrong ({detail}): check {variables}")
        } else if code == "RetentionPolicyNotMet" || code.starts_with("BlobImmutable") {
            format!("the bucket {bucket} locks its objects ({detail}): use one without a retention policy or a hold")
        } else if matches!(self.provider, Provider::S3) && failure.is_about_checksum() {
            format!(
                "{service} refuses the request ({detail}): set AWS_CHECKSUM_ALGORITHM=none for a service without \
                 checksums, and unset it for Object Lock"
            )
        } else if code == "AccessDenied" || failure.status == Some(403) {
            format!("access is denied ({detail}): let the credentials get, put, list and delete in {bucket}")
        } else if matches!(failure.status, Some(429 | 500..)) {
            format!("{service} is overloaded or failing ({detail})")
        } else if code.is_empty() {
            format!("{service} does not respond like an object store ({detail}): check remote.endpoint")
        } else {
            format!("{service} refuses the request ({detail})")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target() -> Target {
        let secrets = vec!["SECRET".to_owned()];
        Target { provider: Provider::S3, bucket: "b".to_owned(), endpoint: None, identity: None, secrets }
    }

    fn response(status: &str, body: &str) -> Failure {
        Failure::of(&io::Error::other(format!(
            "Error performing GET https://host/b/a?sig=SECRET in 1ms - Server returned non-2xx status code: {status}: \
             <Error>{body}<CanonicalRequest>x-amz-security-token:SECRET</CanonicalRequest></Error>"
        )))
    }

    #[test]
    fn a_response_is_explained_without_its_secrets() {
        for (status, body, expected) in [
            ("403 Forbidden", "<Code>SignatureDoesNotMatch</Code>", "check AWS_ACCESS_KEY_ID"),
            ("403 Forbidden", "<Code>AccessDenied</Code>", "get, put, list and delete in b"),
            ("400 Bad Request", "<Code>ExpiredToken</Code>", "has expired"),
            ("400 Bad Request", "<Code>AuthorizationHeaderMalformed</Code><Region>eu-1</Region>", "region to eu-1"),
            ("404 Not Found", "<Code>ContainerNotFound</Code>", "the bucket b does not exist"),
            ("404 Not Found", "<Code>not a code: SECRET</Code>", "like an object store (HTTP 404)"),
            ("400 Bad Request", "<Code>InvalidRequest</Code><Message>Use KMS</Message>", "InvalidRequest, \"Use KMS\""),
            (
                "403 Forbidden",
                "<Code>A</Code><Message>Key SECRET in ?sig=1 is old\nId:1</Message>",
                "Key ... in is old\"",
            ),
            ("403 Forbidden", "<Code>RetentionPolicyNotMet</Code>", "b locks its objects (RetentionPolicyNotMet)"),
            ("409 Conflict", "<Code>BlobImmutableDueToPolicy</Code>", "b locks its objects"),
            ("501 Not Implemented", "<Code>A</Code><Message>x-amz-checksum</Message>", "AWS_CHECKSUM_ALGORITHM=none"),
            ("503 Service Unavailable", "<Code>SlowDown</Code>", "overloaded or failing (SlowDown)"),
        ] {
            let failure = response(status, body);
            let message = target().explain(&failure);
            let has_secret = message.replace("AWS_SECRET_ACCESS_KEY", "").contains("SECRET");
            assert!(message.contains(expected), "{message}");
            assert!(!has_secret, "{message}");
            assert!(!failure.is_missing_object(), "{body}");
        }
        assert!(response("404 Not Found", "<Code>NoSuchKey</Code>").is_missing_object());
        assert!(!response("400 Bad Request", "<Code>BadDigest</Code><Message>checksum</Message>").is_about_checksum());
    }

    #[test]
    fn a_bare_404_does_not_confirm_a_deletion() {
        assert!(!response("404 Not Found", "").confirms_deletion());
        assert!(!response("404 Not Found", "<Code>NoSuchBucket</Code>").confirms_deletion());
        assert!(response("404 Not Found", "<Code>NoSuchKey</Code>").confirms_deletion());

        let in_batch = "Bulk delete request failed for key a: The specified blob does not exist. (code: 404)";
        assert!(Failure::of(&io::Error::other(in_batch)).confirms_deletion());
    }

    #[test]
    fn a_failed_connection_names_its_cause() {
        let failure = |cause| Failure::of(&HttpError::new(HttpErrorKind::Connect, io::Error::other(cause)));
        assert!(target().explain(&failure("invalid peer certificate: UnknownIssuer")).contains("remote.ca_file"));
        assert!(target().explain(&failure("refused")).starts_with("can't reach the service (refused)"));
        assert!(
            target().explain_login(&failure("timed out")).starts_with("found no credentials (timed out): set AWS_")
        );
    }
}
