//! Tests of Kafka's ACLs in the catalog, alone and beside native rules.

use std::collections::BTreeSet;

use busbar_machine::catalog::{
    Access::*,
    AclCommand, Alias, Catalog, Command, Derivations, Effect, KafkaAcl,
    Operation::{self, Alter, AlterConfigs, Delete, DescribeConfigs},
    PatternType, PrincipalTag, RULES_MAX, Requester, ResourceType,
};
use busbar_machine::transaction::TransactionalId;
use busbar_proto::Reason;

use crate::catalog_acls::{apply, assert_decides, remove, with_rules};

/// Parses `EFFECT USER OPERATION RESOURCE NAME [HOST]`. A name that ends with `..` is a prefix.
fn acl(text: &str) -> KafkaAcl {
    let words: Vec<&str> = text.split(' ').collect();
    KafkaAcl {
        effect: if words[0] == "allow" { Effect::Allow } else { Effect::Deny },
        principal: format!("User:{}", words[1]),
        operation: (0..16).filter_map(Operation::from_code).find(|it| it.as_str() == words[2]).unwrap(),
        resource: (0..16).filter_map(ResourceType::from_code).find(|it| it.as_str() == words[3]).unwrap(),
        pattern: if words[4].ends_with("..") { PatternType::Prefixed } else { PatternType::Literal },
        name: words[4].trim_end_matches("..").to_owned(),
        host: words.get(5).copied().unwrap_or("*").to_owned(),
    }
}

fn add(acls: Vec<KafkaAcl>) -> Command {
    Command::Acl(AclCommand::AddKafka { acls })
}

fn with(native: &[&str], kafka: &[&str]) -> Catalog {
    let mut catalog = with_rules(native);
    drop(apply(&mut catalog, add(kafka.iter().copied().map(acl).collect())).unwrap());
    catalog
}

#[test]
fn an_acl_implies_only_what_it_implies_in_kafka() {
    let reader = with(&[], &["allow a Read Topic t", "allow a Read Group g", "deny a Write Topic t"]);
    let denied =
        [Subscribe("t.dlq"), Publish("t.dlq"), OnTopic(DescribeConfigs, "t"), OnGroup(Delete, "g"), ProducerId];
    assert_decides(&reader, "a", &[Subscribe("t"), DescribeTopic("t"), Group("g"), ListGroup("g")], &denied);

    let owner = with(&[], &["allow * All Topic t..", "deny a Describe Topic t", "deny a AlterConfigs Topic t"]);
    let allowed = [Subscribe("t.dlq"), Publish("t"), OnTopic(DescribeConfigs, "t"), ManageTopic("t2"), ProducerId];
    assert_decides(&owner, "a", &allowed, &[DescribeTopic("t"), ManageTopic("t"), Publish("u")]);

    let operator = with(&[], &["allow a Alter Cluster kafka-cluster", "allow a Create Cluster kafka-cluster"]);
    let denied = [Subscribe("t"), DescribeTopic("t"), DescribeGroup("g"), DeleteTopic("t"), OnCluster(AlterConfigs)];
    assert_decides(&operator, "a", &[Admin, Monitor, ListRules, ListGroup("g"), CreateCustomTopic("t")], &denied);
}

#[test]
fn a_denial_of_either_kind_wins() {
    let admin = with(&["allow a admin"], &["deny * Read Topic t", "deny a Delete Topic t", "deny a Delete Group g"]);
    let denied = [Subscribe("t"), ReadBack("t"), Subscribe("t.dlq"), DeleteTopic("t"), OnGroup(Delete, "g")];
    assert_decides(&admin, "a", &[Publish("t"), OnTopic(Alter, "t"), Group("g"), ProducerId], &denied);

    let native = ["deny a subscribe t u", "deny a publish u", "deny a manage u"];
    let denied = [Subscribe("t"), Subscribe("t.dlq"), DescribeTopic("u"), DeleteTopic("u")];
    assert_decides(&with(&native, &["allow * All Topic *"]), "a", &[Publish("t"), DescribeTopic("t")], &denied);

    let mixed = with(&["allow a subscribe u"], &["allow a Read Topic t..", "deny a Read Topic t"]);
    assert_decides(&mixed, "a", &[Subscribe("t.dlq"), Subscribe("u.dlq")], &[Subscribe("t")]);
}

const REPLAYS: &str = "t.for-group.g.replay";

#[test]
fn a_replay_topic_is_protected_as_its_origin_is() {
    let uses = [Publish(REPLAYS), Subscribe(REPLAYS), DescribeTopic(REPLAYS), DeleteTopic(REPLAYS)];
    let all = ["allow a All Topic *", "allow a All Group *"];
    assert_decides(&with(&[], &all), "a", &uses, &[]);
    for denial in ["deny a All Topic t", "deny a All Topic t.for-group.g.replay"] {
        assert_decides(&with(&[], &[all[0], all[1], denial]), "a", &[Publish("u")], &uses);
        assert_decides(&with(&["allow a admin"], &[denial]), "a", &[Publish("u")], &uses);
    }

    // The prefix `t.` matches the replay topic, and not its origin.
    let mut neighbour = acl("allow a All Topic t..");
    neighbour.name.push('.');
    let mut catalog = with(&[], &[all[1]]);
    drop(apply(&mut catalog, add(vec![neighbour])).unwrap());
    assert_decides(&catalog, "a", &[Publish("t.eu")], &uses);

    // Where a resource without ACLs is open to all, the origin's ACLs close the replay topic.
    let catalog = with(&[], &["allow b All Topic t"]);
    let derivations = Derivations::of(catalog.topics());
    for access in [Publish(REPLAYS), Subscribe(REPLAYS), DescribeTopic(REPLAYS)] {
        assert!(!catalog.acls().rights_of("a".into()).allows_by_default(access, &derivations), "{access}");
        assert!(catalog.acls().rights_of("b".into()).allows_by_default(access, &derivations), "{access}");
    }
    assert!(catalog.acls().all()[0].bears_on_topic(REPLAYS));
}

#[test]
fn the_origins_publishers_and_the_groups_members_need_no_acl_for_a_replay_topic() {
    let publisher = with(&[], &["allow a Write Topic t"]);
    assert_decides(&publisher, "a", &[Publish(REPLAYS), DescribeTopic(REPLAYS)], &[Subscribe(REPLAYS)]);

    let member = with(&[], &["allow a Read Topic t", "allow a Read Group g"]);
    let denied = [Publish(REPLAYS), Subscribe("t.for-group.h.replay"), DescribeTopic("t.for-group.h.replay")];
    assert_decides(&member, "a", &[Subscribe(REPLAYS), DescribeTopic(REPLAYS)], &denied);
}

#[test]
fn principals_and_hosts_match() {
    let named = |principal, alias| Requester { principal, roles: &[], alias: Some(alias), address: None };
    let at = |address| Requester { principal: "a", roles: &[], alias: None, address: Some(address) };
    for (requester, user, host, allows, denies) in [
        (named("a", Alias::Subject("CN=a,O=x")), "CN=a,O=x", "*", true, true),
        (named("a", Alias::Subject("CN=a,O=x")), "a", "*", true, true),
        (named("a", Alias::Subject("CN=a,O=y")), "CN=a,O=x", "*", false, false),
        (named("CN=a", Alias::Subject(r"CN=CN\=a")), "CN=a", "*", false, true),
        (named("jwt:a", Alias::Claim("a")), "a", "*", false, true),
        (named("jwt:a", Alias::Claim("a")), "jwt:a", "*", true, true),
        (Requester::from("anonymous"), "ANONYMOUS", "*", true, true),
        (Requester::from("ab"), "a*", "*", false, false),
        (at("127.0.0.2:9"), "a", "127.0.0.1", false, false),
        (at("[::ffff:127.0.0.1]:9"), "a", "127.0.0.1", true, true),
        (at("[::1]:9"), "*", "0:0:0:0:0:0:0:1", true, true),
        (at("10.1.2.255:9"), "a", "10.1.2.0/24", true, true),
        (at("10.1.3.0:9"), "a", "10.1.2.0/24", false, false),
        (at("[::ffff:10.1.2.0]:9"), "a", "10.1.2.3/24", true, true),
        (at("[2001:db8::7]:9"), "a", "2001:db8::/32", true, true),
        (at("10.1.2.3:9"), "a", "::/0", false, false),
        (at("10.1.2.3:9"), "a", "10.1.2.3/33", false, false),
    ] {
        let allow = format!("allow {user} Read Topic t {host}");
        let deny = format!("deny {user} Write Topic t {host}");
        let catalog = with(&[], &[allow.as_str(), deny.as_str(), "allow * Write Topic t"]);
        let decided = [Subscribe("t"), Publish("t")].map(|access| catalog.decide(requester, access).is_allowed());
        assert_eq!(decided, [allows, !denies], "{requester:?}, {user} at {host}");
    }
}

#[test]
fn a_malformed_network_is_refused_unless_it_is_stored() {
    for host in ["10.0.0.0/33", "10.0.0/8", "example.com/24", "::1/", "::ffff:10.0.0.0/104"] {
        let acl = acl(&format!("deny a Read Topic t {host}"));
        assert_eq!(acl.validate_new().unwrap_err().reason, Reason::InvalidArgument, "{host}");
        acl.validate().unwrap();
    }
    acl("deny a Read Topic t 10.0.0.0/8").validate_new().unwrap();
}

#[test]
fn only_a_denial_needs_a_host_that_can_match() {
    for host in ["localhost", "10.0.0.*", "10.0.0.1,10.0.0.2"] {
        let denial = acl(&format!("deny a Read Topic t {host}"));
        assert_eq!(denial.validate_new().unwrap_err().reason, Reason::InvalidArgument, "{host}");
        denial.validate().unwrap();
        acl(&format!("allow a Read Topic t {host}")).validate_new().unwrap();
    }
    for host in ["*", "10.0.0.1", "::ffff:10.0.0.1", "fe80::1%eth0"] {
        acl(&format!("deny a Read Topic t {host}")).validate_new().unwrap();
    }
    acl("allow a Read Topic t 10.0.0/8").validate_new().unwrap_err();
}

#[test]
fn the_sample_of_callers_has_each_part_of_nested_networks() {
    let acls = ["allow a Read Topic t 10.0.0.0/8", "allow a Write Topic t 10.0.0.0/9", "deny a Read Topic t 10.0.0.0"];
    let catalog = with(&[], &acls);
    let rights = |(principal, address): &(String, Option<String>)| {
        let requester = Requester { address: address.as_deref(), ..Requester::from(principal.as_str()) };
        [Subscribe("t"), Publish("t")].map(|access| catalog.decide(requester, access).is_allowed())
    };
    let found: BTreeSet<[bool; 2]> = catalog.acls().sample_callers().iter().map(rights).collect();
    assert_eq!(found.len(), 4, "{found:?}");
}

#[test]
fn acls_are_stored_once_and_share_ids_and_limits_with_rules() {
    const STORED: &str = r#"{"effect":"deny","principal":"User:a","host":"::1","operation":"alter_configs","resource":"transactional_id","pattern":"prefixed","name":"t"}"#;
    let text = "deny a AlterConfigs TransactionalId t.. ::1";
    let command = add(vec![acl(text)]);
    assert_eq!(command.encode(), [r#"{"version":1,"body":{"acl":{"add_kafka":{"acls":["#, STORED, "]}}}}"].concat());
    let mut catalog = with(&["allow a monitor"], &[text, text]);
    drop(apply(&mut catalog, command).unwrap());
    let snapshot = String::from_utf8(catalog.encode().to_vec()).unwrap();
    assert!(snapshot.contains(&[r#""kafka":[{"id":2,"acl":"#, STORED, "}]"].concat()), "{snapshot}");
    assert_eq!(Catalog::decode(snapshot.as_bytes()).unwrap(), catalog);
    assert!(Catalog::decode(snapshot.replace(r#""id":2"#, r#""id":1"#).as_bytes()).is_err());

    for invalid in ["allow a Alter Cluster other", "allow a Read Topic ", "allow a\n Read Topic t"] {
        let refused = apply(&mut catalog, add(vec![acl("allow b Read Topic t"), acl(invalid)]));
        assert_eq!(refused.unwrap_err().reason, Reason::InvalidArgument);
    }
    drop(apply(&mut catalog, remove(2)).unwrap());
    assert_eq!(catalog.acls().all().len(), 1);
    let acls: Vec<KafkaAcl> = (0..RULES_MAX).map(|user| acl(&format!("allow {user} Read Topic t"))).collect();
    let refusals = acls.chunks(100).filter_map(|part| catalog.apply(add(part.to_vec())).into_result().err());
    assert_eq!(refusals.map(|refusal| refusal.reason).collect::<Vec<_>>(), [Reason::LimitReached]);
}

#[test]
fn a_transactional_id_needs_a_rule_unless_it_is_the_callers_temporary_one() {
    let native = ["allow a producer pay*", "allow a publish t", "allow m monitor", "deny k producer pay2"];
    let catalog = with(&native, &["allow k Write TransactionalId pay..", "allow d Describe TransactionalId *"]);
    let run = Transaction("pay:1");
    let see = DescribeTransaction("pay:1");
    let temporary = TransactionalId::temporary(PrincipalTag::of("a").as_str(), 7);
    let of_a = Transaction(temporary.as_str());
    assert_decides(&catalog, "a", &[run, see, of_a], &[Transaction("relay.t"), DescribeTransaction("other")]);
    assert_decides(&catalog, "k", &[run, see], &[of_a, Transaction("pay2"), DescribeTransaction("pay2")]);
    for observer in ["m", "d"] {
        assert_decides(&catalog, observer, &[see, DescribeTransaction(temporary.as_str())], &[run, of_a]);
    }
}
