//! Tests of the rules for policies in the catalog, and of their stored form.

use std::sync::atomic::{AtomicU64, Ordering};

use busbar_proto::{
    NamePattern, TopicId,
    policy::limits::{POLICIES_MAX, STORED_BYTES_MAX, VERSIONS_KEPT},
};

use super::*;
use crate::catalog::{Catalog, Command, TopicConfig};

fn catalog() -> Catalog {
    let mut catalog = Catalog::new();
    let _ = catalog.apply(Command::InitCluster { cluster: "c".into(), incarnation: "i".into() });
    let _ = catalog.apply(Command::RegisterNode { node: None, address: "a:1".into(), peer_address: "a:2".into() });
    for (name, id) in ["a", "b", "c"].into_iter().zip(1..) {
        let name = name.into();
        let id = TopicId::from_bytes([id; 16]);
        let config = TopicConfig::default();
        let create = Command::CreateTopic {
            name,
            id,
            partitions: 1,
            config,
            unreachable: vec![],
            node_replicas_max: None,
            properties: Default::default(),
            assignments: vec![],
            raft_groups: None,
        };
        assert!(catalog.apply(create).into_result().is_ok());
    }
    catalog
}

fn patterns(text: &str) -> Vec<NamePattern> {
    text.split_whitespace().map(|pattern| pattern.parse().unwrap()).collect()
}

/// A document that differs from those with another `content`.
fn document(name: &str, content: usize, footprint: Footprint) -> PolicyDocument {
    let json = format!(r#"{{"name":"{name}","later_field":{content}}}"#);
    PolicyDocument { name: name.into(), text: format!("name: {name}\n"), json, footprint }
}

fn plain(name: &str, content: usize) -> PolicyAction {
    PolicyAction::Apply(vec![document(name, content, Footprint::default())])
}

fn route(name: &str, topics: &str, target: &str) -> PolicyDocument {
    document(name, 0, Footprint { topics: patterns(topics), targets: vec![target.into()], ..Footprint::default() })
}

fn delete(name: &str) -> PolicyAction {
    PolicyAction::Delete { name: name.into() }
}

fn command(action: PolicyAction) -> PolicyCommand {
    static NUMBER: AtomicU64 = AtomicU64::new(1);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    PolicyCommand { number, author: "ann".into(), now_ms: 1000, expected_version: None, action }
}

/// Applies a command, and returns the version of its first policy afterwards.
fn submit(catalog: &mut Catalog, command: PolicyCommand) -> Result<Option<u64>, String> {
    let before = catalog.clone();
    let outcome = catalog.apply(Command::Policies(command)).into_result();
    assert_eq!(catalog.version(), before.version() + u64::from(*catalog != before));
    match outcome {
        Ok(Outcome::Policies(outcome)) => Ok(outcome.changes[0].after),
        Ok(other) => panic!("{other:?}"),
        Err(refusal) => {
            assert_eq!(*catalog, before, "a refused command changes nothing");
            Err(refusal.message)
        }
    }
}

fn run(catalog: &mut Catalog, action: PolicyAction) -> Result<Option<u64>, String> {
    submit(catalog, command(action))
}

fn apply(catalog: &mut Catalog, documents: impl Into<Vec<PolicyDocument>>) -> Result<Option<u64>, String> {
    run(catalog, PolicyAction::Apply(documents.into()))
}

#[test]
fn versions_count_changes_and_never_repeat() {
    let mut catalog = catalog();
    let rollback = |to| PolicyAction::Rollback { name: "p".into(), to };
    assert_eq!(run(&mut catalog, plain("p", 1)), Ok(Some(1)));
    assert!(run(&mut catalog, rollback(None)).unwrap_err().contains("has no earlier version"));
    assert_eq!(run(&mut catalog, plain("p", 1)), Ok(Some(1)));
    assert_eq!(run(&mut catalog, plain("p", 2)), Ok(Some(2)));
    assert_eq!(run(&mut catalog, rollback(None)), Ok(Some(3)));
    assert_eq!(run(&mut catalog, plain("p", 1)), Ok(Some(3)), "version 3 is a copy of version 1");
    assert_eq!(run(&mut catalog, delete("p")), Ok(None));
    assert!(catalog.policies().active().policies().is_empty());
    assert!(run(&mut catalog, delete("p")).unwrap_err().contains("was deleted at version 3"));
    assert_eq!(run(&mut catalog, rollback(None)), Ok(Some(4)));
    assert_eq!(catalog.policies().versions("p").next_back().unwrap().rollback_of, Some(3));
    assert!(run(&mut catalog, rollback(Some(9))).unwrap_err().contains("its history is 1 to 4"));
    assert_eq!((catalog.policies().revision(), catalog.policies().active().policies()[0].id.version), (5, 4));
}

#[test]
fn a_command_that_runs_twice_acts_once() {
    let mut catalog = catalog();
    let first = PolicyCommand { expected_version: Some(0), ..command(plain("p", 1)) };
    assert_eq!(submit(&mut catalog, first.clone()), Ok(Some(1)));
    assert_eq!(run(&mut catalog, plain("p", 2)), Ok(Some(2)));
    let mut restored = Catalog::decode(&catalog.encode()).unwrap();
    assert_eq!(submit(&mut restored, first), Ok(Some(1)));
    assert_eq!(restored, catalog);
}

#[test]
fn an_expected_version_must_be_in_force() {
    let mut catalog = catalog();
    let mut expecting =
        |version, action| submit(&mut catalog, PolicyCommand { expected_version: Some(version), ..command(action) });
    assert!(expecting(1, plain("p", 1)).unwrap_err().starts_with("VERSION_CONFLICT: policy 'p' does not exist"));
    assert_eq!(expecting(0, plain("p", 1)), Ok(Some(1)));
    assert_eq!(expecting(1, plain("p", 2)), Ok(Some(2)));
    assert!(expecting(1, delete("p")).unwrap_err().contains("is at version 2"));
}

#[test]
fn only_an_expired_fault_makes_an_unchanged_document_a_new_version() {
    let mut catalog = catalog();
    let fault = document("p", 0, Footprint { expires_after_ms: Some(500), ..Footprint::default() });
    for (now_ms, version) in [(1000, 1), (1499, 1), (1500, 2), (1999, 2)] {
        let command = PolicyCommand { now_ms, ..command(PolicyAction::Apply(vec![fault.clone()])) };
        assert_eq!(submit(&mut catalog, command), Ok(Some(version)), "{now_ms}");
    }
}

#[test]
fn policies_overlap_if_they_set_one_section_for_one_scope() {
    let setting = |name, section: &str, [topics, principals, groups]: [&str; 3]| {
        let topics = patterns(topics);
        let principals = patterns(principals);
        let groups = patterns(groups);
        document(
            name,
            0,
            Footprint { topics, principals, groups, sections: vec![section.into()], ..Footprint::default() },
        )
    };
    let mut catalog = catalog();
    apply(&mut catalog, [setting("p", "breaker", ["a*", "shop", "g*"])]).unwrap();
    for (section, selectors, overlaps) in [
        ("breaker", ["", "", ""], true),
        ("breaker", ["b a", "s*", "g1"], true),
        ("retries", ["", "", ""], false),
        ("breaker", ["b", "", ""], false),
        ("breaker", ["", "shop2", ""], false),
        ("breaker", ["", "", "h*"], false),
    ] {
        let result = apply(&mut catalog.clone(), [setting("q", section, selectors)]);
        assert_eq!(result.is_err_and(|message| message.contains("'q' overlaps policy 'p'")), overlaps, "{selectors:?}");
    }
    // One command can move a section to another policy.
    apply(&mut catalog, [setting("q", "breaker", ["", "", ""]), document("p", 1, Footprint::default())]).unwrap();

    let canary = |name, group: &str, topics| {
        document(
            name,
            0,
            Footprint { topics: patterns(topics), canary_group: Some(group.into()), ..Footprint::default() },
        )
    };
    apply(&mut catalog, [canary("c1", "g", "a"), canary("c2", "h", "a")]).unwrap();
    assert!(apply(&mut catalog, [canary("c3", "g", "b")]).unwrap_err().contains("a canary for group 'g'"));
}

#[test]
fn cycles_are_refused_but_a_policy_may_select_its_own_target() {
    let mut catalog = catalog();
    apply(&mut catalog.clone(), [route("all", "*", "b")]).unwrap();
    apply(&mut catalog, [route("ab", "a", "b"), route("bc", "b", "c")]).unwrap();
    assert_eq!(
        apply(&mut catalog, [route("ca", "c*", "a")]).unwrap_err(),
        "splits and shadows form a cycle: policy 'ca' sends to 'a', from where policy 'ab' sends to 'b', from where \
         policy 'bc' sends to 'c', from where policy 'ca' sends again"
    );
}

#[test]
fn targets_must_exist_and_stay() {
    let mut catalog = catalog();
    for missing in [route("p", "a", "nowhere"), route("p", "nowhere", "a")] {
        let message = apply(&mut catalog, [route("valid", "c", "b"), missing]).unwrap_err();
        assert!(message.starts_with("policy 'p': there is no topic 'nowhere'"), "{message}");
    }
    apply(&mut catalog, [route("p", "a later*", "b")]).unwrap();
    let delete_topic = |name: &str| Command::DeleteTopic { name: name.into(), id: None };
    assert!(catalog.apply(delete_topic("b")).into_result().unwrap_err().message.contains("of policy 'p'"));
    assert!(catalog.apply(delete_topic("a")).into_result().is_ok());
    run(&mut catalog, delete("p")).unwrap();
    assert!(catalog.apply(delete_topic("b")).into_result().is_ok());
    assert!(run(&mut catalog, PolicyAction::Rollback { name: "p".into(), to: None }).unwrap_err().contains("no topic"));
}

#[test]
fn the_number_of_policies_and_versions_is_bounded() {
    let mut catalog = catalog();
    for content in 1..=VERSIONS_KEPT + 2 {
        run(&mut catalog, plain("old", content)).unwrap();
    }
    assert_eq!(catalog.policies().versions("old").map(|kept| kept.version).next(), Some(3));
    run(&mut catalog, delete("old")).unwrap();
    let names: Vec<String> = (0..POLICIES_MAX).map(|number| format!("p{number}")).collect();
    apply(&mut catalog, Vec::from_iter(names.iter().map(|name| document(name, 0, Footprint::default())))).unwrap();
    assert!(run(&mut catalog, plain("more", 0)).unwrap_err().contains("at most 256 policies"));
    for name in &names {
        run(&mut catalog, delete(name)).unwrap();
    }
    assert_eq!(catalog.policies().versions("old").count(), 0);
    assert_eq!(run(&mut catalog, plain("old", 0)), Ok(Some(13)), "its versions don't repeat without its history");
}

#[test]
fn the_stored_size_is_bounded() {
    let mut catalog = catalog();
    let large = |number: usize, content| {
        [PolicyDocument { text: "#".repeat(200_000), ..document(&format!("p{number}"), content, Footprint::default()) }]
    };
    for (content, number) in (0..3).flat_map(|content| (0..5).map(move |number| (content, number))) {
        apply(&mut catalog, large(number, content)).unwrap();
    }
    assert!(apply(&mut catalog, large(5, 0)).unwrap_err().contains("bytes of policies"));
    assert!(catalog.encode().len() < STORED_BYTES_MAX + (8 << 10));
    assert_eq!(catalog.policies().versions("p0").map(|kept| kept.version).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn the_stored_form_is_stable() {
    const DOCUMENT: &str = r#"{"name":"p","text":"name: p\n","json":"{\"name\":\"p\",\"later_field\":0}","footprint":{"topics":["a"],"principals":["s*"],"groups":["g"],"sections":["split"],"canary_group":"g","targets":["b"],"expires_after_ms":5}}"#;
    let mut catalog = catalog();
    assert!(!String::from_utf8_lossy(&catalog.encode()).contains("policies"), "older nodes refuse the field");
    let actions = [
        format!(r#"{{"apply":[{DOCUMENT}]}}"#),
        r#"{"delete":{"name":"p"}}"#.into(),
        r#"{"rollback":{"name":"p","to":1}}"#.into(),
    ];
    let mut outcomes = Vec::new();
    for (number, action) in actions.iter().enumerate() {
        let expected = number % 2;
        let body = format!(
            r#"{{"number":{number},"author":"ann","now_ms":7,"expected_version":{expected},"action":{action}}}"#
        );
        let bytes = format!(r#"{{"version":1,"body":{{"policies":{body}}}}}"#);
        let command = Command::decode(bytes.as_bytes()).unwrap();
        assert_eq!(command.encode(), bytes.as_bytes());
        outcomes.push(catalog.apply(command).encode());
    }
    let created = r#"{"revision":1,"changes":[{"name":"p","before":null,"after":1}]}"#;
    assert_eq!(outcomes[0], format!(r#"{{"version":1,"body":{{"policies":{created}}}}}"#));
    let by = |revision| format!(r#"{{"author":"ann","at_ms":7,"revision":{revision}}}"#);
    let stored = [
        r#""policies":{"revision":3,"dropped_version":0,"versions":["#,
        &format!(r#"{{"version":1,"applied":{},"deleted":{},"document":{DOCUMENT}}},"#, by(1), by(2)),
        &format!(r#"{{"version":2,"applied":{},"rollback_of":1,"document":{DOCUMENT}}}],"#, by(3)),
        &format!(r#""commands":[[0,{created}],"#),
    ];
    let snapshot = String::from_utf8(catalog.encode().into()).unwrap();
    assert!(snapshot.contains(&stored.concat()), "{snapshot}");
    assert_eq!(Catalog::decode(snapshot.as_bytes()).unwrap(), catalog);
    assert!(
        Catalog::decode(snapshot.replace(r#"{"version":2,"applied""#, r#"{"version":1,"applied""#).as_bytes()).is_err()
    );
}

#[test]
fn the_history_tells_when_each_split_began_and_ended() {
    let mut catalog = catalog();
    let split = |content: usize, target: &str| {
        let sections = vec!["split".to_owned()];
        [document("p", content, Footprint { sections, ..route("p", "a", target).footprint })]
    };
    let former = |catalog: &Catalog, since_ms| -> Vec<u64> {
        catalog.policies().former_splits(since_ms).iter().map(|(version, _)| version.version).collect()
    };
    let changed = |catalog: &Catalog, revision| {
        ["a", "b", "c", "d"].map(|topic| catalog.policies().has_split_changed_since(revision, topic))
    };

    apply(&mut catalog, split(1, "b")).unwrap();
    assert_eq!(changed(&catalog, 0), [true, true, false, false]);
    run(&mut catalog, plain("other", 0)).unwrap();
    assert_eq!(changed(&catalog, 1), [false; 4]);
    assert!(former(&catalog, 0).is_empty());

    apply(&mut catalog, split(2, "c")).unwrap();
    assert_eq!(changed(&catalog, 2), [true, true, true, false]);
    run(&mut catalog, delete("p")).unwrap();
    assert_eq!(changed(&catalog, 3), [true, false, true, false]);
    assert_eq!(changed(&catalog, 4), [false; 4]);
    assert_eq!(former(&catalog, 999), [2, 1]);
    assert!(former(&catalog, 1000).is_empty());
}
