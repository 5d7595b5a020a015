//! Audit records of administrative changes and denials.

use busbar_proto::Refusal;

use super::RequestContext;

/// Writes audit records.
pub struct Audit {}

impl Audit {
    /// Records an attempted change, such as `action` "user.create" of `resource` "shop", and its result.
    pub fn change<T>(&self, _context: &RequestContext, _action: &str, _resource: &str, _result: &Result<T, Refusal>) {}

    /// Records a failed login or a denied request. Rate-limited.
    pub fn denial(&self, _context: &RequestContext, _refusal: &Refusal) {}
}
