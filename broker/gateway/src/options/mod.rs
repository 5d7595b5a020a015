//! Refuses the options of a request that its operation would ignore. The OpenAPI document says which ones an operation
//! takes, so a handler can only use a query parameter or a header that it declares.
//!
//! Invariant: each query parameter, `Busbar-*` header, body, and standard header that changes the meaning of a write
//! either reaches a handler that declares it, or the request is refused. Only headers that Busbar has sent are exempt.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};

use axum::{
    body::{Body, HttpBody as _},
    extract::{MatchedPath, Query, Request},
    http::{
        HeaderMap, HeaderName, Method, StatusCode, Uri,
        header::{CONTENT_RANGE, EXPECT, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE, TRANSFER_ENCODING},
    },
};
use busbar_proto::headers;
use serde_json::Value;

use crate::{groups::FORWARDED, json, openapi, problem::Problem, publish::input::HEADER_PREFIX, state::Gateway};

/// The headers that any request may have: the node reads the first two, and responses have the others.
const COMMON_HEADERS: [&str; 4] =
    [headers::CLIENT_NAME, FORWARDED, headers::POSSIBLY_STALE, "busbar-skipped-partitions"];
/// Every request of the push sidecar has this header, and nobody would mean it as an option.
const DELIVERY_MARK: &str = "busbar-attempt";
/// What the push sidecar sends besides record headers. A service may pass all of a delivery's headers on.
const DELIVERY_HEADERS: [&str; 12] = [
    DELIVERY_MARK,
    "busbar-topic",
    "busbar-partition",
    "busbar-offset",
    "busbar-group",
    "busbar-last-failure",
    "busbar-deadline",
    "busbar-policy",
    "busbar-replay",
    "busbar-key",
    "busbar-tombstone",
    "busbar-omitted-headers",
];
/// An operation that declares this header stores a record, and so takes `Busbar-Header-NAME` too.
const RECORD_MARK: &str = "busbar-key";
/// The most that is read of a body that should be empty.
const STRAY_BODY_BYTES_MAX: usize = 4 << 10;
/// Below this Jaro-Winkler similarity, a suggestion would mislead.
const SIMILARITY_MIN: f64 = 0.8;

/// The operations of the API, by the template of their path.
pub(crate) struct Operations(HashMap<String, Vec<Operation>>);

/// The names of what one operation takes.
#[derive(Debug, Default)]
struct Operation {
    method: Method,
    query: Vec<String>,
    /// In lower case.
    headers: Vec<String>,
    has_body: bool,
    /// The top-level fields, if the body is a JSON object.
    fields: Vec<String>,
}

impl Operations {
    pub(crate) fn of(document: &Value) -> Self {
        // The document does not describe its own path.
        let mut all = HashMap::from([(openapi::PATH.to_owned(), vec![Operation::default()])]);
        for (path, item) in members(&document["paths"]) {
            let operations = members(item).filter_map(|(method, it)| Operation::of(method, it, document));
            all.insert(path.clone(), operations.collect());
        }
        Self(all)
    }

    /// Returns the request, unless it has an option that its operation would ignore.
    pub(crate) async fn check(&self, gateway: &Gateway, request: Request) -> Result<Request, Problem> {
        // The rest are the console's files, and the paths and methods that the router refuses.
        let Some(operation) = self.find(&request) else { return Ok(request) };
        operation.check_address(request.uri())?;
        for name in request.headers().keys() {
            operation.check_header(name, request.headers())?;
        }

        if operation.has_body || request.body().size_hint().exact() == Some(0) {
            return Ok(request);
        }
        let (head, body) = request.into_parts();
        // As in a handler, only an authenticated caller can make the node wait for a body.
        gateway.backend.identify(&head).await?;
        let (body, _reservation) = gateway.bodies.read(&head.headers, body, STRAY_BODY_BYTES_MAX).await?;
        operation.check_stray_body(&body)?;
        Ok(Request::from_parts(head, Body::empty()))
    }

    fn find(&self, request: &Request) -> Option<&Operation> {
        let path = request.extensions().get::<MatchedPath>()?;
        let method = if request.method() == Method::HEAD { Method::GET } else { request.method().clone() };
        self.0.get(path.as_str())?.iter().find(|operation| operation.method == method)
    }
}

impl Operation {
    fn of(method: &str, described: &Value, document: &Value) -> Option<Self> {
        let parameters_in = |place: &str| {
            let parameters = described["parameters"].as_array().into_iter().flatten();
            let found = parameters.filter(|parameter| parameter["in"] == place);
            Vec::from_iter(found.filter_map(|parameter| parameter["name"].as_str()).map(str::to_owned))
        };
        let body = &described["requestBody"];
        let schema = openapi::target(&body["content"]["application/json"]["schema"]);
        let schema = schema.and_then(|pointer| document.pointer(pointer));
        let fields = schema.into_iter().flat_map(|schema| members(&schema["properties"]));

        Some(Self {
            method: method.to_ascii_uppercase().parse().ok()?,
            query: parameters_in("query"),
            headers: parameters_in("header"),
            has_body: body.is_object(),
            fields: fields.map(|(name, _)| name.clone()).collect(),
        })
    }

    fn takes_header(&self, name: &str) -> bool {
        self.headers.iter().any(|declared| declared == name)
    }

    fn check_address(&self, uri: &Uri) -> Result<(), Problem> {
        // An empty name is usually an unset variable.
        if uri.path().contains("//") {
            return Err(Problem::invalid("a name in the path is empty; the empty key is `=`, with base64=true"));
        }
        if uri.query().is_none() {
            return Ok(());
        }

        let parsed = Query::<Vec<(String, String)>>::try_from_uri(uri);
        let Query(pairs) = parsed.map_err(|error| Problem::invalid(error.body_text()))?;
        match pairs.iter().find(|(name, _)| !self.query.contains(name)) {
            Some((name, _)) => Err(self.refusal("query parameter", name)),
            None => Ok(()),
        }
    }

    fn check_header(&self, header: &HeaderName, all: &HeaderMap) -> Result<(), Problem> {
        let name = header.as_str();
        if self.takes_header(name) {
            // Only conditions are lists. Of any other header, a handler reads one line.
            let is_list = header == IF_MATCH || header == IF_NONE_MATCH;
            if !is_list && all.get_all(header).iter().any(|line| Some(line) != all.get(header)) {
                return Err(Problem::invalid(format_args!("the header {name} has several values: send one")));
            }
            return Ok(());
        }

        // Many write `X-` before a custom header. Any other `X-Busbar-` header may be a proxy's own.
        let is_misspelt = name.strip_prefix("x-").is_some_and(|it| it.starts_with("busbar") && self.takes_header(it));
        if !name.starts_with("busbar") && !is_misspelt {
            return self.check_standard_header(header, all);
        }
        let is_record_header = name.starts_with(HEADER_PREFIX);
        let is_passed_on = (is_record_header || DELIVERY_HEADERS.contains(&name)) && all.contains_key(DELIVERY_MARK);
        if is_passed_on || COMMON_HEADERS.contains(&name) || (is_record_header && self.takes_header(RECORD_MARK)) {
            return Ok(());
        }
        Err(self.refusal("header", name))
    }

    /// Checks a header that the operation does not declare. `Range`, `If-Range` and `If-Modified-Since` pass, because
    /// RFC 9110 has a server ignore them in a write, and in a read of a resource without ranges and dates.
    fn check_standard_header(&self, header: &HeaderName, all: &HeaderMap) -> Result<(), Problem> {
        let is_write = !self.method.is_safe();
        let is_only =
            |value: &str| all.get_all(header).iter().all(|line| line.as_bytes().eq_ignore_ascii_case(value.as_bytes()));
        let unchecked = || {
            let detail = "conditions are for /v1/topics/TOPIC/keys/KEY and its /record";
            Problem::invalid(format_args!("this path can't check the header {header}: {detail}"))
        };

        let problem = if header == IF_MATCH {
            unchecked()
        } else if header == IF_NONE_MATCH && (is_write || is_only("*")) {
            // In a read, a cache's list of tags matches nothing, so the ordinary response is the right one.
            unchecked()
        } else if header == IF_UNMODIFIED_SINCE && is_write && !all.contains_key(IF_MATCH) {
            // `If-Match` overrides a date.
            Problem::invalid("nothing here has a date to check: for a key, send If-Match, not If-Unmodified-Since")
        } else if header == CONTENT_RANGE && is_write {
            Problem::invalid("Content-Range is not supported, and the part would be taken for the whole: send all")
        } else if header == "idempotency-key" && is_write {
            Problem::invalid("this request would be repeated despite Idempotency-Key, which is for records and keys")
        } else if header == "last-event-id" {
            Problem::invalid(
                "Last-Event-ID resumes only a watch of keys, or a read of /v1/topics/TOPIC/records; a page takes `cursor`",
            )
        } else if header == EXPECT && !is_only("100-continue") {
            Problem::invalid("the header Expect must be 100-continue").with_status(StatusCode::EXPECTATION_FAILED)
        } else if header == TRANSFER_ENCODING && !is_only("chunked") {
            let detail = "the only transfer coding is chunked: for compression, send Content-Encoding";
            Problem::invalid(detail).with_status(StatusCode::NOT_IMPLEMENTED)
        } else {
            return Ok(());
        };
        Err(problem)
    }

    /// Checks the body of an operation that takes none. Many clients send an empty document with each POST.
    fn check_stray_body(&self, body: &[u8]) -> Result<(), Problem> {
        let text = busbar_views::json::without_mark(body).trim_ascii();
        if matches!(text, b"" | b"null") {
            return Ok(());
        }

        let Ok(fields) = serde_json::from_slice::<json::Members<'_, STRAY_BODY_BYTES_MAX>>(text) else {
            return Err(Problem::invalid("this request takes no body"));
        };
        fields.0.keys().next().map_or(Ok(()), |name| Err(self.refusal("field", name)))
    }

    /// The problem for an option that the operation does not take. It names the nearest one of any kind, because a
    /// right name is often in the wrong place.
    fn refusal(&self, kind: &str, name: &str) -> Problem {
        let mut known = Vec::new();
        let kinds = [("query parameter", &self.query), ("header", &self.headers), ("JSON field", &self.fields)];
        for (kind, names) in kinds {
            known.extend(names.iter().map(|name| (name.as_str(), format!("the {kind} {name}"))));
        }

        let advice = if let Some(found) = nearest(name, known.iter().map(|(name, text)| (*name, text))) {
            format!("did you mean {found}?")
        } else if known.is_empty() {
            "it has no options".to_owned()
        } else {
            let mut names = BTreeSet::from_iter(known.iter().map(|(name, _)| *name));
            names.extend(self.takes_header(RECORD_MARK).then_some("busbar-header-NAME"));
            format!("its options are {}", Vec::from_iter(names).join(", "))
        };
        Problem::invalid(format_args!("this request takes no {kind} {:?}: {advice}", json::brief(name)))
    }
}

/// What belongs to the known name that is most like `name`, if any is alike. Case, separators and the prefix of
/// Busbar's headers don't count.
pub(crate) fn nearest<'a, T>(name: &str, known: impl IntoIterator<Item = (&'a str, T)>) -> Option<T> {
    let letters = |name: &str| {
        let letters = String::from_iter(name.chars().filter(char::is_ascii_alphanumeric).take(100));
        letters.to_ascii_lowercase().trim_start_matches("xbusbar").trim_start_matches("busbar").to_owned()
    };
    let name = letters(name);
    let rated = known.into_iter().map(|(known, found)| (strsim::jaro_winkler(&letters(known), &name), found));
    let alike = rated.filter(|(similarity, _)| *similarity >= SIMILARITY_MIN);
    alike.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, found)| found)
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
