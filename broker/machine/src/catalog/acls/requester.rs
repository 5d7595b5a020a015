//! Who makes a request, as far as rules and Kafka's ACLs tell callers apart.

use std::net::IpAddr;

use busbar_proto::ANONYMOUS;

use super::{Effect, KafkaAcl, host, kafka_acl::WILDCARD};

/// The caller of a request. Native rules look only at its principal and its roles.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// The caller's principal in Busbar.
    pub principal: &'a str,
    /// The roles in the caller's JWT.
    pub roles: &'a [String],
    /// What Kafka would call the caller, if that differs from `principal`.
    pub alias: Option<Alias<'a>>,
    /// The caller's `IP:PORT`. Without one, only the ACLs for all hosts apply.
    pub address: Option<&'a str>,
}

/// A caller's name in Kafka.
#[derive(Clone, Copy, Debug)]
pub enum Alias<'a> {
    /// The whole subject of the caller's certificate.
    Subject(&'a str),
    /// The name in its JWT, without the provider's prefix. Only ACLs that deny match it: otherwise a provider could
    /// claim the rights of any user.
    Claim(&'a str),
}

impl<'a> From<&'a str> for Requester<'a> {
    fn from(principal: &'a str) -> Self {
        Self { principal, roles: &[], alias: None, address: None }
    }
}

impl<'a> Requester<'a> {
    /// The names that match the caller after `User:`, each with whether ACLs that allow count too.
    pub(super) fn users(self) -> impl Iterator<Item = (&'a str, bool)> {
        let name = if self.principal == ANONYMOUS { "ANONYMOUS" } else { self.principal };
        // A certificate's common name such as `CN=admin` must not gain the rights of the certificate with that subject.
        let could_pass_for_subject = matches!(self.alias, Some(Alias::Subject(_))) && name.contains('=');
        let may_allow = !could_pass_for_subject;

        let alias = self.alias.map(|alias| match alias {
            Alias::Subject(subject) => (subject, true),
            Alias::Claim(name) => (name, false),
        });
        [(name, may_allow), (WILDCARD, true)].into_iter().chain(alias)
    }

    /// Whether the ACL's principal matches, whatever its host.
    pub fn is_named_by(self, acl: &KafkaAcl) -> bool {
        self.users().any(|(user, may_allow)| acl.user() == Some(user) && (may_allow || acl.effect == Effect::Deny))
    }

    /// Whether an ACL's host matches the caller's address.
    pub(super) fn is_at(self, host: &str) -> bool {
        host == WILDCARD || self.caller_ip().is_some_and(|ip| host::network(host).is_some_and(|it| it.contains(&ip)))
    }

    fn caller_ip(self) -> Option<IpAddr> {
        let (host, _port) = self.address?.rsplit_once(':')?;
        host::address(host.trim_matches(['[', ']']))
    }
}
