//! `If-Match` and `If-None-Match`, as section 13 of RFC 9110 defines them.
//!
//! `options` refuses them on any other path, because a write that ignored one would overwrite a newer record.

use axum::http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{IF_MATCH, IF_NONE_MATCH},
};
use busbar_client::Version;
use utoipa::IntoParams;

use crate::problem::Problem;

#[derive(IntoParams)]
#[into_params(parameter_in = Header, rename_all = "kebab-case")]
#[expect(dead_code, reason = "it describes the headers that `Preconditions` reads")]
pub(super) struct PreconditionHeaders {
    /// The key must have this version, or one of a list of entity tags. With `*`, it must exist. Otherwise the status
    /// is 412, and the problem has `current_version`.
    #[param(nullable = false)]
    if_match: Option<String>,
    /// With `*`, the key must be absent. Otherwise it must have none of these versions. If not, the status is 304 for
    /// a read, and 412 for a write.
    #[param(nullable = false)]
    if_none_match: Option<String>,
}

/// What a request demands of its key's version. The default demands nothing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Preconditions {
    if_match: Option<Tags>,
    if_none_match: Option<Tags>,
    has_weak_match: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Tags {
    Any,
    /// Without the tags that can't match.
    Versions(Vec<Version>),
}

impl Tags {
    /// Reads all lines of the header `name`; `None` if there is none.
    fn parse(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, Problem> {
        if !headers.contains_key(name) {
            return Ok(None);
        }

        let lines = Vec::from_iter(headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes())));
        let list = lines.join(",");
        if list.trim() == "*" {
            return Ok(Some(Self::Any));
        }
        // A version as the JSON has it. Without its quotes it is no entity tag, but it can mean nothing else.
        if let Ok(version) = list.trim().parse() {
            return Ok(Some(Self::Versions(vec![version])));
        }

        // Only `If-None-Match` uses the weak comparison.
        let versions = versions_in(&list, name == IF_NONE_MATCH).ok_or_else(|| {
            Problem::invalid(format_args!(r#"the header {name} must be *, or tags such as "7-00c0ffee00c0ffee""#))
        })?;
        Ok(Some(Self::Versions(versions)))
    }

    fn matches(&self, current: Option<Version>) -> bool {
        match self {
            Self::Any => current.is_some(),
            Self::Versions(versions) => current.is_some_and(|current| versions.contains(&current)),
        }
    }
}

/// The versions among a list of entity tags. `None` if the list is malformed, or empty as after an unset variable.
fn versions_in(list: &str, allows_weak: bool) -> Option<Vec<Version>> {
    const SEPARATORS: [char; 3] = [',', ' ', '\t'];

    let mut versions = Vec::new();
    let mut rest = list.trim_start_matches(SEPARATORS);
    loop {
        let weak = rest.strip_prefix("W/");
        let (tag, after) = weak.unwrap_or(rest).strip_prefix('"')?.split_once('"')?;
        if allows_weak || weak.is_none() {
            versions.extend(tag.parse::<Version>().ok());
        }

        rest = after.trim_start_matches(SEPARATORS);
        if rest.is_empty() {
            return Some(versions);
        }
    }
}

impl Preconditions {
    pub(super) fn parse(headers: &HeaderMap) -> Result<Self, Problem> {
        let is_weak = |line: &HeaderValue| line.as_bytes().windows(3).any(|start| start == b"W/\"");
        Ok(Self {
            if_match: Tags::parse(headers, &IF_MATCH)?,
            if_none_match: Tags::parse(headers, &IF_NONE_MATCH)?,
            has_weak_match: headers.get_all(IF_MATCH).iter().any(is_weak),
        })
    }

    /// The problem for a key whose version `current` fails the preconditions. `state` describes the key.
    pub(super) fn mismatch(&self, mut state: String, current: Option<Version>) -> Problem {
        if self.has_weak_match && !self.passes_if_match(current) {
            state.push_str(
                "; If-Match has a weak tag, which never matches: a proxy that compresses responses adds W/ to a tag, \
                 so remove that, or turn the proxy's compression off",
            );
        }
        Problem::mismatch(state, current)
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn requires_absence(&self) -> bool {
        self.if_none_match == Some(Tags::Any)
    }

    pub(super) fn passes_if_match(&self, current: Option<Version>) -> bool {
        self.if_match.as_ref().is_none_or(|tags| tags.matches(current))
    }

    pub(super) fn hold_for(&self, current: Option<Version>) -> bool {
        self.passes_if_match(current) && !self.if_none_match.as_ref().is_some_and(|tags| tags.matches(current))
    }

    /// A text that is equal for equal preconditions. It must not change, or a retry across an upgrade would be refused.
    pub(super) fn canonical(&self) -> String {
        let text = |tags: &Option<Tags>| match tags {
            None => "none".to_owned(),
            Some(Tags::Any) => "*".to_owned(),
            Some(Tags::Versions(versions)) => Vec::from_iter(versions.iter().map(Version::to_string)).join(","),
        };
        [&self.if_match, &self.if_none_match].map(text).join(";")
    }

    /// The states of the key that the request names: its versions, or absence.
    pub(super) fn named_states(&self) -> impl Iterator<Item = Option<Version>> {
        let versions: &[Version] = match &self.if_match {
            Some(Tags::Versions(versions)) => versions,
            _ => &[],
        };
        versions.iter().copied().map(Some).chain(self.requires_absence().then_some(None))
    }
}
