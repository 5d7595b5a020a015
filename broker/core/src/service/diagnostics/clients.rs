//! The producers, group members and queue workers that use this node.
//!
//! A stream or request registers once for each of its topics, and holds the [`Registration`] until it ends. Nothing is
//! done for a record. An entry stays for a minute after its last registration, so that short requests show too.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use busbar_machine::catalog::Access;
use busbar_proto::{TopicId, ops};
use parking_lot::Mutex;

use crate::{
    cluster::LocalNode,
    service::{ClientProtocol, RequestContext, authorization::Authorizer},
    telemetry::exposition::Exposition,
};

/// The most pairs of a client and a topic that a node tracks.
const ENTRIES_MAX: usize = 20_000;
const IDLE_SECONDS_MAX: u32 = 60;
/// A text that the client chooses is cut to this length.
const TEXT_BYTES_MAX: usize = 128;
/// The most topics for which one stream of publishes holds registrations.
const PRODUCER_TOPICS_MAX: usize = 1_024;

/// How a client uses a topic.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub enum Role {
    /// The client publishes.
    #[default]
    Producer,
    /// The client reads as a member of a consumer group.
    Member,
    /// The client leases records from a queue.
    Worker,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Producer => "producer",
            Self::Member => "member",
            Self::Worker => "worker",
        }
    }
}

/// What a client does with one topic. A text that does not apply is empty.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Activity<'a> {
    pub role: Role,
    pub topic: &'a str,
    pub group: &'a str,
    /// The id of the member or worker.
    pub member: &'a str,
    /// The application's version, as the client names it for canaries.
    pub version: &'a str,
}

/// Keeps a client in the directory. The directory learns of the drop from the reference count.
#[derive(Debug, Default)]
pub struct Registration {
    _holder: Option<Arc<ops::ClientActivity>>,
}

#[derive(Default)]
struct Entry {
    /// Shared with each [`Registration`] of the entry.
    client: Arc<ops::ClientActivity>,
    idle_seconds: u32,
}

impl Entry {
    fn hold(&mut self) -> Registration {
        self.idle_seconds = 0;
        Registration { _holder: Some(self.client.clone()) }
    }

    /// Counts one second. Returns whether the entry stays.
    fn tick(&mut self) -> bool {
        let is_held = Arc::strong_count(&self.client) > 1;
        self.idle_seconds = if is_held { 0 } else { self.idle_seconds + 1 };
        self.idle_seconds <= IDLE_SECONDS_MAX
    }
}

#[derive(Default)]
struct Table {
    /// The key is a hash of the client and its activity, so that finding a known client allocates nothing.
    entries: BTreeMap<u64, Entry>,
    /// Stands for all clients that found `entries` full.
    overflow: Option<Entry>,
}

/// The clients of one node. Callers register only what they have authorized, so a denied client takes no room.
#[derive(Default)]
pub struct ClientDirectory(Mutex<Table>);

impl ClientDirectory {
    /// Lists a gRPC or Kafka client while the result is held.
    pub fn register(&self, context: &RequestContext, activity: Activity<'_>) -> Registration {
        // Several HTTP callers share one client of the gateway, so the gateway reports each caller itself.
        if context.protocol == ClientProtocol::Http { Registration::default() } else { self.hold(context, activity) }
    }

    /// Lists the sender of an HTTP request for the next minute.
    pub fn note_http_request(&self, context: &RequestContext, activity: Activity<'_>) {
        self.hold(context, activity);
    }

    fn hold(&self, context: &RequestContext, activity: Activity<'_>) -> Registration {
        let protocol = context.protocol.name();
        let host = host_of(context.remote_address.as_deref().unwrap_or_default());
        let name = context.client_id.as_deref().or(context.client_name.as_deref()).unwrap_or_default();
        let principal = context.caller.principal();
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((protocol, host, name, principal, activity));

        let mut table = self.0.lock();
        if let Some(known) = table.entries.get_mut(&key) {
            return known.hold();
        }
        if table.entries.len() >= ENTRIES_MAX {
            if table.overflow.is_none() {
                tracing::warn!(
                    limit = ENTRIES_MAX,
                    "the list of clients is full: further ones are served but not listed"
                );
            }
            return table.overflow.get_or_insert_default().hold();
        }

        let mut client = describe(context.protocol, host, name, principal, activity);
        let is_grpc_member = context.protocol == ClientProtocol::Grpc && matches!(activity.role, Role::Member);
        client.reads_without_group = is_grpc_member && context.group.is_none();
        table.entries.entry(key).or_insert(Entry { client: Arc::new(client), idle_seconds: 0 }).hold()
    }

    /// Ages the entries, and removes the expired ones. Called once a second.
    pub(crate) fn tick(&self) {
        let mut table = self.0.lock();
        table.entries.retain(|_, entry| entry.tick());

        let has_overflow = table.overflow.as_mut().is_some_and(Entry::tick);
        if !has_overflow {
            table.overflow = None;
        }
    }

    pub(super) fn list(&self) -> Vec<ops::ClientActivity> {
        let with_idle_time = |entry: &Entry| {
            let mut client = ops::ClientActivity::clone(&entry.client);
            client.idle_seconds = entry.idle_seconds;
            client
        };
        self.0.lock().entries.values().map(with_idle_time).collect()
    }

    /// The connected gRPC members that a group's rate limit does not reach, as many as fit into a response.
    pub fn members_without_group(&self) -> Vec<ops::ClientActivity> {
        const LISTED_MAX: usize = 500;
        let table = self.0.lock();
        let connected =
            table.entries.values().map(|entry| &entry.client).filter(|client| Arc::strong_count(client) > 1);
        let unreached = connected.filter(|client| client.reads_without_group);
        unreached.take(LISTED_MAX).map(|client| ops::ClientActivity::clone(client)).collect()
    }

    /// Whether [`Self::list`] lacks a client that found the directory full.
    pub(super) fn is_incomplete(&self) -> bool {
        self.0.lock().overflow.is_some()
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        let help = "1 while `busbar clients` omits a client, because this node's list was full.";
        out.gauge("busbar_client_list_incomplete", help, self.is_incomplete());
    }
}

/// The registrations of one stream or connection of publishes.
pub(crate) struct ProducerRegistrations {
    directory: Arc<ClientDirectory>,
    authorizer: Arc<Authorizer>,
    context: RequestContext,
    by_topic: BTreeMap<TopicId, Registration>,
}

impl ProducerRegistrations {
    pub(crate) fn new(directory: Arc<ClientDirectory>, authorizer: Arc<Authorizer>, context: RequestContext) -> Self {
        Self { directory, authorizer, context, by_topic: BTreeMap::new() }
    }

    /// Registers the producer at its first permitted batch for `topic`. Later batches take no lock.
    pub(crate) fn note_batch(&mut self, node: &LocalNode, topic: TopicId) {
        if self.by_topic.contains_key(&topic) {
            return;
        }

        let Some(name) = node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.name.clone())) else { return };
        if !self.authorizer.allows(&self.context, Access::Publish(name.as_str())) {
            return;
        }

        if self.by_topic.len() >= PRODUCER_TOPICS_MAX {
            // The topics that are still in use return with their next batch.
            self.by_topic.clear();
        }
        let activity = Activity { role: Role::Producer, topic: name.as_str(), ..Activity::default() };
        let registration = self.directory.register(&self.context, activity);
        self.by_topic.insert(topic, registration);
    }
}

/// An entry for each topic of a Kafka group's member, or one without a topic if the member subscribes to none.
pub(super) fn of_kafka_member(member: &ops::ConnectedKafkaClient) -> Vec<ops::ClientActivity> {
    let member_id = member.member_id.to_string();
    let in_topic = |topic: &str| {
        let activity =
            Activity { role: Role::Member, topic, group: &member.group, member: &member_id, version: &member.version };
        describe(ClientProtocol::Kafka, host_of(&member.address), &member.client_id, &member.principal, activity)
    };

    if member.topics.is_empty() {
        return vec![in_topic("")];
    }
    member.topics.iter().map(String::as_str).map(in_topic).collect()
}

fn describe(
    protocol: ClientProtocol,
    host: &str,
    name: &str,
    principal: &str,
    activity: Activity<'_>,
) -> ops::ClientActivity {
    let mut client = ops::ClientActivity::default();
    client.role = activity.role.name().to_owned();
    client.protocol = protocol.name().to_owned();
    client.host = host.to_owned();
    client.client = listed_text(name);
    client.principal = principal.to_owned();
    client.group = activity.group.to_owned();
    client.member = listed_text(activity.member);
    client.version = listed_text(activity.version);
    client.topic = activity.topic.to_owned();
    client
}

/// A text that a client has chosen, as lists show it.
pub(crate) fn listed_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, "_")
}

/// An address without its port, so that all connections of a client share an entry.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _port)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(directory: &ClientDirectory, address: &str) -> Registration {
        let mut context = RequestContext::anonymous(ClientProtocol::Grpc);
        context.remote_address = Some(address.into());
        directory.register(&context, Activity::default())
    }

    fn let_idle_entries_expire(directory: &ClientDirectory) {
        for _ in 0..=IDLE_SECONDS_MAX {
            directory.tick();
        }
    }

    #[test]
    fn a_client_is_listed_until_a_minute_after_its_last_connection() {
        let directory = ClientDirectory::default();
        let open = register(&directory, "[::1]:1");
        register(&directory, "[::1]:2");
        assert_eq!(directory.list().len(), 1);

        let_idle_entries_expire(&directory);
        assert_eq!(directory.list()[0].host, "::1");

        drop(open);
        directory.tick();
        assert_eq!(directory.list()[0].idle_seconds, 1);

        let_idle_entries_expire(&directory);
        assert!(directory.list().is_empty());
    }

    #[test]
    fn the_list_is_incomplete_while_a_client_beyond_the_limit_is_connected() {
        let directory = ClientDirectory::default();
        for host in 0..ENTRIES_MAX {
            register(&directory, &format!("{host}:1"));
        }
        register(&directory, "0:1");
        assert!(!directory.is_incomplete());

        let unlisted = register(&directory, "late:1");
        let_idle_entries_expire(&directory);
        assert!(directory.is_incomplete());

        let mut metrics = Exposition::default();
        directory.export(&mut metrics);
        assert!(metrics.into_text().unwrap().contains("\nbusbar_client_list_incomplete 1"));

        drop(unlisted);
        let_idle_entries_expire(&directory);
        assert!(!directory.is_incomplete());
    }
}
