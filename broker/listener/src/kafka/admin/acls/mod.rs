//! Kafka's ACL APIs on Busbar's rules. As in the native API, they need the right to administer the cluster, and work in
//! every security mode.

pub(in crate::kafka) mod binding;

use std::collections::BTreeMap;

use self::binding::{Binding, Filter, Listed, Subject, bindings, list};
use busbar_broker::service::authorization::RuleSelection;
use busbar_kafka::{
    ErrorCode,
    messages::{
        create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse},
        delete_acls::{
            DeleteAclsFilter, DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
        },
        describe_acls::{AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse},
    },
};
use busbar_machine::catalog::{Effect, RULES_PER_COMMAND_MAX, Rule};

use super::{Failure, error_fields, for_each};
use crate::kafka::Call;

/// Each filter of a DeleteAcls request is compared with every rule.
const FILTERS_MAX: usize = 1_000;

pub(in crate::kafka) async fn describe(call: &Call, request: DescribeAclsRequest) -> DescribeAclsResponse {
    let filter = Filter {
        resource_type: request.resource_type_filter,
        name: request.resource_name_filter,
        pattern_type: request.pattern_type_filter,
        principal: request.principal_filter,
        host: request.host_filter,
        operation: request.operation,
        permission_type: request.permission_type,
    };
    let rules = call.broker.acls.list(&call.context, None).await.map_err(Failure::of_cluster);
    let mut by_resource: BTreeMap<_, Vec<AclDescription>> = BTreeMap::new();
    let selected = list(rules.as_deref().unwrap_or_default()).into_iter().flat_map(|mut listed| {
        listed.bindings.retain(|binding| filter.matches(binding, listed.is_part_of_all));
        listed.bindings
    });
    for binding in selected {
        let Binding {
            resource_type,
            resource_name,
            resource_pattern_type,
            principal,
            host,
            operation,
            permission_type,
        } = binding;
        let acls = by_resource.entry((resource_type, resource_name, resource_pattern_type)).or_default();
        acls.push(AclDescription { principal, host, operation, permission_type });
    }
    let resources = by_resource.into_iter().map(|((resource_type, resource_name, pattern_type), acls)| {
        DescribeAclsResource { resource_type, resource_name, pattern_type, acls }
    });
    let (error_code, error_message) = error_fields(rules);
    DescribeAclsResponse { error_code, error_message, resources: resources.collect(), ..Default::default() }
}

pub(in crate::kafka) async fn create(call: &Call, request: CreateAclsRequest) -> CreateAclsResponse {
    let rules = call.broker.acls.list(&call.context, None).await.map_err(Failure::of_cluster);
    let allowed = rules.as_ref().map(drop).map_err(Failure::clone);
    let mut existing: BTreeMap<Subject, Vec<i8>> = BTreeMap::new();
    for binding in rules.iter().flatten().flat_map(bindings) {
        if let Ok(subject) = Subject::of(&binding) {
            existing.entry(subject).or_default().push(binding.operation);
        }
    }
    let mut results = vec![Ok(()); request.creations.len()];
    // For each subject, the operations and their positions in the request.
    let mut subjects: BTreeMap<Subject, Vec<(i8, usize)>> = BTreeMap::new();
    for (position, creation) in request.creations.iter().enumerate() {
        match allowed.clone().and_then(|()| Subject::of(creation).map_err(Failure::invalid_request)) {
            Ok(subject) => subjects.entry(subject).or_default().push((creation.operation, position)),
            Err(failure) => results[position] = Err(failure),
        }
    }
    let added = for_each(subjects.into_iter().collect(), |(subject, creations)| {
        let existing = existing.remove(&subject).unwrap_or_default();
        add(call, subject, creations, existing)
    });
    for (position, result) in added.await.into_iter().flatten() {
        results[position] = result;
    }
    let results = results.into_iter().map(error_fields);
    let results = results.map(|(error_code, error_message)| AclCreationResult { error_code, error_message });
    CreateAclsResponse { results: results.collect(), ..Default::default() }
}

/// Adds the rules for one subject. Returns the result for each position. Tools send only what they don't find listed,
/// so an operation may also be implied by the `existing` ones.
async fn add(
    call: &Call,
    subject: Subject,
    creations: Vec<(i8, usize)>,
    existing: Vec<i8>,
) -> Vec<(usize, Result<(), Failure>)> {
    let mut operations: Vec<i8> = creations.iter().map(|(operation, _)| *operation).collect();
    operations.sort_unstable();
    operations.dedup();
    let permissions = subject.permissions(&operations);
    let added = match permissions.is_empty() {
        true => Ok(Vec::new()),
        false => call.broker.acls.add(&call.context, subject.effect(), subject.principal.clone(), permissions).await,
    };
    let added = added.map(drop).map_err(Failure::of_cluster);
    operations.extend(existing);
    let result = |operation| subject.require_covered(operation, &operations).map_err(Failure::invalid_request);
    creations.into_iter().map(|(operation, position)| (position, result(operation).and(added.clone()))).collect()
}

pub(in crate::kafka) async fn delete(call: &Call, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let filters: Vec<Filter> = request.filters.into_iter().map(filter).collect();
    let rules = match call.broker.acls.list(&call.context, None).await {
        Ok(_) if filters.len() > FILTERS_MAX => {
            Err(Failure::invalid_request(format!("use at most {FILTERS_MAX} filters")))
        }
        listed => listed.map_err(Failure::of_cluster),
    };
    let (error_code, error_message) = error_fields(rules.as_ref().map_err(Failure::clone));
    let mut results =
        vec![DeleteAclsFilterResult { error_code, error_message, matching_acls: Vec::new() }; filters.len()];
    // Each rule to remove, with the first filter that matches it.
    let mut selected: Vec<(&Rule, usize)> = Vec::new();
    for Listed { rule, bindings, is_part_of_all } in list(rules.as_deref().unwrap_or_default()) {
        let first_filter = |binding| filters.iter().position(|filter| filter.matches(binding, is_part_of_all));
        let matched: Vec<Option<usize>> = bindings.iter().map(first_filter).collect();
        let Some(&position) = matched.iter().flatten().min() else { continue };
        // Removing it would allow more than the request asks for.
        if rule.effect == Effect::Deny && matched.contains(&None) {
            results[position].error_code = ErrorCode::INVALID_REQUEST;
            results[position].error_message =
                Some(format!("{rule} denies Create, Delete, Alter and AlterConfigs together: remove all four"));
        } else {
            selected.push((rule, position));
        }
        tokio::task::consume_budget().await;
    }
    for rules in selected.chunks(RULES_PER_COMMAND_MAX) {
        let ids = RuleSelection::Ids(rules.iter().map(|(rule, _)| rule.id).collect());
        let removed = call.broker.acls.remove(&call.context, ids).await.map(drop).map_err(Failure::of_cluster);
        for &(rule, position) in rules {
            results[position].matching_acls.extend(bindings(rule).into_iter().map(|it| matching(it, removed.clone())));
        }
    }
    DeleteAclsResponse { filter_results: results, ..Default::default() }
}

fn filter(filter: DeleteAclsFilter) -> Filter {
    Filter {
        resource_type: filter.resource_type_filter,
        name: filter.resource_name_filter,
        pattern_type: filter.pattern_type_filter,
        principal: filter.principal_filter,
        host: filter.host_filter,
        operation: filter.operation,
        permission_type: filter.permission_type,
    }
}

fn matching(binding: Binding, removed: Result<(), Failure>) -> DeleteAclsMatchingAcl {
    let (error_code, error_message) = error_fields(removed);
    DeleteAclsMatchingAcl {
        error_code,
        error_message,
        resource_type: binding.resource_type,
        resource_name: binding.resource_name,
        pattern_type: binding.resource_pattern_type,
        principal: binding.principal,
        host: binding.host,
        operation: binding.operation,
        permission_type: binding.permission_type,
    }
}
