//! The `Acls` service: translates requests for the ACL handler, and a named producer's read of its own batches.
//!
//! `AdminRead` waits until this node has all committed metadata, or else marks the response as possibly stale.

use std::sync::Arc;

use busbar_broker::service::{
    Broker,
    authorization::{RuleFilter, RuleSelection},
};
use busbar_machine::catalog::{AnyRule, Effect, KafkaRule, Permission, Right, RuleId, Subject};
use busbar_macros::grpc_service;
use busbar_proto::{
    NamePattern, Offset, PartitionId, ProducerId, Reason, Refusal, TopicName,
    limits::BATCH_MESSAGE_BYTES_MAX,
    ops::{
        AclEffect, AclPermission, AclRight, AclRule, AddAclRulesRequest, AddAclRulesResponse, CheckAccessRequest,
        CheckAccessResponse, GetAccessProfileRequest, GetAccessProfileResponse, ListAclRulesRequest,
        ListAclRulesResponse, ReadProducerBatchesRequest, ReadProducerBatchesResponse, RemoveAclRulesRequest,
        RemoveAclRulesResponse,
        acls_server::{Acls, AclsServer},
    },
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

/// The largest request. It holds a principal and 100 names.
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The most roles in a question, as in a token.
const ROLES_MAX: usize = 256;

const RIGHTS: [(Right, AclRight); 7] = [
    (Right::Publish, AclRight::Publish),
    (Right::Subscribe, AclRight::Subscribe),
    (Right::Manage, AclRight::Manage),
    (Right::Group, AclRight::Group),
    (Right::Producer, AclRight::Producer),
    (Right::Monitor, AclRight::Monitor),
    (Right::Admin, AclRight::Admin),
];

pub(super) struct AclsService {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: Arc<Broker>) -> AclsServer<AclsService> {
    AclsServer::new(AclsService { broker })
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(BATCH_MESSAGE_BYTES_MAX)
}

#[grpc_service]
impl Acls for AclsService {
    async fn add_acl_rules(
        &self,
        request: Request<AddAclRulesRequest>,
    ) -> Result<Response<AddAclRulesResponse>, Status> {
        let (context, request) = convert::split(request);
        let effect = effect(request.effect)?.ok_or_else(|| invalid("a rule needs an effect: allow or deny"))?;
        let subject = subject(&request.principal, &request.role)?;
        let permissions = permissions(&request.permissions)?;

        let mut response = AddAclRulesResponse::default();
        if subject.is_role() {
            response.warnings.extend(self.broker.authorizer.role_warning());
        }
        let added = self.broker.acls.add(&context, effect, subject, permissions).await?;
        response.rules = added.into_iter().map(|added| rule(&AnyRule::Native(added))).collect();
        Ok(Response::new(response))
    }

    async fn remove_acl_rules(
        &self,
        request: Request<RemoveAclRulesRequest>,
    ) -> Result<Response<RemoveAclRulesResponse>, Status> {
        let (context, request) = convert::split(request);
        let has_ids = !request.ids.is_empty();
        let has_description =
            !request.principal.is_empty() || !request.role.is_empty() || !request.permissions.is_empty();
        let selection = if has_ids && !has_description {
            RuleSelection::Ids(request.ids.into_iter().map(RuleId).collect())
        } else if has_description && !has_ids {
            RuleSelection::Spelt {
                effect: effect(request.effect)?,
                subject: subject(&request.principal, &request.role)?,
                permissions: permissions(&request.permissions)?,
            }
        } else {
            return Err(invalid("name either the ids of rules, or a principal and permissions").into());
        };

        let mut response = RemoveAclRulesResponse::default();
        response.rules = self.broker.acls.remove(&context, selection).await?.iter().map(rule).collect();
        Ok(Response::new(response))
    }

    async fn list_acl_rules(
        &self,
        request: Request<ListAclRulesRequest>,
    ) -> Result<Response<ListAclRulesResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        let topic = non_empty(&request.topic);
        if topic.is_some_and(|topic| topic.parse::<TopicName>().is_err()) {
            return Err(Refusal::new(Reason::InvalidName, "select rules by the name of one topic").into());
        }

        let filter = RuleFilter { principal: non_empty(&request.principal), roles: roles(&request.roles)?, topic };
        read.respond(self.broker.acls.list(&context, filter).await.map(|rules| {
            let mut response = ListAclRulesResponse::default();
            response.rules = rules.iter().map(rule).collect();
            response.notes = self.broker.acls.notes_on_list(&context, filter);
            response
        }))
    }

    async fn check_access(
        &self,
        request: Request<CheckAccessRequest>,
    ) -> Result<Response<CheckAccessResponse>, Status> {
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, request) = convert::split(request);
        let permission = permission(&request.permission.unwrap_or_default())?;
        let roles = roles(&request.roles)?;
        read.respond(self.broker.acls.check(&context, non_empty(&request.principal), roles, &permission).await.map(
            |checked| {
                let mut response = CheckAccessResponse::default();
                response.allowed = checked.is_allowed;
                response.enforced = self.broker.authorizer.is_enforcing();
                response.rule = checked.rule.as_ref().map(rule);
                response.reason = checked.reason;
                response.roles = checked.roles;
                response.notes = checked.notes;
                response
            },
        ))
    }

    async fn get_access_profile(
        &self,
        request: Request<GetAccessProfileRequest>,
    ) -> Result<Response<GetAccessProfileResponse>, Status> {
        let (context, _) = convert::split(request);
        let mut response = GetAccessProfileResponse::default();
        response.reply_suffix = self.broker.acls.reply_suffix(&context).await?.unwrap_or_default();
        response.enforced = self.broker.authorizer.is_enforcing();
        Ok(Response::new(response))
    }

    /// Lets a named producer find what it has stored, so that it can resume after a crash without the right to
    /// subscribe.
    async fn read_producer_batches(
        &self,
        request: Request<ReadProducerBatchesRequest>,
    ) -> Result<Response<ReadProducerBatchesResponse>, Status> {
        let (context, request) = convert::split(request);
        let topic = convert::topic_id(&request.topic_id)?;
        let partition = PartitionId::new(request.partition);
        let producer = ProducerId::new(request.producer_id);
        let offsets = Offset::new(request.from)..Offset::new(request.to);
        let read = self.broker.fetch.producer_batches(&context, topic, partition, producer, offsets).await?;

        let mut response = ReadProducerBatchesResponse::default();
        response.batches = read.batches;
        response.next_offset = read.next_offset.get();
        response.log_start = read.log_start.get();
        Ok(Response::new(response))
    }
}

fn effect(number: i32) -> Result<Option<Effect>, Refusal> {
    match AclEffect::try_from(number) {
        Ok(AclEffect::Unspecified) => Ok(None),
        Ok(AclEffect::Allow) => Ok(Some(Effect::Allow)),
        Ok(AclEffect::Deny) => Ok(Some(Effect::Deny)),
        _ => Err(invalid(format!("effect {number} is unknown: use allow or deny"))),
    }
}

fn subject(principal: &str, role: &str) -> Result<Subject, Refusal> {
    match (principal, role) {
        (_, "") => pattern(principal).map(Subject::Principal),
        ("", _) => pattern(role).map(Subject::Role),
        _ => Err(invalid("a rule is for a principal or for a role, not both")),
    }
}

fn roles(wire: &[String]) -> Result<&[String], Refusal> {
    if wire.len() > ROLES_MAX {
        return Err(invalid(format!("name at most {ROLES_MAX} roles")));
    }
    Ok(wire)
}

fn permissions(wire: &[AclPermission]) -> Result<Vec<Permission>, Refusal> {
    wire.iter().map(permission).collect()
}

fn permission(wire: &AclPermission) -> Result<Permission, Refusal> {
    let known = RIGHTS.into_iter().find(|(_, right)| i32::from(*right) == wire.right);
    let (right, _) = known.ok_or_else(|| invalid(format!("right {} is unknown", wire.right)))?;
    Ok(Permission { right, name: non_empty(&wire.name).map(pattern).transpose()? })
}

fn rule(rule: &AnyRule) -> AclRule {
    let mut wire = AclRule::default();
    wire.id = rule.id().0;
    let effect = match rule {
        AnyRule::Native(rule) => {
            match &rule.subject {
                Subject::Principal(pattern) => wire.principal = pattern.to_string(),
                Subject::Role(role) => {
                    // No valid pattern, so that a client that knows no roles can't copy the rule as a principal's.
                    wire.principal = format!("*role:{role}");
                    wire.role = role.to_string();
                }
            }
            let right = RIGHTS.into_iter().find(|(right, _)| *right == rule.permission.right);
            wire.set_right(right.map_or(AclRight::Unspecified, |(_, right)| right));
            wire.name = rule.permission.name.as_ref().map(ToString::to_string).unwrap_or_default();
            rule.effect
        }
        AnyRule::Kafka(KafkaRule { acl, .. }) => {
            wire.principal = acl.principal.clone();
            wire.name = acl.name.clone();
            let kafka = wire.kafka.get_or_insert_default();
            kafka.resource_type = acl.resource.as_str().into();
            kafka.pattern_type = acl.pattern.as_str().into();
            kafka.operation = acl.operation.as_str().into();
            kafka.host = acl.host.clone();
            acl.effect
        }
    };

    wire.set_effect(match effect {
        Effect::Allow => AclEffect::Allow,
        Effect::Deny => AclEffect::Deny,
    });
    wire
}

fn pattern(text: &str) -> Result<NamePattern, Refusal> {
    text.parse().map_err(|error| Refusal::new(Reason::InvalidName, format!("{error}")))
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Reason::InvalidArgument, message)
}
