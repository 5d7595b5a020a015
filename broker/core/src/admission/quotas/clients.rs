//! Kafka's client quotas. Unlike the limit of a policy, a quota holds on each node by itself, and only the most specific
//! one applies to a client.

use busbar_machine::catalog::{Entity, EntityConfigs, EntityValues};

use super::{QuotaKey, Resource};

/// Kafka's names for the quotas on published and on consumed bytes.
pub const CLIENT_QUOTAS: [&str; 2] = ["producer_byte_rate", "consumer_byte_rate"];
/// The longest name in a quota. Longer client ids that begin alike share a default quota.
pub const CLIENT_NAME_BYTES_MAX: usize = 512;

/// Who a Kafka client is.
#[derive(Clone, Copy)]
pub(crate) struct KafkaClient<'a> {
    pub(crate) user: &'a str,
    /// What Kafka would call that principal.
    pub(crate) alias: &'a str,
    pub(crate) client_id: &'a str,
}

impl KafkaClient<'_> {
    /// The quota that applies, and its bytes per second. Each user or client id has a default quota for itself.
    pub(super) fn quota(self, configs: &EntityConfigs, resource: Resource) -> Option<(QuotaKey, u64)> {
        let [published, consumed] = CLIENT_QUOTAS;
        let name = if resource == Resource::PublishBytes { published } else { consumed };

        // From the most specific to the least. An empty name is Kafka's default entity, and `None` leaves that part
        // out.
        for user in [Some(self.user), Some(self.alias), Some(""), None] {
            for client_id in [Some(self.client_id), Some(""), None] {
                let entity = Entity::Clients { user: user.map(str::to_owned), client_id: client_id.map(str::to_owned) };
                let Some(limit) = configs.get(&entity, name) else { continue };

                // A default quota counts for each client separately, so the subject has the client's own names.
                let mut parts = Vec::new();
                if user.is_some() {
                    parts.push(format!("user {}", self.user));
                }
                if client_id.is_some() {
                    let id = &self.client_id[..self.client_id.floor_char_boundary(CLIENT_NAME_BYTES_MAX)];
                    parts.push(format!("client {id}"));
                }
                // A tab is a safe separator, because no principal contains a control character.
                let subject = parts.join("\t");
                return Some((QuotaKey::of_client(resource, subject.into()), limit));
            }
        }
        None
    }
}

pub(super) fn quotas(configs: &EntityConfigs) -> impl Iterator<Item = &(Entity, EntityValues)> {
    configs.iter().filter(|(entity, _)| matches!(entity, Entity::Clients { .. }))
}
