//! ACLs as Kafka's protocol writes them, and the filters that select them. Pure.

use busbar_kafka::messages::create_acls::AclCreation;
use busbar_machine::catalog::{Effect, KafkaAcl, Operation, PatternType, ResourceType};

/// In a filter, any value of a field.
const ANY: i8 = 1;
/// In a filter, the patterns that apply to a name.
const MATCH: i8 = 2;

pub(super) const LITERAL: i8 = PatternType::Literal as i8;
pub(super) const PREFIXED: i8 = PatternType::Prefixed as i8;
pub(super) const ALL: i8 = Operation::All as i8;
pub(super) const DENY: i8 = 2;
pub(super) const ALLOW: i8 = 3;
pub(super) const WILDCARD: &str = "*";

/// One operation that is allowed or denied to a principal on a resource.
pub(super) type Binding = AclCreation;

pub(super) fn of(acl: &KafkaAcl) -> Binding {
    Binding {
        resource_type: acl.resource as i8,
        resource_name: acl.name.clone(),
        resource_pattern_type: acl.pattern as i8,
        principal: acl.principal.clone(),
        host: acl.host.clone(),
        operation: acl.operation as i8,
        permission_type: if acl.effect == Effect::Allow { ALLOW } else { DENY },
    }
}

/// The ACL, if it is valid.
pub(super) fn parse(binding: &Binding) -> Result<KafkaAcl, String> {
    let acl = KafkaAcl {
        effect: match binding.permission_type {
            ALLOW => Effect::Allow,
            DENY => Effect::Deny,
            _ => return Err("the permission must be Allow or Deny".to_owned()),
        },
        principal: binding.principal.clone(),
        host: binding.host.clone(),
        operation: Operation::from_code(binding.operation).ok_or("the operation is Any or unknown")?,
        resource: ResourceType::from_code(binding.resource_type).ok_or("the resource type is Any or unknown")?,
        pattern: PatternType::from_code(binding.resource_pattern_type)
            .ok_or("the pattern must be Literal or Prefixed")?,
        name: binding.resource_name.clone(),
    };
    acl.validate_new().map_err(|refusal| refusal.message)?;
    Ok(acl)
}

/// Selects bindings. `None` matches any text.
pub(super) struct Filter {
    pub(super) resource_type: i8,
    pub(super) name: Option<String>,
    pub(super) pattern_type: i8,
    pub(super) principal: Option<String>,
    pub(super) host: Option<String>,
    pub(super) operation: i8,
    pub(super) permission_type: i8,
}

impl Filter {
    /// Whether all the filter's codes have a meaning.
    pub(super) fn is_known(&self) -> bool {
        (self.resource_type == ANY || ResourceType::from_code(self.resource_type).is_some())
            && (self.operation == ANY || Operation::from_code(self.operation).is_some())
            && [ANY, MATCH, LITERAL, PREFIXED].contains(&self.pattern_type)
            && [ANY, DENY, ALLOW].contains(&self.permission_type)
    }

    /// Whether the filter selects `binding`.
    ///
    /// As in Kafka, the operation All is no wildcard: it selects only an ACL for All. Such an ACL may be stored as
    /// several of Busbar's own rules, and `is_part_of_all` says that `binding` comes from one of those.
    pub(super) fn matches(&self, binding: &Binding, is_part_of_all: bool) -> bool {
        let is_operation_matched =
            (self.operation == ALL && is_part_of_all) || code_matches(self.operation, binding.operation);

        self.matches_resource_name(binding)
            && code_matches(self.resource_type, binding.resource_type)
            && text_matches(self.principal.as_deref(), &binding.principal)
            && text_matches(self.host.as_deref(), &binding.host)
            && is_operation_matched
            && code_matches(self.permission_type, binding.permission_type)
    }

    fn matches_resource_name(&self, binding: &Binding) -> bool {
        let pattern = binding.resource_name.as_str();
        if self.pattern_type != MATCH {
            return code_matches(self.pattern_type, binding.resource_pattern_type)
                && text_matches(self.name.as_deref(), pattern);
        }

        // The filter asks for every binding that applies to the resource with this name.
        let Some(name) = self.name.as_deref() else { return true };
        if binding.resource_pattern_type == PREFIXED {
            name.starts_with(pattern)
        } else {
            pattern == name || pattern == WILDCARD
        }
    }
}

fn code_matches(wanted: i8, found: i8) -> bool {
    wanted == ANY || wanted == found
}

fn text_matches(wanted: Option<&str>, found: &str) -> bool {
    wanted.is_none_or(|wanted| wanted == found)
}
