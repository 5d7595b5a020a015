//! The rates behind the console and `busbar top`. Requests add to counters, and a task samples them each second. A
//! response has only what this node knows; the client adds up the nodes.
//!
//! | file | contents |
//! |---|---|
//! | `window` | rates over the last few samples |
//! | `producers` | the counters of each producer and topic, and the handle through which listeners add to them |
//! | `principals` | the metrics and the rates of each principal in each topic |
//! | `throughput` | the rates of topics and of the node, and the node's history |
//! | `groups` | the rates and the history of the groups that this node coordinates |
//! | `queues` | the leases and the failures in the partitions of queues that this node leads |
//! | `push` | the state of a group's `busbar push` members |
//! | `unavailable` | the records that wait for a dependency of their handlers |
//! | `waiting_letters` | the groups that can't store their dead letters |
//! | `policies` | the policies that act on a producer or a group |
//! | `stored` | the sizes of topics, and their open transactions |
//! | `status` | the summary of the cluster and of this node |

mod groups;
mod policies;
mod principals;
mod producers;
mod push;
mod queues;
mod status;
pub(super) mod stored;
mod throughput;
mod unavailable;
mod waiting_letters;
mod window;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use busbar_machine::catalog::{Access, TopicKind};
use busbar_proto::{GroupId, GroupName, MemberId, Reason, Refusal, TopicId, headers, ops};
use parking_lot::Mutex;

pub use self::producers::{BatchCount, PublishMeter};
use self::{
    groups::GroupRates, policies::Policies, principals::PrincipalRates, producers::Producers, queues::QueueRates,
    throughput::Throughput, unavailable::UnavailableReports, waiting_letters::WaitingLetters,
};
use super::{Readiness, group_metrics::GroupMetrics};
use crate::{
    cluster::LocalNode,
    service::{
        ClientProtocol, RequestContext,
        authorization::Authorizer,
        diagnostics::{ClientDirectory, ProducerRegistrations},
        groups::router::ShardRouter,
    },
    telemetry::exposition::Exposition,
};

const HISTORY_SECONDS: u32 = 300;
const HOUR_MS: i64 = 3_600_000;
/// The most entries in each list of a response.
const LISTED_MAX: usize = 2_000;

/// Counts and reports the traffic of one node.
pub struct TrafficHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    producers: Arc<Producers>,
    /// The node's clients. The sampling task ages their entries.
    pub(crate) clients: Arc<ClientDirectory>,
    throughput: Mutex<Throughput>,
    groups: Mutex<GroupRates>,
    queues: Mutex<QueueRates>,
    principals: Mutex<PrincipalRates>,
    unavailable: UnavailableReports,
    waiting_letters: WaitingLetters,
    http_address: OnceLock<String>,
    started: std::time::Instant,
}

/// What a response needs of a topic, copied out of the catalog.
struct ListedTopic {
    name: String,
    /// The Raft group of each partition.
    partitions: Vec<GroupId>,
}

/// What a request may see, and asks for.
struct Selection<'a> {
    /// The topics, with their names.
    topics: BTreeMap<TopicId, String>,
    /// The only principal whose producers and policies the caller may see; `None` = all.
    principal: Option<&'a str>,
    policies: Policies<'a>,
    /// The group that the request names. Such a request gets the figures of single partitions.
    only_group: Option<&'a str>,
    history_from_ms: i64,
}

impl TrafficHandler {
    /// Starts the task that samples.
    pub(super) fn start(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, lags: GroupMetrics) -> Arc<Self> {
        let (producers, throughput, unavailable, http_address) = Default::default();
        let groups = Mutex::new(GroupRates::new(lags));
        let handler = Arc::new(Self {
            started: node.clock.now(),
            node,
            authorizer,
            producers,
            clients: Arc::default(),
            throughput,
            groups,
            queues: Mutex::default(),
            principals: Mutex::default(),
            unavailable,
            waiting_letters: WaitingLetters::default(),
            http_address,
        });
        handler.node.tasks.spawn("sample traffic", handler.clone().sample());
        handler
    }

    /// The meter for a stream or connection of publishes, whose client calls itself `client`.
    pub fn meter(&self, context: &RequestContext, protocol: ClientProtocol, client: &str) -> PublishMeter {
        let registrations = ProducerRegistrations::new(self.clients.clone(), self.authorizer.clone(), context.clone());
        PublishMeter::new(
            self.node.clone(),
            self.producers.clone(),
            registrations,
            context.caller.principal(),
            protocol,
            client,
        )
    }

    /// The meter for publishes that arrive in the native protocol, also from the HTTP gateway.
    pub fn native_meter(&self, context: &RequestContext) -> PublishMeter {
        let name = context.client_name.as_deref().unwrap_or_default();
        match name.strip_prefix(headers::HTTP_CLIENT_PREFIX) {
            Some(name) => self.meter(context, ClientProtocol::Http, name),
            None => self.meter(context, ClientProtocol::Grpc, name),
        }
    }

    /// Sets the address that the HTTP port is bound to. Only the first is kept.
    pub fn set_http_address(&self, bound: &str) {
        drop(self.http_address.set(status::reachable_address(bound, &self.node.advertised.client)));
    }

    /// The time since the node recovered its log.
    pub(super) fn uptime(&self) -> Duration {
        self.node.clock.now().saturating_duration_since(self.started)
    }

    /// Samples at whole seconds, so that the samples of all nodes line up.
    async fn sample(self: Arc<Self>) {
        let mut last = self.node.clock.now();
        loop {
            // Sleep until one second after the nearest whole second, so that an early wake-up never samples twice.
            let wait_ms = 1_500 - (self.node.clock.unix_ms() + 500).rem_euclid(1_000);
            tokio::time::sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;

            let now = self.node.clock.now();
            let time_ms = (self.node.clock.unix_ms() + 500) / 1_000 * 1_000;
            let seconds = now.saturating_duration_since(last).as_secs_f64();
            last = now;

            self.clients.tick();
            let published = self.producers.sample(seconds);
            self.throughput.lock().sample(&self.node.metrics, &published, time_ms, seconds);
            self.groups.lock().sample(&self.node, time_ms, seconds);
            self.queues.lock().sample(&self.node, seconds);
            self.principals.lock().sample(&self.node.metrics, seconds);
            if time_ms % HOUR_MS == 0 {
                stored::forget_deleted_topics(&self.node);
            }
            self.unavailable.remove_old(now);
            self.waiting_letters.remove_old(now);
        }
    }

    pub(super) fn export(&self, out: &mut Exposition) {
        principals::export(&self.node, out);
        self.unavailable.export(&self.node, out);
        self.waiting_letters.export(out);
    }

    /// This node's part of the traffic. Takes time in proportion to the number of partitions.
    pub(super) async fn get(
        &self,
        context: &RequestContext,
        request: &ops::GetTrafficRequest,
        readiness: impl FnOnce() -> Readiness,
    ) -> Result<ops::GetTrafficResponse, Refusal> {
        if request.status {
            self.authorizer.require(context, Access::Monitor).await?;
        } else {
            self.authorizer.admit(context).await?;
        }

        let mut response = ops::GetTrafficResponse::default();
        response.node = self.node.id().get();
        response.time_ms = self.node.clock.unix_ms();
        response.peers = status::peers(&self.node, context.listener.as_deref());
        let history_from_ms = match request.history_seconds {
            0 => i64::MAX,
            seconds => response.time_ms - i64::from(seconds) * 1_000,
        };

        if request.status {
            let mut status = status::of_node(&self.node, &readiness());
            (status.rates, status.history) = self.throughput.lock().of_node(history_from_ms);
            status.uptime_seconds = Some(self.uptime().as_secs());
            // A named listener has no HTTP port.
            status.http_address =
                self.http_address.get().filter(|_| context.listener.is_none()).cloned().unwrap_or_default();
            response.cluster = Some(status::of_cluster(&self.node));
            response.status = Some(status);
        }
        if request.stored {
            let is_asked = |name: &str| request.topic.is_empty() || request.topic == name;
            let is_wanted = |name: &str| is_asked(name) && self.authorizer.allows(context, Access::DescribeTopic(name));
            let mut listed = stored::list(&self.node, is_wanted);
            if !request.topic.is_empty()
                && let Some(topic) = listed.topics.first_mut()
            {
                stored::add_partitions(&self.node, topic).await;
            }
            response.stored = Some(listed);
        }
        if request.flow {
            self.add_flow(context, request, history_from_ms, &mut response);
        }
        Ok(response)
    }

    /// Adds the rates of the topics, producers and groups that the request asks for and the caller may see.
    fn add_flow(
        &self,
        context: &RequestContext,
        request: &ops::GetTrafficRequest,
        history_from_ms: i64,
        response: &mut ops::GetTrafficResponse,
    ) {
        let may_see_topic = |name: &str| self.authorizer.allows(context, Access::DescribeTopic(name));
        let is_asked = |asked: &str, name: &str| asked.is_empty() || asked == name;
        let mut topics = BTreeMap::new();
        let policies = self.node.catalog.read(|catalog| {
            for topic in catalog.topics().iter() {
                if is_asked(&request.topic, topic.name.as_str()) && topic.kind == TopicKind::Records {
                    let listed = ListedTopic { name: topic.name.to_string(), partitions: topic.partitions.clone() };
                    topics.insert(topic.id, listed);
                }
            }
            catalog.policies().active().clone()
        });
        topics.retain(|_, topic| may_see_topic(&topic.name));

        // Without the right to monitor, the caller sees only its own producers and policies.
        let principal = (!self.authorizer.allows(context, Access::Monitor)).then(|| context.caller.principal());
        let selection = Selection {
            topics: topics.iter().map(|(id, topic)| (*id, topic.name.clone())).collect(),
            principal,
            policies: Policies { set: &policies, now_ms: response.time_ms, may_see_topic: &may_see_topic },
            only_group: (!request.group.is_empty()).then_some(request.group.as_str()),
            history_from_ms,
        };

        self.add_topics(topics, response);
        let full_quotas = self.node.catalog.storage_quotas.full();
        if !full_quotas.is_empty() {
            for topic in &mut response.topics {
                let policy = policies.storage_quota_of(&topic.name).map(|(_, active)| active.policy.name.clone());
                topic.full_quota = policy.filter(|policy| full_quotas.contains(policy));
            }
        }

        response.producers = self.producers.list(&selection);
        response.principals = self.principals.lock().list(&selection, request.topic.is_empty());
        let may_see_group =
            |name: &str| is_asked(&request.group, name) && self.authorizer.allows(context, Access::DescribeGroup(name));
        let (groups, omitted_groups) = self.groups.lock().list(&self.node, &selection, may_see_group);
        response.groups = groups;
        let queues = self.queues.lock().list(&selection.topics);
        response.queues = queues.into_iter().filter(|it| may_see_group(&it.group)).take(LISTED_MAX).collect();

        let is_selected = |it: &ops::UnavailableRecords| {
            may_see_group(&it.group) && is_asked(&request.topic, &it.topic) && may_see_topic(&it.topic)
        };
        for mut waiting in self.unavailable.list(&self.node).into_iter().filter(is_selected).take(LISTED_MAX) {
            // A reason often quotes the record.
            if !self.authorizer.allows(context, Access::Subscribe(&waiting.topic)) {
                waiting.reason.clear();
            }
            response.unavailable.push(waiting);
        }

        let omitted_topics =
            keep_busiest(&mut response.topics, |topic| topic.records_per_second + topic.read_records_per_second);
        let omitted_producers =
            keep_busiest(&mut response.producers, |edge| edge.records_per_second + edge.failures_per_second);
        let omitted_principals =
            keep_busiest(&mut response.principals, |used| used.bytes_per_second + used.read_bytes_per_second);
        response.omitted = omitted_groups + omitted_topics + omitted_producers + omitted_principals;
    }

    /// Adds each topic with its rates, its size and the number of its partitions without a leader.
    fn add_topics(&self, topics: BTreeMap<TopicId, ListedTopic>, response: &mut ops::GetTrafficResponse) {
        let mut usage = stored::by_topic(&self.node, |id| topics.contains_key(&id));
        let published = self.producers.by_topic();
        let throughput = self.throughput.lock();
        for (id, ListedTopic { name, partitions }) in topics {
            let mut topic = throughput.of_topic(id, published.get(&id));
            let leaderless = partitions.iter().filter(|group| self.node.leaders.leader(**group).is_none()).count();
            topic.name = name;
            topic.partitions = count(partitions.len());
            topic.leaderless = count(leaderless);
            topic.usage = usage.remove(&id);
            response.topics.push(topic);
        }
    }

    /// Counts the failed deliveries and the dead letters of a member, in the topics that it reads.
    pub async fn report_failures(
        &self,
        context: &RequestContext,
        group: &GroupName,
        member: MemberId,
        topics: &[ops::TopicFailures],
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let shard = ShardRouter::new(self.node.clone()).led_shard_of_existing(group)?;
        let subscribed = shard.read().group(group).and_then(|found| Some(found.members().get(&member)?.topics.clone()));
        let unknown = || Refusal::new(Reason::UnknownMember, format!("group {group} has no member {member}"));
        let subscribed = subscribed.ok_or_else(unknown)?;

        for failures in topics.iter().filter(|it| subscribed.iter().any(|name| name.as_str() == it.topic)) {
            if let Some(topic) = self.node.catalog.read(|catalog| Some(catalog.topics().by_name(&failures.topic)?.id)) {
                self.groups.lock().add_failures(group, member, topic, failures);
                self.unavailable.insert((group.clone(), topic, member), failures, self.node.clock.now());
            }
            if !failures.dead_letter_error.is_empty() {
                self.waiting_letters.insert(group, &failures.topic, &failures.dead_letter_error, self.node.clock.now());
            }
        }
        Ok(())
    }
}

/// Shortens a list to [`LISTED_MAX`], and returns how many entries that removed.
fn keep_busiest<T>(entries: &mut Vec<T>, load: impl Fn(&T) -> f64) -> u32 {
    let omitted = entries.len().saturating_sub(LISTED_MAX);
    if omitted > 0 {
        entries.sort_by(|a, b| load(b).total_cmp(&load(a)));
        entries.truncate(LISTED_MAX);
    }
    count(omitted)
}

fn count(items: usize) -> u32 {
    items.try_into().unwrap_or(u32::MAX)
}
