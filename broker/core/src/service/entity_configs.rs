//! Reads and changes Kafka's client quotas, and its configs of groups and brokers.

use std::{collections::BTreeMap, sync::Arc};

use busbar_machine::catalog::{Access, Command, Entity, EntityChange, EntityConfigs, Operation};
use busbar_proto::Refusal;

use super::{RequestContext, audit::Changes, authorization::Authorizer};
use crate::cluster::LocalNode;

/// New values by name. `None` removes one.
pub type ValueChanges = BTreeMap<String, Option<u64>>;

pub struct EntityConfigHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
}

impl EntityConfigHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { node, authorizer }
    }

    /// The configs of all entities, unfiltered. The listener must authorize each config that it shows.
    pub fn all(&self) -> Arc<EntityConfigs> {
        self.node.catalog.read(|catalog| catalog.entity_configs().clone())
    }

    /// Makes all of the changes or none. `changes` is the result of parsing the request: a parse error is returned only
    /// after authorization.
    ///
    /// The random `number` lets the catalog, the cluster's replicated metadata, recognize a retry.
    pub async fn alter(
        &self,
        context: &RequestContext,
        entity: Entity,
        changes: Result<ValueChanges, Refusal>,
        validate_only: bool,
    ) -> Result<(), Refusal> {
        let on_cluster = Access::OnCluster(Operation::AlterConfigs);
        let (access, action, resource) = match &entity {
            Entity::Group(name) => (Access::OnGroup(Operation::AlterConfigs, name), "group.configure", name.clone()),
            Entity::Broker(id) => (on_cluster, "node.configure", shown(id).to_owned()),
            Entity::Clients { user, client_id } => {
                let user = user.iter().map(|name| format!("user={}", shown(name)));
                let parts: Vec<_> = user.chain(client_id.iter().map(|id| format!("client-id={}", shown(id)))).collect();
                (on_cluster, "quota.alter", parts.join(" "))
            }
        };
        self.authorizer.require(context, access).await?;

        let values = changes?;
        if let Entity::Group(name) = &entity
            && values.values().any(Option::is_some)
        {
            self.all().check_room_for(name)?;
        }
        if validate_only {
            return Ok(());
        }

        let current = self.all();
        let mut audited = Changes::default();
        for (name, value) in &values {
            audited.replace(name, current.get(&entity, name), *value);
        }

        let command =
            Command::ConfigureEntity(EntityChange { entity, number: rand::random(), values, texts: BTreeMap::new() });
        let submit = self.node.catalog.submit(command);
        self.authorizer.audit().record_changes(context, (action, resource.as_str()), audited, submit).await.map(drop)
    }
}

fn shown(name: &str) -> &str {
    if name.is_empty() { "<default>" } else { name }
}
