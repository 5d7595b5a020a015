//! Tests of the access control rules in the catalog: their commands, their encoding and their decisions.

use busbar_machine::catalog::{
    Access::{self, *},
    AclCommand, Catalog, Command, Decision, Effect, Outcome, Permission, PrincipalTag, RULES_MAX, Requester, Right,
    RuleId, Subject,
};
use busbar_proto::{ErrorCode, Reason, Refusal};
use proptest::{collection::vec, prelude::*, sample::select};

use crate::support::seeded;

const RIGHTS: [Right; 7] =
    [Right::Publish, Right::Subscribe, Right::Manage, Right::Group, Right::Producer, Right::Monitor, Right::Admin];
const SHOP: &[&str] = &["allow shop publish orders*", "allow shop subscribe payments", "allow shop group shop-*"];

/// Parses `EFFECT SUBJECT RIGHT [NAME]...`. The subject is a principal, or `@ROLE`.
pub(crate) fn add(rule: &str) -> Command {
    let words: Vec<&str> = rule.split_whitespace().collect();
    let effect = if words[0] == "allow" { Effect::Allow } else { Effect::Deny };
    let right = RIGHTS.into_iter().find(|right| right.as_str() == words[2]).unwrap();
    let mut permissions: Vec<_> = words[3..].iter().map(|name| Permission { right, name: name.parse().ok() }).collect();
    if permissions.is_empty() {
        permissions.push(Permission { right, name: None });
    }
    let subject = match words[1].strip_prefix('@') {
        Some(role) => Subject::Role(role.parse().unwrap()),
        None => Subject::Principal(words[1].parse().unwrap()),
    };
    Command::Acl(AclCommand::Add { effect, subject, permissions })
}

pub(crate) fn remove(id: u64) -> Command {
    Command::Acl(AclCommand::Remove { ids: vec![RuleId(id)] })
}

pub(crate) fn claim(name: &str, principal: &str, instance: u64, may_take_over: bool) -> Command {
    let name = name.to_owned();
    let owner = PrincipalTag::of(principal);
    Command::Acl(AclCommand::ClaimProducer { name, instance, renews: None, now_ms: 5, owner, may_take_over })
}

pub(crate) fn apply(catalog: &mut Catalog, command: Command) -> Result<Outcome, Refusal> {
    let before = catalog.clone();
    catalog.apply(command).into_result().inspect_err(|_| assert_eq!(*catalog, before, "a refusal changes nothing"))
}

pub(crate) fn with_rules(rules: impl IntoIterator<Item = impl AsRef<str>>) -> Catalog {
    let mut catalog = Catalog::new();
    rules.into_iter().for_each(|rule| drop(apply(&mut catalog, add(rule.as_ref())).unwrap()));
    catalog
}

fn replies(topic: &str, principal: &str) -> String {
    format!("{topic}{}", PrincipalTag::of(principal).reply_suffix())
}

#[track_caller]
pub(crate) fn assert_decides(catalog: &Catalog, principal: &str, allowed: &[Access<'_>], denied: &[Access<'_>]) {
    for (accesses, wanted) in [(allowed, true), (denied, false)] {
        for access in accesses {
            assert_eq!(catalog.decide(principal, *access).is_allowed(), wanted, "{principal}: {access}");
        }
    }
}

#[test]
fn one_line_of_rules_covers_the_patterns_and_nothing_else() {
    let own = replies("orders", "shop");
    let other = replies("orders", "web");
    let served = replies("payments", "web");
    let allowed = [
        [Publish("orders"), Publish("orders.eu"), Subscribe("payments"), Group("shop-eu")],
        [DescribeTopic("orders"), DescribeTopic("payments"), DescribeGroup("shop-eu"), ReadBack("orders")],
        [CreateTopic("payments.dlq"), Publish("payments.dlq"), Subscribe("payments.dlq"), Producer("relay.orders")],
        [CreateTopic(&own), Subscribe(&own), Publish(&served), Subscribe("payments.dlq.replays")],
    ];
    let denied = [
        [Subscribe("orders"), Publish("payments"), Group("billing"), DescribeTopic("payments.eu")],
        [Monitor, Admin, ManageTopic("orders"), ManageTopic("payments.dlq")],
        [Subscribe("orders.dlq"), CreateTopic("orders.dlq"), CreateTopic("orders.eu"), Subscribe("orders.replies")],
        [Subscribe(&other), Publish(&other), Subscribe(&served), CreateTopic(&served)],
        [CreateTopic("payments.dlq.dlq.dlq"), Publish("payments.replies"), Publish("payments.replays"), Producer("a")],
        [
            CreateTopic("payments.dlq.replays"),
            Publish("payments.dlq.replays"),
            Producer("dlq-replay.payments.dlq"),
            Producer("dlq-letters.12.payments.dlq.orders"),
        ],
        [
            Producer("relay.payments"),
            Producer("dlq-replay.orders.dlq"),
            Producer("dlq-letters.12.payments.dlq.payments"),
            Producer("dlq-letters.012.payments.dlq.orders"),
        ],
    ];
    assert_decides(&with_rules(SHOP), "shop", allowed.as_flattened(), denied.as_flattened());
    assert_decides(&with_rules(SHOP), "shopper", &[], allowed.as_flattened());
}

#[test]
fn a_journal_is_implied_only_by_a_right_on_the_original_topic() {
    let journal = [Publish("t.dlq.replays"), CreateTopic("t.dlq.replays"), Producer("dlq-replay.t.dlq")];
    for (rule, is_allowed) in [
        ("allow a publish other", false),
        ("allow a publish t.dlq", false),
        ("allow a publish t.*", false),
        ("allow a group g", false),
        ("allow a publish t", true),
        ("allow a manage t", true),
        ("allow a publish t.dlq.replays", true),
        ("allow a admin", true),
    ] {
        let catalog = with_rules(["allow a subscribe t", rule]);
        for access in journal {
            assert_eq!(catalog.decide("a", access).is_allowed(), is_allowed, "{rule}: {access}");
        }
    }
}

#[test]
fn a_replays_producer_takes_the_right_on_its_target_and_has_one_spelling() {
    let catalog = with_rules(["allow a subscribe t", "allow a publish t"]);
    let denied = [Producer("dlq-letters.5.t.dlq.u"), Producer("dlq-letters.05.t.dlq.t")];
    assert_decides(&catalog, "a", &[Producer("dlq-letters.5.t.dlq.t")], &denied);
}

#[test]
fn only_an_admin_may_use_a_topic_that_was_set_aside() {
    let name = "__set-aside.7.t.dlq";
    let uses = [Subscribe(name), Publish(name), ManageTopic(name), CreateTopic(name)];
    let everything = with_rules(["allow a subscribe *", "allow a publish *", "allow a manage *"]);
    assert_decides(&everything, "a", &[DescribeTopic(name)], &uses);
    assert_decides(&with_rules(["allow a admin"]), "a", &uses, &[]);
}

#[test]
fn only_an_exact_rule_opens_a_derived_topic_without_its_origin() {
    let private = replies("t", "web");
    let derived = [Subscribe("t.dlq"), Subscribe(&private)];
    assert_decides(&with_rules(["allow a subscribe t.*"]), "a", &[Subscribe("t.eu")], &derived);
    assert_decides(&with_rules([format!("allow a subscribe t.dlq {private} t.*")]), "a", &derived, &[Subscribe("t")]);
    assert_decides(&with_rules(["allow a subscribe t.dlq", "deny a subscribe t"]), "a", &[], &derived);
}

#[test]
fn a_name_with_any_number_of_suffixes_is_decided() {
    let topic = format!("payments{}", ".dlq".repeat(250_000));
    let producer = format!("dlq-replay.{topic}");
    let accesses = [DescribeTopic(&topic), Subscribe(&topic), CreateTopic(&topic), Producer(&producer)];
    assert_decides(&with_rules(SHOP), "shop", &[], &accesses);
}

#[test]
fn a_reader_without_a_group_writes_no_dead_letters() {
    let writes = [Publish("t.dlq"), CreateTopic("t.dlq"), Publish("t.dlq.replays"), Producer("dlq-replay.t.dlq")];
    assert_decides(&with_rules(["allow a subscribe t"]), "a", &[Subscribe("t.dlq")], &writes);
}

#[test]
fn an_admin_may_do_all_that_is_not_denied() {
    let catalog = with_rules(["allow ops* admin", "deny * subscribe secret", "deny ops2 admin", "allow ops2 monitor"]);
    let secret = [Subscribe("secret"), Subscribe("secret.dlq"), ReadBack("secret")];
    assert_decides(&catalog, "ops1", &[Admin, Monitor, Subscribe("t"), ManageTopic("t"), Producer("p")], &secret);
    assert_decides(&catalog, "ops2", &[Monitor, DescribeTopic("t"), DescribeGroup("g")], &[Admin, Subscribe("t")]);
    assert!(matches!(catalog.decide("ops1", secret[1]), Decision::Denied(rule) if rule.id == RuleId(2)));
    assert_decides(&with_rules(["allow * admin"]), "anonymous", &[], &[Admin, Publish("t")]);
}

#[test]
fn a_relays_name_stays_with_the_principal_that_claimed_it() {
    let mut catalog = with_rules(["allow * publish t"]);
    let claimed = apply(&mut catalog, claim("r.t", "a", 1, false)).unwrap();
    assert_decides(&catalog, "b", &[Producer("s.t")], &[Producer("r.t")]);
    let refusal = apply(&mut catalog, claim("r.t", "b", 2, false)).unwrap_err();
    assert_eq!(refusal.error_code(), Some(ErrorCode::PermissionDenied));
    assert_eq!(apply(&mut catalog, claim("r.t", "a", 1, false)), Ok(claimed));
    let _ = apply(&mut catalog, claim("r.t", "b", 2, true)).unwrap();
    assert_decides(&catalog, "a", &[], &[Producer("r.t")]);
    assert_decides(&catalog, "b", &[Producer("r.t")], &[]);

    // Nobody owns a name that was claimed without credentials.
    let anonymous = Command::ClaimProducer { name: "old.t".into(), instance: 1, renews: None, now_ms: 5 };
    let _ = apply(&mut catalog, anonymous).unwrap();
    assert_decides(&catalog, "a", &[], &[Producer("old.t")]);
}

#[test]
fn only_a_publisher_records_the_start_of_a_relay() {
    let mut catalog = with_rules(["allow a publish t", "allow b publish u", "allow c subscribe t"]);
    let _ = apply(&mut catalog, claim("r.", "a", 1, false)).unwrap();

    assert_decides(&catalog, "a", &[Producer("r.")], &[Producer("r")]);
    assert_decides(&catalog, "b", &[Producer("s.")], &[Producer("r.")]);
    assert_decides(&catalog, "c", &[], &[Producer("s.")]);
}

#[test]
fn commands_are_idempotent_and_ids_are_not_reused() {
    let mut catalog = Catalog::new();
    for command in [add("allow a publish t u t"), remove(1), add("allow a publish t"), remove(1)] {
        let outcome = catalog.apply(command.clone());
        let once = catalog.clone();
        assert_eq!((catalog.apply(command), &catalog), (outcome, &once));
    }
    let rules: Vec<String> = catalog.acls().rules().iter().map(ToString::to_string).collect();
    assert_eq!(rules, ["rule 2 (allow 'a' --publish 'u')", "rule 3 (allow 'a' --publish 't')"]);
    assert_eq!(catalog.apply(Command::Acl(AclCommand::Barrier)), Outcome::AclsApplied { version: 3 });
}

#[test]
fn rules_that_can_not_match_or_exceed_a_limit_are_refused() {
    for rule in ["deny a publish t orders,payments", "deny a producer ä*", "deny a publish", "deny a admin t"] {
        assert!(apply(&mut Catalog::new(), add(rule)).is_err(), "{rule}");
    }
    for (padding, fitting) in [(0, RULES_MAX / 100), (200, 50)] {
        let names: String = (100..200).map(|number| format!(" {number}{}", "t".repeat(padding))).collect();
        let mut catalog = Catalog::new();
        let mut add_hundred = |number: usize| catalog.apply(add(&format!("allow p{number:03} publish{names}")));
        assert!((0..fitting).all(|number| add_hundred(number).into_result().is_ok()));
        assert_eq!(add_hundred(fitting).into_result().unwrap_err().reason, Reason::LimitReached);
        assert!(add_hundred(0).into_result().is_ok(), "a repeated command adds nothing");
        assert!(catalog.encode().len() < 3 << 20);
    }
}

#[test]
fn the_encodings_are_stable() {
    let mut catalog = Catalog::new();
    let text = |bytes: bytes::Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    assert!(!text(catalog.encode()).contains("acls"));
    assert!(!text(catalog.encode()).contains("owners"));
    for (command, body) in [
        (
            add("deny jwt:* publish t*"),
            r#"{"add":{"effect":"deny","principal":"jwt:*","permissions":[{"right":"publish","name":"t*"}]}}"#,
        ),
        (add("allow a admin"), r#"{"add":{"effect":"allow","principal":"a","permissions":[{"right":"admin"}]}}"#),
        (remove(2), r#"{"remove":{"ids":[2]}}"#),
        (Command::Acl(AclCommand::Barrier), r#""barrier""#),
        (
            claim("r.t", "shop", 7, false),
            concat!(
                r#"{"claim_producer":{"name":"r.t","instance":7,"renews":null,"now_ms":5,"#,
                r#""owner":"8d9001d32c6a703d95921a77115050f3","may_take_over":false}}"#
            ),
        ),
    ] {
        let golden = format!(r#"{{"version":1,"body":{{"acl":{body}}}}}"#);
        assert_eq!((text(command.encode()), Command::decode(golden.as_bytes()).unwrap()), (golden, command.clone()));
        let _ = apply(&mut catalog, command).unwrap();
    }
    let golden = concat!(
        r#""producer_owners":{"1":"8d9001d32c6a703d95921a77115050f3"},"acls":{"version":3,"last_id":2,"rules":["#,
        r#"{"id":1,"effect":"deny","principal":"jwt:*","permission":{"right":"publish","name":"t*"}}]}"#
    );
    let snapshot = text(catalog.encode());
    assert!(snapshot.contains(golden), "{snapshot}");
    assert_eq!(Catalog::decode(snapshot.as_bytes()).unwrap(), catalog);
    assert!(Catalog::decode(snapshot.replace(r#""last_id":2"#, r#""last_id":0"#).as_bytes()).is_err());
}

fn allows(catalog: &Catalog, principal: &str, roles: &[impl ToString], access: Access<'_>) -> bool {
    let roles: Vec<String> = roles.iter().map(ToString::to_string).collect();
    catalog.decide(Requester { roles: &roles, ..principal.into() }, access).is_allowed()
}

#[test]
fn roles_add_up_a_denial_wins_and_no_principal_matches_a_role() {
    let rules = ["allow @ops publish t", "allow @audit subscribe t", "deny @intern publish *", "allow ann publish t"];
    let mut catalog = with_rules(rules);
    assert!(allows(&catalog, "bob", &["audit", "ops"], Publish("t")));
    assert!(allows(&catalog, "bob", &["audit", "ops"], Subscribe("t")));
    assert!(!allows(&catalog, "bob", &["intern", "ops"], Publish("t")));
    assert!(!allows(&catalog, "ann", &["intern"], Publish("t")));
    assert!(!allows(&catalog, "bob", &["ann"], Publish("t")));
    assert_decides(&catalog, "ops", &[], &[Publish("t")]);

    assert_eq!(apply(&mut catalog, add("deny @team* admin")).unwrap_err().reason, Reason::InvalidName);
    let _ = apply(&mut catalog, remove(1)).unwrap();
    assert!(!allows(&catalog, "bob", &["ops"], Publish("t")));
}

#[test]
fn a_rule_for_a_role_has_a_stable_encoding() {
    let command = add("allow @ops admin");
    let golden = concat!(
        r#"{"version":1,"body":{"acl":{"add":"#,
        r#"{"effect":"allow","principal":{"role":"ops"},"permissions":[{"right":"admin"}]}}}}"#
    );
    assert_eq!(command.encode(), golden.as_bytes());
    assert_eq!(Command::decode(golden.as_bytes()).unwrap(), command);

    let catalog = with_rules(["allow @ops admin", "allow role admin"]);
    let snapshot = String::from_utf8(catalog.encode().to_vec()).unwrap();
    let golden = r#"{"id":1,"effect":"allow","principal":{"role":"ops"},"permission":{"right":"admin"}}"#;
    assert!(snapshot.contains(golden), "{snapshot}");
    assert_eq!(Catalog::decode(snapshot.as_bytes()).unwrap(), catalog);
}

/// Compares the sample with all sets of roles, for each choice among rules that expose or hide dead letters.
#[test]
fn the_sample_of_roles_finds_each_reader_of_only_the_dead_letters() {
    const RULES: [&str; 8] = [
        "allow @a subscribe t.dlq",
        "allow @a subscribe t",
        "allow * admin",
        "deny @b admin",
        "deny @b subscribe t.dlq",
        "deny @c subscribe t",
        "allow @c subscribe *",
        "allow * subscribe t.dlq",
    ];
    fn subsets(all: &[&str]) -> Vec<Vec<String>> {
        let subset = |bits: usize| {
            let chosen = all.iter().enumerate().filter(|(at, _)| (bits >> at) & 1 == 1);
            chosen.map(|(_, text)| (*text).to_owned()).collect()
        };
        (0..1 << all.len()).map(subset).collect()
    }

    let mut exposed = 0;
    for rules in subsets(&RULES) {
        let catalog = with_rules(&rules);
        let exposes = |roles: &Vec<String>| {
            allows(&catalog, "x", roles, Subscribe("t.dlq")) && !allows(&catalog, "x", roles, Subscribe("t"))
        };
        let is_exposed = subsets(&["a", "b", "c"]).iter().any(exposes);
        assert_eq!(catalog.acls().sample_roles("t.dlq", "t").iter().any(exposes), is_exposed, "{rules:?}");
        exposed += usize::from(is_exposed);
    }
    assert!(exposed > 0);
}

type Spelt = (bool, &'static str, Right, String);

fn any_name() -> impl Strategy<Value = String> {
    let suffixes = vec![String::new(), ".dlq".into(), ".dlq.replays".into(), replies("", "a"), replies("", "b")];
    (select(vec!["t", "tu", "u"]), select(suffixes)).prop_map(|(topic, suffix)| format!("{topic}{suffix}"))
}

fn any_rule() -> impl Strategy<Value = Spelt> {
    let pattern = prop_oneof![any_name(), select(vec!["*", "t*", "t.*", "tu*"]).prop_map(str::to_owned)];
    let right = prop_oneof![3 => select(&RIGHTS[..2]), 1 => select(&RIGHTS[..])];
    (prop::bool::weighted(0.75), select(vec!["a", "a*", "*", "b"]), right, pattern)
}

fn catalog_of<'a>(rules: impl IntoIterator<Item = &'a Spelt>) -> Catalog {
    with_rules(rules.into_iter().map(|(allows, principal, right, name)| {
        let name = if matches!(right, Right::Monitor | Right::Admin) { "" } else { name };
        format!("{} {principal} {} {name}", if *allows { "allow" } else { "deny" }, right.as_str())
    }))
}

proptest! {
    #![proptest_config(seeded(1000))]

    #[test]
    fn decisions_follow_the_model(rules in vec(any_rule(), 0..8), name in any_name()) {
        let catalog = catalog_of(&rules);
        let matches = |pattern: &str, name: &str| pattern.strip_suffix('*').map_or(pattern == name, |it| name.starts_with(it));
        let has = |allows: bool, right: Right, name: &str| rules.iter().any(|rule| {
            let covers = matches!(right, Right::Monitor | Right::Admin) || matches(&rule.3, name);
            (rule.0, rule.2) == (allows, right) && matches(rule.1, "a") && covers
        });
        let is_admin = has(true, Right::Admin, "") && !has(false, Right::Admin, "");
        let allows = |access| catalog.decide("a", access).is_allowed();
        let reversed = catalog_of(rules.iter().rev());
        let without_denials = catalog_of(rules.iter().filter(|rule| rule.0));
        let accesses = [Publish(&name), Subscribe(&name), ManageTopic(&name), Group(&name), Producer(&name), Monitor, Admin];
        for (right, access) in RIGHTS.into_iter().zip(accesses) {
            let is_granted = has(true, right, &name) || is_admin;
            let is_denied = has(false, right, &name);
            prop_assert!(!(allows(access) && is_denied), "a denial wins: {access}");
            if !name.contains('.') {
                prop_assert_eq!(allows(access), is_granted && !is_denied, "{}", access);
            }
            prop_assert_eq!(allows(access), reversed.decide("a", access).is_allowed(), "the order does not matter");
            prop_assert!(!allows(access) || without_denials.decide("a", access).is_allowed(), "a denial grants nothing");
        }
        let is_used = allows(Publish(&name)) || allows(Subscribe(&name));
        prop_assert!(!is_used || allows(DescribeTopic(&name)));
        let is_named = rules.iter().any(|rule| rule.0 && rule.2 == Right::Subscribe && rule.3 == name);
        if let Some(origin) = name.strip_suffix(".dlq").filter(|_| allows(Subscribe(&name))) {
            prop_assert!(allows(Subscribe(origin)) || (is_named && !has(false, Right::Subscribe, origin)));
        }
        if name.ends_with(&replies("", "b")) && allows(Subscribe(&name)) {
            prop_assert!(is_named || is_admin);
        }
        prop_assert_eq!(Catalog::decode(&catalog.encode()).unwrap(), catalog.clone());
    }
}

#[test]
fn a_replay_topic_is_written_like_its_origin_and_read_only_by_its_group() {
    let replays = "orders.for-group.billing.replay";
    let catalog = with_rules([
        "allow billing subscribe orders",
        "allow billing group billing",
        "allow shipping subscribe orders*",
        "allow shipping group shipping",
        "allow shop publish orders",
        "allow neighbour publish orders.* orders.for-group.billing.replay",
        "allow neighbour subscribe orders.*",
        "allow neighbour group billing",
    ]);

    assert_decides(&catalog, "billing", &[Subscribe(replays)], &[Publish(replays), CreateTopic(replays)]);
    assert_decides(&catalog, "shop", &[Publish(replays)], &[Subscribe(replays), CreateTopic(replays)]);
    for other in ["shipping", "neighbour"] {
        assert_decides(&catalog, other, &[], &[Subscribe(replays), Publish(replays)]);
    }
}
