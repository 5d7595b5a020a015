//! The Kafka producers and group members that are connected to this node, so that an operator can be told which of
//! them a policy does not reach. The listener's limit on connections bounds their number.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use busbar_machine::group::kafka::KafkaGroup;
use busbar_proto::{TopicId, ops};
use parking_lot::Mutex;

use crate::{
    cluster::LocalNode,
    service::{RequestContext, groups::kafka::admin::printable},
};

/// The most topics, and the most members, that are kept of one connection.
const USES_MAX: usize = 1024;
const LISTED_BYTES_MAX: usize = 512 << 10;
/// An estimate of what encoding adds to each text.
const TEXT_OVERHEAD_BYTES: usize = 4;

#[derive(Default)]
pub(super) struct KafkaClients(Mutex<BTreeMap<u64, Arc<Mutex<Connection>>>>);

#[derive(Clone, Default)]
struct Connection {
    /// The client's identity. The topics and the group are filled in when the client is listed.
    client: ops::ConnectedKafkaClient,
    topics: BTreeSet<TopicId>,
    /// Hashes of the group and member id, so that the client can't choose how much memory an entry takes.
    members: BTreeSet<u64>,
}

/// A connection's place in the list, until it is dropped.
pub struct KafkaRegistration {
    clients: Arc<KafkaClients>,
    id: u64,
    connection: Arc<Mutex<Connection>>,
}

/// A list of clients that must fit in a response.
struct Listing<'a> {
    clients: &'a mut Vec<ops::ConnectedKafkaClient>,
    bytes: usize,
}

impl Listing<'_> {
    /// Adds a client, or returns false if the list is full.
    fn try_add(&mut self, client: ops::ConnectedKafkaClient) -> bool {
        let texts = [&client.address, &client.principal, &client.client_id, &client.group];
        for text in texts.into_iter().chain(&client.topics) {
            self.bytes += text.len() + TEXT_OVERHEAD_BYTES;
        }
        if self.bytes > LISTED_BYTES_MAX {
            return false;
        }

        self.clients.push(client);
        true
    }
}

impl KafkaClients {
    pub(super) fn register(self: &Arc<Self>, context: &RequestContext, client_id: &str) -> KafkaRegistration {
        let mut client = ops::ConnectedKafkaClient::default();
        client.address = context.remote_address.as_deref().unwrap_or_default().to_owned();
        client.principal = context.caller.principal().to_owned();
        client.client_id = printable(client_id);
        let connection = Arc::new(Mutex::new(Connection { client, ..Connection::default() }));

        let mut all = self.0.lock();
        let id = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(id, connection.clone());
        KafkaRegistration { clients: self.clone(), id, connection }
    }

    /// Adds one entry to `listed` for each producing connection, and then one for each group member with a connection
    /// to this node. Returns whether all entries fit.
    pub(super) fn list(&self, node: &LocalNode, listed: &mut Vec<ops::ConnectedKafkaClient>) -> bool {
        let mut listing = Listing { clients: listed, bytes: 0 };

        // List the producers, and note the connection of each group member.
        let connections: Vec<_> = self.0.lock().values().cloned().collect();
        let mut by_member: BTreeMap<u64, &Arc<Mutex<Connection>>> = BTreeMap::new();
        for connection in &connections {
            let Connection { mut client, topics, members } = connection.lock().clone();
            by_member.extend(members.into_iter().map(|member| (member, connection)));
            client.topics = node.catalog.read(|catalog| {
                topics.iter().filter_map(|id| Some(catalog.topics().by_id(*id)?.name.to_string())).collect()
            });
            if client.topics.is_empty() {
                continue;
            }
            if !listing.try_add(client) {
                return false;
            }
        }

        // A connection has only hashes of its members, so find them in the shards, which store the groups' state.
        for shard in node.replicas.shards() {
            let machine = shard.read();
            for (name, group) in machine.active_groups() {
                let Some(group) = group.kafka() else { continue };
                for member in group.members(machine.topics()) {
                    let key = member_key(name.as_str(), &member.identity.member_id);
                    let Some(connection) = by_member.get(&key) else { continue };

                    let mut client = connection.lock().client.clone();
                    client.group = name.to_string();
                    client.member_id = member.number.get();
                    client.version = member.client.version().to_owned();
                    client.classic = matches!(group, KafkaGroup::Classic(_));
                    client.topics = member.topics.iter().map(ToString::to_string).collect();
                    if !listing.try_add(client) {
                        return false;
                    }
                }
            }
        }
        true
    }
}

impl KafkaRegistration {
    /// Records that the connection writes to a topic.
    pub fn produces(&self, topic: TopicId, is_acknowledged: bool) {
        let mut connection = self.connection.lock();
        connection.client.unacknowledged = !is_acknowledged;
        insert_bounded(&mut connection.topics, topic);
    }

    /// Records that the connection carries a member's requests.
    pub fn serves_member(&self, group: &str, member_id: &str) {
        insert_bounded(&mut self.connection.lock().members, member_key(group, member_id));
    }
}

impl Drop for KafkaRegistration {
    fn drop(&mut self) {
        self.clients.0.lock().remove(&self.id);
    }
}

/// A full set starts again. What is still in use returns with its next request.
fn insert_bounded<T: Ord>(set: &mut BTreeSet<T>, item: T) {
    if set.len() >= USES_MAX && !set.contains(&item) {
        set.clear();
    }
    set.insert(item);
}

fn member_key(group: &str, member_id: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((group, member_id))
}
