//! Users and ACL rules.

use std::time::Duration;

use axum::http::{HeaderName, StatusCode, header::CACHE_CONTROL};
use busbar_client::{Permission, ops};
use busbar_views::access::{Decision, DeletedUser, Rule, Rules, User, UserToken};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{PageInfo, number_key, page};
use crate::{
    caller::Caller,
    extract::{Json, Path, Query},
    paging::Paging,
    problem::Problem,
    state::Gateway,
};

type Headers = [(HeaderName, &'static str); 1];

/// The headers of a response with a token, which no cache may keep.
const NO_STORE: Headers = [(CACHE_CONTROL, "no-store")];

pub(super) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(list_users, create_user))
        .routes(routes!(delete_user))
        .routes(routes!(rotate_token))
        .routes(routes!(list_rules, add_rules))
        .routes(routes!(remove_rule))
        .routes(routes!(check_access))
}

#[derive(Serialize, ToSchema)]
struct UserList {
    users: Vec<User>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the users
#[utoipa::path(get, path = "/v1/users", tag = "users", params(Paging),
    responses((status = OK, description = "Users, by name.", body = UserList)))]
async fn list_users(caller: Caller, Query(paging): Query<Paging>) -> Result<Json<UserList>, Problem> {
    let (users, page) = page(&paging, User::list(caller.client()).await?, |user| user.name.clone())?;
    Ok(Json(UserList { users, page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    #[schema(pattern = "^[a-zA-Z0-9][a-zA-Z0-9._-]{0,63}$", example = "shop")]
    name: String,
}

/// Create a user
#[utoipa::path(post, path = "/v1/users", tag = "users", request_body = NewUser,
    responses((status = CREATED, description = "The user's token.", body = UserToken)))]
async fn create_user(
    caller: Caller,
    Json(new): Json<NewUser>,
) -> Result<(StatusCode, Headers, Json<UserToken>), Problem> {
    let issued = caller.client().admin().users().create(new.name).await?;
    Ok((StatusCode::CREATED, NO_STORE, Json(issued.into())))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct UserPath {
    /// The user's name.
    #[param(pattern = "^[a-zA-Z0-9][a-zA-Z0-9._-]{0,63}$", example = "shop")]
    user: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Rotation {
    /// How long the replaced token stays valid, at most 30 days.
    overlap_ms: Option<u64>,
}

/// Replace a user's token
///
/// Without an overlap, all earlier tokens stop working, and the streams that were opened with them end.
#[utoipa::path(post, path = "/v1/users/{user}/rotate", tag = "users", params(UserPath, Rotation),
    responses((status = OK, description = "The new token.", body = UserToken)))]
async fn rotate_token(
    caller: Caller,
    Path(path): Path<UserPath>,
    Query(rotation): Query<Rotation>,
) -> Result<(Headers, Json<UserToken>), Problem> {
    let overlap = Duration::from_millis(rotation.overlap_ms.unwrap_or(0));
    let issued = caller.client().admin().users().rotate(path.user, overlap).await?;
    Ok((NO_STORE, Json(issued.into())))
}

/// Delete a user, and the rules that allow something to exactly its name
#[utoipa::path(delete, path = "/v1/users/{user}", tag = "users", params(UserPath),
    responses((status = OK, description = "The user is deleted.", body = DeletedUser)))]
async fn delete_user(caller: Caller, Path(UserPath { user }): Path<UserPath>) -> Result<Json<DeletedUser>, Problem> {
    let rules_removed = caller.client().admin().users().delete(&user).await?.rules_removed;
    Ok(Json(DeletedUser { deleted: user, rules_removed }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RuleSelection {
    /// Only the rules that apply to this principal.
    principal: Option<String>,
    /// Also the rules of this role; without `principal`, only those.
    role: Option<String>,
    /// Only the rules that can decide who may use this topic.
    topic: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct RuleList {
    rules: Vec<Rule>,
    /// The rights that the rules do not show, such as those of administrators, for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(flatten)]
    page: PageInfo,
}

/// List the ACL rules
#[utoipa::path(get, path = "/v1/acls", tag = "ACLs", params(RuleSelection, Paging),
    responses((status = OK, description = "Rules, by id.", body = RuleList)))]
async fn list_rules(
    caller: Caller,
    Query(selection): Query<RuleSelection>,
    Query(paging): Query<Paging>,
) -> Result<Json<RuleList>, Problem> {
    let mut request = ops::ListAclRulesRequest::default();
    request.principal = selection.principal.unwrap_or_default();
    request.roles.extend(selection.role);
    request.topic = selection.topic.unwrap_or_default();

    let listed = caller.client().admin().acls().list(&request).await?;
    let (rules, page) = page(&paging, listed.rules, |rule| number_key(rule.id))?;
    Ok(Json(RuleList { rules: rules.into_iter().map(Rule::from).collect(), notes: listed.notes, page }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewRules {
    effect: Effect,
    /// A principal, or a prefix followed by `*`. Give this or `role`.
    #[schema(min_length = 1, max_length = 512, example = "shop", nullable = false)]
    principal: Option<String>,
    /// A role that callers have in their JWTs.
    #[schema(min_length = 1, max_length = 512, nullable = false)]
    role: Option<String>,
    /// One rule is added for each.
    #[schema(min_items = 1, max_items = 100)]
    permissions: Vec<NewPermission>,
}

/// A rule that denies wins over all that allow.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Effect {
    Allow,
    Deny,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Permission, example = json!({"right": "publish", "name": "orders"}))]
struct NewPermission {
    right: Right,
    /// A topic, group or producer name, or a prefix followed by `*`. Absent for `monitor` and `admin`.
    name: Option<String>,
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Right {
    Publish,
    Subscribe,
    Manage,
    Group,
    Producer,
    Monitor,
    Admin,
}

impl Right {
    fn on(self, name: Option<String>) -> Result<Permission, Problem> {
        Ok(match (self, name.filter(|name| !name.is_empty())) {
            (Self::Publish, Some(name)) => Permission::Publish(name),
            (Self::Subscribe, Some(name)) => Permission::Subscribe(name),
            (Self::Manage, Some(name)) => Permission::Manage(name),
            (Self::Group, Some(name)) => Permission::Group(name),
            (Self::Producer, Some(name)) => Permission::Producer(name),
            (Self::Monitor, None) => Permission::Monitor,
            (Self::Admin, None) => Permission::Admin,
            // Ignoring the name would grant more than the caller meant.
            (_, Some(_)) => return Err(Problem::invalid("monitor and admin apply to the whole cluster: give no name")),
            (_, None) => return Err(Problem::invalid("this right needs a name, or a prefix followed by *")),
        })
    }
}

/// Add ACL rules, all or none
///
/// A rule that exists keeps its id.
#[utoipa::path(post, path = "/v1/acls", tag = "ACLs", request_body = NewRules,
    responses((status = CREATED, description = "The rules.", body = Rules)))]
async fn add_rules(caller: Caller, Json(new): Json<NewRules>) -> Result<(StatusCode, Json<Rules>), Problem> {
    let permissions: Vec<_> = new.permissions.into_iter().map(|it| it.right.on(it.name)).collect::<Result<_, _>>()?;
    let acls = caller.client().admin().acls();
    let rules: Rules = match (new.principal, new.role, new.effect) {
        (Some(principal), None, Effect::Allow) => Rules::added(&principal, acls.allow(&principal, permissions).await?),
        (Some(principal), None, Effect::Deny) => Rules::added(&principal, acls.deny(&principal, permissions).await?),
        (None, Some(role), Effect::Allow) => acls.add_for_role(ops::AclEffect::Allow, &role, permissions).await?.into(),
        (None, Some(role), Effect::Deny) => acls.add_for_role(ops::AclEffect::Deny, &role, permissions).await?.into(),
        _ => return Err(Problem::invalid("give either `principal` or `role`")),
    };
    Ok((StatusCode::CREATED, Json(rules)))
}

/// Remove an ACL rule
#[utoipa::path(delete, path = "/v1/acls/{id}", tag = "ACLs", params(("id" = u64, Path, description = "The rule's id.")),
    responses((status = OK, description = "The rule that was removed.", body = Rules)))]
async fn remove_rule(caller: Caller, Path(id): Path<u64>) -> Result<Json<Rules>, Problem> {
    let removed = caller.client().admin().acls().remove_by_id([id]).await?;
    Ok(Json(removed.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Question {
    #[param(inline)]
    right: Right,
    /// A topic, group or producer name. Absent for `monitor` and `admin`.
    name: Option<String>,
    /// Default: the caller, who may always ask about itself.
    principal: Option<String>,
    /// A role to decide with. Without `principal`, the question is about anyone who has it.
    role: Option<String>,
}

/// Find out whether a principal has a permission, and by which rule
#[utoipa::path(get, path = "/v1/acls/check", tag = "ACLs", params(Question),
    responses((status = OK, description = "The decision.", body = Decision)))]
async fn check_access(caller: Caller, Query(question): Query<Question>) -> Result<Json<Decision>, Problem> {
    let acls = caller.client().admin().acls();
    let permission = question.right.on(question.name)?;
    Ok(Json(acls.check(question.principal.as_deref(), question.role.as_slice(), permission).await?.into()))
}
