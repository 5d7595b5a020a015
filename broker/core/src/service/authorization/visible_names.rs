//! Which name patterns a caller may see. A pattern is visible if it matches some name that the caller may describe.

use std::{cell::OnceCell, sync::Arc};

use busbar_machine::catalog::{Access, Acls, Effect, PatternType};
use busbar_proto::NamePattern;
use tokio::sync::watch;

use super::Authorizer;
use crate::service::RequestContext;

/// Answers for one caller, by the rules that this node has now.
pub(crate) struct VisibleNames<'a> {
    authorizer: &'a Authorizer,
    context: &'a RequestContext,
    /// The patterns of the caller's allow rules.
    granted: OnceCell<Vec<NamePattern>>,
}

impl<'a> VisibleNames<'a> {
    pub(crate) fn new(authorizer: &'a Authorizer, context: &'a RequestContext) -> Self {
        Self { authorizer, context, granted: OnceCell::new() }
    }

    /// The rules, and each change. The answers may differ afterwards.
    pub(crate) fn rules(authorizer: &Authorizer) -> watch::Receiver<Arc<Acls>> {
        authorizer.rules.watch()
    }

    pub(crate) fn principal(&self) -> &str {
        self.context.caller.principal()
    }

    pub(crate) fn includes_topic(&self, pattern: &NamePattern) -> bool {
        self.includes(pattern, |name| Access::DescribeTopic(name))
    }

    pub(crate) fn includes_group(&self, pattern: &NamePattern) -> bool {
        self.includes(pattern, |name| Access::DescribeGroup(name))
    }

    /// Whether the caller has `access` to some name that `pattern` matches.
    ///
    /// The pattern is first checked as if it were a name: `orders*` is matched by exactly the rules that cover the
    /// whole prefix. Failing that, each narrower pattern that the caller was granted, such as `orders.eu*`, is checked.
    ///
    /// Policies select topics and groups by such patterns, and a client's watch of the policies is filtered this way.
    fn includes(&self, pattern: &NamePattern, access: fn(&str) -> Access<'_>) -> bool {
        let allows = |pattern: &NamePattern| self.authorizer.allows(self.context, access(pattern.as_str()));
        allows(pattern) || self.granted().iter().filter(|granted| pattern.covers(granted)).any(allows)
    }

    fn granted(&self) -> &[NamePattern] {
        self.granted.get_or_init(|| {
            let acls = self.authorizer.rules.current();
            let rights = acls.rights_of(self.context.requester());
            let own = rights.native_rules().iter().filter(|rule| rule.effect == Effect::Allow);

            let kafka = rights.kafka_rules().iter().map(|rule| &rule.acl).filter(|acl| acl.effect == Effect::Allow);
            let kafka = kafka.filter_map(|acl| match acl.pattern {
                PatternType::Literal => acl.name.parse::<NamePattern>().ok(),
                PatternType::Prefixed => format!("{}*", acl.name).parse().ok(),
            });

            own.filter_map(|rule| rule.permission.name.clone()).chain(kafka).collect()
        })
    }
}
