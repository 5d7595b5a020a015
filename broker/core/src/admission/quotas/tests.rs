//! Several nodes' quotas under simulated time, with clients that send the next request as soon as one is paid.

use busbar_machine::catalog::{Catalog, Command, Entity, EntityChange, Outcome};
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::env::SystemClock;

const STEP_MS: u64 = 10;

struct ManualClock(Mutex<Instant>);

impl Clock for ManualClock {
    fn now(&self) -> Instant {
        *self.0.lock()
    }

    fn unix_ms(&self) -> i64 {
        0
    }
}

fn policies(rate_limit: &str, version: u64) -> PolicySet {
    let policy = serde_json::from_str(&format!(r#"{{"name": "p", "rate_limit": {rate_limit}}}"#)).unwrap();
    PolicySet::new(version, vec![Arc::new(ActivePolicy::new(policy, version, 0))])
}

struct Client {
    node: usize,
    meter: Meter,
    cost: Cost,
    /// The time between two requests; 0 = none.
    pause_ms: u64,
    next_ms: u64,
    payment: Option<Payment>,
    sent: u64,
}

struct Cluster {
    clock: Arc<ManualClock>,
    nodes: Vec<Arc<Quotas>>,
    dead: Option<usize>,
    clients: Vec<Client>,
    wake: Arc<Notify>,
    now_ms: u64,
}

impl Cluster {
    fn new(count: u64, rate_limit: &str) -> Self {
        let clock = Arc::new(ManualClock(Mutex::new(SystemClock.now())));
        let node = |id| {
            let quotas = Quotas::new(clock.clone());
            quotas.set_nodes((0..count).map(NodeId::new).collect(), NodeId::new(id));
            quotas.set_policies(&policies(rate_limit, 1));
            quotas
        };
        let nodes = (0..count).map(node).collect();
        Self { clock, nodes, dead: None, clients: Vec::new(), wake: Arc::default(), now_ms: 0 }
    }

    fn limited_to_1000(count: u64) -> Self {
        Self::new(count, r#"{"publish_records_per_second": 1000}"#)
    }

    fn meter(&self, node: usize, principal: &str, address: &str) -> Result<Meter, Refusal> {
        self.nodes[node].meter(Scope::new("t", principal, None), Resource::PUBLISH, Some(&address.into()))
    }

    fn add(&mut self, node: usize, principal: &str, records: u64, pause_ms: u64) {
        let meter = self.meter(node, principal, "a").unwrap();
        let cost = Cost { records, bytes: records * 100 };
        self.clients.push(Client { node, meter, cost, pause_ms, next_ms: 0, payment: None, sent: 0 });
    }

    /// Returns the records that each client has sent in that time.
    fn run(&mut self, ms: u64) -> Vec<u64> {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            *self.clock.0.lock() += Duration::from_millis(STEP_MS);
            for (at, node) in self.nodes.iter().enumerate().filter(|(at, _)| self.dead != Some(*at)) {
                if (self.now_ms / STEP_MS + at as u64 * 3).is_multiple_of(10) {
                    let report = node.update_shares();
                    let others = self.nodes.iter().filter(|other| !Arc::ptr_eq(other, node));
                    others.for_each(|other| other.record_report(NodeId::new(at as u64), report.clone()));
                }
                node.distribute();
            }
            for (source, client) in self.clients.iter_mut().enumerate() {
                while self.dead != Some(client.node) && client.next_ms <= self.now_ms {
                    let pay = || client.meter.pay(&self.nodes[client.node], source as u64, client.cost, &self.wake);
                    client.payment.get_or_insert_with(pay);
                    let Some(payment) = client.payment.take_if(Payment::is_complete) else { break };
                    payment.spend();
                    client.sent += client.cost.records;
                    client.next_ms = self.now_ms + client.pause_ms;
                }
            }
        }
        self.clients.iter_mut().map(|client| std::mem::take(&mut client.sent)).collect()
    }

    fn total_in_10_s(&mut self) -> u64 {
        self.run(10_000).iter().sum()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn any_spread_of_clients_gets_the_limit(
        nodes in 1..6_usize,
        busy in vec((0..5_usize, 1..30_u64), 1..50),
        light in vec((0..5_usize, 1..10_u64, 20..500_u64), 0..8),
    ) {
        let mut cluster = Cluster::limited_to_1000(nodes as u64);
        busy.iter().for_each(|&(node, records)| cluster.add(node % nodes, "a", records, 0));
        light.iter().for_each(|&(node, records, pause_ms)| cluster.add(node % nodes, "b", records, pause_ms));
        for window in 0..2 {
            let total = cluster.total_in_10_s();
            prop_assert!((9_600..=10_400).contains(&total), "{} in window {}", total, window);
        }
    }
}

#[test]
fn the_others_take_the_share_of_a_dead_node() {
    let mut cluster = Cluster::limited_to_1000(3);
    (0..3).for_each(|node| cluster.add(node, "a", 5, 0));
    assert!(cluster.run(6_000).iter().all(|sent| (1_600..2_400).contains(sent)));
    cluster.dead = Some(0);
    assert!((9_700..=10_300).contains(&cluster.total_in_10_s()));
}

#[test]
fn idle_time_gives_only_a_small_burst() {
    let mut cluster = Cluster::limited_to_1000(3);
    cluster.add(0, "a", 1, 60_000);
    cluster.run(10_000);
    cluster.add(0, "a", 1, 0);
    assert!((9_700..=10_300).contains(&cluster.total_in_10_s()));
}

#[test]
fn a_limit_per_hour_holds_for_busy_and_for_pausing_clients() {
    for (nodes, pause_ms) in [(1, 0), (3, 0), (1, 4_000)] {
        let mut cluster = Cluster::new(nodes, r#"{"publish_records_per_hour": 720}"#);
        (0..nodes).for_each(|node| cluster.add(node as usize, "a", 1, pause_ms));

        let sent: u64 = cluster.run(152_000).iter().sum();
        assert_eq!(sent, 30 + nodes, "each node starts with one token; pauses of {pause_ms} ms");
    }
}

#[test]
fn a_low_limit_outlasts_its_clients() {
    let mut cluster = Cluster::new(1, r#"{"publish_records_per_hour": 60}"#);
    for (idle_ms, expected) in [(0, 1), (30_000, 0), (31_000, 1)] {
        cluster.clients.clear();
        cluster.run(idle_ms);

        cluster.add(0, "a", 1, 0);
        assert_eq!(cluster.run(100), [expected], "after {idle_ms} ms");
    }

    let client = &cluster.clients[0];
    let refusal = client.meter.refusal(client.cost, "late");
    assert!(refusal.message.contains("to 60 publish_records_per_hour"), "{refusal}");
}

#[test]
fn requests_that_give_up_do_not_use_up_a_low_limit() {
    let mut cluster = Cluster::new(1, r#"{"publish_records_per_hour": 60}"#);

    let mut sent = Vec::new();
    for _ in 0..4 {
        cluster.add(0, "a", 1, 0);
        sent.extend(cluster.run(2_000));

        cluster.clients.clear();
        cluster.run(20_000);
    }

    assert_eq!(sent, [1, 0, 0, 1]);
}

#[test]
fn a_client_within_a_low_limit_does_not_wait_for_the_shares_of_idle_nodes() {
    let mut cluster = Cluster::new(3, r#"{"publish_records_per_hour": 60}"#);
    cluster.add(0, "a", 1, 65_000);

    assert_eq!(cluster.run(131_000), [3]);
}

#[test]
fn the_tighter_of_two_limits_decides() {
    let mut cluster = Cluster::new(1, r#"{"publish_records_per_second": 1000, "publish_bytes_per_second": "80kB"}"#);
    cluster.add(0, "a", 200, 0);
    assert!((7_800..=8_200).contains(&cluster.total_in_10_s()));
}

#[test]
fn a_huge_batch_gains_nothing_and_blocks_nobody() {
    let mut cluster = Cluster::limited_to_1000(1);
    cluster.add(0, "a", 5_000, 0);
    cluster.add(0, "a", 2, 20);
    let sent = cluster.run(5_000);
    // Each small request has waited for one step at most.
    assert!(sent[0] == 0, "{sent:?}");
    assert!(sent[1] >= 2 * 5_000 / (20 + STEP_MS), "{sent:?}");
    assert_eq!(cluster.run(1_000)[0], 5_000);
}

#[test]
fn large_batches_on_several_nodes_complete_one_after_another() {
    let mut cluster = Cluster::limited_to_1000(3);
    (0..3).for_each(|node| cluster.add(node, "a", 10_000, 0));

    // With equal shares, all three would complete together, every 30 s.
    let mut batches = [0; 3];
    for window in 0..6 {
        let sent = cluster.run(18_000);
        assert!(sent.iter().any(|records| *records > 0), "nothing was sent in window {window}");
        batches.iter_mut().zip(sent).for_each(|(count, records)| *count += records / 10_000);
    }
    assert!((9..=10).contains(&batches.iter().sum::<u64>()), "{batches:?}");
    assert!(batches.iter().all(|count| *count >= 2), "{batches:?}");
}

#[test]
fn large_batches_take_nothing_from_a_node_with_small_ones() {
    let mut cluster = Cluster::limited_to_1000(3);
    for (node, records) in [(0, 10_000), (1, 10_000), (2, 5)] {
        cluster.add(node, "a", records, 0);
    }
    assert!((9_000..=11_000).contains(&cluster.run(30_000)[2]));
}

#[test]
fn many_flows_do_not_starve_another_principal() {
    let mut cluster = Cluster::limited_to_1000(1);
    (0..50).for_each(|_| cluster.add(0, "many", 1, 0));
    cluster.add(0, "one", 100, 0);
    assert!(cluster.run(10_000)[50] >= 2_000);
}

#[test]
fn a_retry_continues_the_payment_of_the_abandoned_attempt() {
    let mut cluster = Cluster::limited_to_1000(1);
    cluster.add(0, "a", 3_000, 0);
    for _ in 0..2 {
        assert_eq!(cluster.run(1_200), [0]);
        cluster.clients[0].payment = None;
    }
    assert_eq!(cluster.run(800), [3_000]);
}

#[test]
fn a_change_of_the_policies_wakes_waiting_requests() {
    use futures::FutureExt as _;

    for changed in [policies(r#"{"publish_records_per_second": 9000}"#, 2), PolicySet::default()] {
        let mut cluster = Cluster::limited_to_1000(1);
        cluster.add(0, "a", 3_000, 0);
        cluster.run(100);
        assert!(cluster.wake.notified().now_or_never().is_none());
        cluster.nodes[0].set_policies(&changed);
        assert!(cluster.wake.notified().now_or_never().is_some());
        assert!(!cluster.clients[0].meter.is_current(&cluster.nodes[0]));
    }
}

#[test]
fn connections_count_across_nodes_and_an_excess_is_revoked() {
    let mut cluster = Cluster::new(2, r#"{"connections": 3}"#);
    // Neither node has heard of the other's connections yet.
    let mut open: Vec<_> = [(0, "a"), (0, "b"), (1, "c"), (1, "d")]
        .map(|(node, address)| (node, address, cluster.meter(node, "p", address).unwrap()))
        .into();
    cluster.run(300);
    open.retain(|(node, _, meter)| meter.is_current(&cluster.nodes[*node]));
    assert_eq!(open.iter().map(|(_, address, _)| *address).collect::<Vec<_>>(), ["a", "c", "d"]);
    assert!(cluster.meter(0, "p", "a").is_ok(), "another stream on a counted connection");
    let refusal = cluster.meter(0, "p", "e").err().unwrap();
    assert!(refusal.message.starts_with(r#"THROTTLED: policy p version 1 limits "t" to 3 connections"#), "{refusal}");
    open.pop();
    cluster.run(300);
    assert!(cluster.meter(0, "p", "e").is_ok());
}

#[test]
fn shadow_copies_take_nothing_from_the_limits_of_the_real_records() {
    let limits = r#"{"per": "principal", "publish_records_per_second": 1000, "connections": 1}"#;
    let mut cluster = Cluster::new(1, limits);
    let shadow = r#"{"name": "s", "topics": ["t"], "principals": ["shop"], "shadow": {"topic": "copies"}}"#;
    let mut both = policies(limits, 1).policies().to_vec();
    both.push(Arc::new(ActivePolicy::new(serde_json::from_str(shadow).unwrap(), 1, 0)));
    let node = cluster.nodes[0].clone();
    node.set_policies(&PolicySet::new(2, both));
    let meter = |topic, principal, address: &str| {
        node.meter(Scope::new(topic, principal, None), Resource::PUBLISH, Some(&address.into()))
    };
    for (topic, principal, address) in
        [("copies", "shop", "a"), ("t", "shop", "b"), ("copies", "other", "c"), ("t", "other", "c")]
    {
        let meter = meter(topic, principal, address).unwrap();
        let cost = Cost { records: 10, bytes: 0 };
        cluster.clients.push(Client { node: 0, meter, cost, pause_ms: 0, next_ms: 0, payment: None, sent: 0 });
    }
    assert!(meter("t", "shop", "d").is_err());
    assert!(meter("copies", "shop", "d").is_err());
    cluster.run(2_000);
    let sent = cluster.run(10_000);
    // The shadow does not apply to the other principal, whose topics share one limit.
    for records in [sent[0], sent[1], sent[2] + sent[3]] {
        assert!((9_500..=10_500).contains(&records), "{sent:?}");
    }
}

/// Sets a quota of publishing for a user and a client id, where an empty name is the default and `None` is any.
fn set_client_quota(catalog: &mut Catalog, user: Option<&str>, client_id: Option<&str>, bytes_per_second: u64) {
    let entity = Entity::Clients { user: user.map(str::to_owned), client_id: client_id.map(str::to_owned) };
    let values = [(CLIENT_QUOTAS[0].to_owned(), Some(bytes_per_second))].into();
    let change = EntityChange { entity, number: catalog.version(), values, texts: [].into() };
    assert_eq!(catalog.apply(Command::ConfigureEntity(change)), Outcome::EntityConfigured);
}

/// One of three nodes, with a quota of 1,000 bytes a second.
fn node_with_client_quota(user: Option<&str>, client_id: Option<&str>) -> Arc<Quotas> {
    let node = Cluster::limited_to_1000(3).nodes.remove(0);
    let mut catalog = Catalog::new();
    set_client_quota(&mut catalog, user, client_id, 1_000);
    node.set_client_quotas(catalog.entity_configs());
    node
}

fn client_meter(node: &Quotas, user: &str, client_id: &str, resource: Resource) -> Meter {
    let mut meter = Meter::default();
    node.add_client_quota(&mut meter, Some(KafkaClient { user, alias: user, client_id }), resource);
    meter
}

/// The users and client ids whose quota applies to the client `app` of `shop`, from the least specific to the most.
fn quota_entities() -> impl Iterator<Item = (Option<&'static str>, Option<&'static str>)> {
    let of_user = |user| [None, Some(""), Some("app")].map(|client_id| (user, client_id));
    [None, Some(""), Some("shop")].into_iter().flat_map(of_user).filter(|entity| *entity != (None, None))
}

#[test]
fn the_most_specific_client_quota_applies() {
    let node = Cluster::limited_to_1000(3).nodes.remove(0);
    let mut catalog = Catalog::new();
    for (limit, (user, client_id)) in (1_000..).zip(quota_entities()) {
        set_client_quota(&mut catalog, user, client_id, limit);
        node.set_client_quotas(catalog.entity_configs());

        let meter = client_meter(&node, "shop", "app", Resource::PublishBytes);
        assert_eq!(Vec::from_iter(meter.rates.iter().map(|rate| rate.limit)), [limit as f64], "{user:?} {client_id:?}");
    }
}

#[test]
fn clients_share_a_quota_that_does_not_tell_them_apart() {
    for (user, client_id) in quota_entities() {
        let node = node_with_client_quota(user, client_id);
        let limiter = |user, client_id| client_meter(&node, user, client_id, Resource::PublishBytes).rates.pop();
        let own = limiter("shop", "app").unwrap();

        let others = [limiter("bank", "app"), limiter("shop", "job")];
        let is_shared = others.map(|other| other.is_some_and(|other| Arc::ptr_eq(&own, &other)));
        assert_eq!(is_shared, [user.is_none(), client_id.is_none()], "{user:?} {client_id:?}");
    }
}

#[test]
fn a_client_quota_for_publishing_does_not_limit_consuming() {
    let node = node_with_client_quota(Some("shop"), None);
    assert!(client_meter(&node, "shop", "app", Resource::PublishBytes).has_rates());
    assert!(!client_meter(&node, "shop", "app", Resource::ConsumeBytes).has_rates());
}

#[test]
fn a_client_quota_is_not_divided_among_nodes() {
    let node = Cluster::limited_to_1000(3).nodes.remove(0);
    let mut catalog = Catalog::new();
    set_client_quota(&mut catalog, Some("shop"), None, 8_000);
    node.set_client_quotas(catalog.entity_configs());

    // The burst of the whole quota has room for this, and that of a third has not.
    let meter = client_meter(&node, "shop", "app", Resource::PublishBytes);
    meter.try_pay(&node, 0, Cost { records: 1, bytes: 799 }).unwrap().spend();
    assert!(node.update_shares().is_empty(), "no demand is reported to the other nodes");
}
