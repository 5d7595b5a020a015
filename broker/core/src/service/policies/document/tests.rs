//! Tests of reading documents: the forms that are accepted, and the message for each mistake.

use busbar_proto::policy::limits::TEXT_BYTES_MAX;

use super::*;

const EXAMPLE: &str = r#"# Für die Bestellungen
name: orders
topics: ["orders*"]          # also principals, groups; all optional
timeouts: {delivery: 10s}
retries: {backoff: 50ms, backoff_max: 2s, budget_percent: 20}
breaker: {failures: 5, open_for: 1s}
redelivery: {max_deliveries: 8, lease: 1m}
rate_limit: {publish_records_per_second: 1000}
split:
  - {topic: orders.v2, percent: 20}
shadow: {topic: orders.shadow, percent: 100}
fault: {delay: 200ms, delay_percent: 50, abort_percent: 5, duplicate_percent: 1, expires_after: 10m}
canary: {group: billing, version: v2, percent: 10, rollback_above_failure_percent: 5}
"#;

fn only(file: impl AsRef<[u8]>) -> PolicyDocument {
    let [document] = read(file.as_ref()).unwrap().try_into().unwrap();
    document
}

fn message(file: impl AsRef<[u8]>) -> String {
    read(file.as_ref()).expect_err(&String::from_utf8_lossy(file.as_ref())).message
}

#[test]
fn a_document_has_its_text_and_its_footprint() {
    let PolicyDocument { name, text, footprint, .. } = only(EXAMPLE);
    assert_eq!((&*name, &*text), ("orders", EXAMPLE));
    let sections = ["timeouts", "retries", "breaker", "redelivery", "split", "shadow", "fault", "rate_limit per topic"];
    assert_eq!(footprint.sections, sections);
    assert_eq!(footprint.targets, ["orders.v2", "orders.shadow"]);
    assert_eq!(footprint.canary_group.as_deref(), Some("billing"));
}

#[test]
fn a_storage_quota_holds_for_topics() {
    let document = only("name: a\ntopics: [a.*]\nstorage_quota: {bytes: 1KiB, topics: 2, partitions: 3}");
    let json = r#"{"name":"a","topics":["a.*"],"storage_quota":{"bytes":1024,"topics":2,"partitions":3}}"#;
    assert_eq!(document.json, json);
    assert_eq!(document.footprint.sections, ["storage_quota"]);

    assert!(message("name: a\nstorage_quota: {}").contains("it sets nothing"));
    assert!(message("name: a\nstorage_quota: {topics: 0}").contains("at least 1"));
    assert!(message("name: a\nprincipals: [b]\nstorage_quota: {topics: 1}").contains("neither `principals`"));
}

#[test]
fn every_way_to_save_a_document_gives_the_same_policy() {
    let json = only(EXAMPLE).json;
    let marked = format!("\u{feff}{}", EXAMPLE.replace('\n', "\r\n"));
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let indented = format!("{:#}", serde_json::from_str::<serde_json::Value>(&json).unwrap()).replace("  ", "\t");
    for file in [
        utf16(&marked, u16::to_le_bytes),
        utf16(&marked, u16::to_be_bytes),
        marked.into_bytes(),
        EXAMPLE.replace('\n', "\r").into(),
        format!("%YAML 1.2\n---\n{EXAMPLE}...\n").into(),
        format!("---\n---\n{EXAMPLE}---\n# nothing more\n").into(),
        EXAMPLE.replace("1000", "1_000").replace("1m", "60s").replace("failures: 5", "failures: 5.0").into(),
        EXAMPLE
            .replace("for: 1s", "for: !!str 1s")
            .replace("ent: 20}\nb", "ent: &p 20}\nb")
            .replace("t: 20}", "t: *p}")
            .into(),
        json.replacen('{', r#"{"$schema":"policy.schema.json","#, 1).into(),
        indented.into(),
    ] {
        let document = only(&file);
        assert_eq!(document.json, json, "{}", String::from_utf8_lossy(&file));
        assert_eq!(only(&document.text), document, "the stored text applies again");
    }
}

#[test]
fn a_field_decides_what_a_scalar_means() {
    let json =
        only("{name: 7, topics: [no, 1.10], shadow: null, canary: {group: on, version: 2.10, percent: '5'}}").json;
    assert_eq!(json, r#"{"name":"7","topics":["no","1.10"],"canary":{"group":"on","version":"2.10","percent":5.0}}"#);
}

#[test]
fn each_document_of_a_file_has_its_own_text() {
    let texts =
        |file: &str| read(file.as_bytes()).unwrap().into_iter().map(|document| document.text).collect::<Vec<_>>();
    assert_eq!(texts("# a\nname: a\n---\n# b\nname: b"), ["# a\nname: a\n", "---\n# b\nname: b"]);
    let with_directive = texts("name: a\n...\n%YAML 1.2\n---\nname: b\n");
    assert_eq!(with_directive.iter().map(|text| only(text).name).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(message("name: a\n---\nname: a"), "line 3: the file has two policies named 'a'");
    assert!(message("name: a\n---\nname: b\nnme: c").starts_with("line 4: unknown key"));
}

#[test]
fn a_mistake_names_its_line() {
    for (rest, expected) in [
        ("timeout: {delivery: 1s}", "line 2: unknown key `timeout`: did you mean `timeouts`?"),
        (
            "retries:\n  backoff: 1s\n  backof_max: 2s",
            "line 4: retries: unknown key `backof_max`: did you mean `backoff_max`?",
        ),
        ("split:\n- topic: a\n  weight: 5", "line 4: split: unknown key `weight`: the closest is `"),
        ("breaker: {failures:5}", "line 2: breaker: unknown key `failures:5`: write a space after the colon"),
        ("topics: [a]\ntopics: [b]", "line 3: duplicate key `topics`: it is also in line 2"),
        ("topics:", "line 2: topics: expected a list, such as [a, b], found no value"),
        ("topics: []", "line 2: topics: the list is empty"),
        ("topics: orders", "line 2: topics: expected a list"),
        ("topics:\n- a\n- a*b", "line 4: topics: \"a*b\" is no name or prefix"),
        ("topics:\n- a\n- a b", "line 4: topics: `a b` matches no name"),
        ("topics:\u{a0}[a]\ngroups: [g]", "line 2: invalid YAML or JSON: replace the no-break space"),
        ("// all\ntopics: [a]", "line 2: invalid YAML or JSON: a comment starts with #"),
        ("topics: [*]", "line 2: invalid YAML or JSON"),
        ("timeouts:\ndelivery: 1s", "line 3: unknown key `delivery`"),
        ("timeouts:", "line 2: timeouts: expected keys and values (delivery"),
        ("timeouts: {}", "line 2: timeouts: it sets nothing"),
        ("timeouts:\n  delivery: 10", "line 3: timeouts.delivery: \"10\" is no duration"),
        ("timeouts:\n  delivery: 1M", "line 3: timeouts.delivery: 1month is out of range"),
        ("retries:\n  backoff: 2s\n  backoff_max: 1s", "line 4: retries.backoff_max: 1s is out of range: write 2s to"),
        ("breaker: {failures: -1}", "line 2: breaker.failures: expected a positive whole number"),
        ("breaker: {failures: 1.000}", "line 2: breaker.failures: expected a positive whole number"),
        ("breaker: {failures: 5000000000}", "line 2: breaker.failures: expected a number up to 4294967295"),
        ("redelivery:\n  lease: 0s", "line 3: redelivery.lease: 0s is out of range"),
        ("redelivery:\n  max_deliveries: 0", "line 3: redelivery.max_deliveries: it must be at least 1"),
        ("rate_limit:\n  connections: 0", "line 3: rate_limit.connections: it must be at least 1"),
        ("rate_limit: {consume_records_per_hour: 0}", "line 2: rate_limit.consume_records_per_hour: it must be"),
        (
            "rate_limit: {publish_records_per_hour: 9, publish_records_per_second: 1}",
            "line 2: rate_limit.publish_records_per_hour: `publish_records_per_second` sets the same limit",
        ),
        ("rate_limit: {per: user}", "line 2: rate_limit.per: `user` is not one of topic, principal, group"),
        ("rate_limit: {per: group, consume_records_per_second: 1}", "line 2: rate_limit.per: it needs `groups`"),
        (
            "groups: [g]\nrate_limit: {publish_records_per_second: 1}",
            "line 3: rate_limit: with `groups`, only consuming",
        ),
        ("shadow: {topic: a, percent: 20%}", "line 2: shadow.percent: expected a number without a unit"),
        ("shadow: {topic: a, percent: nan}", "line 2: shadow.percent: NaN is no percentage"),
        (
            "split:\n- {topic: a, percent: 60}\n- {topic: b, percent: 40.5}",
            "line 4: split.percent: the entries add up to 100.5",
        ),
        ("split:\n- {topic: a}", "line 3: split: an entry needs `percent` or `when`"),
        ("split:\n- topic: a\n  when: 'type = = 1'", "line 4: split.when: the filter does not parse"),
        ("topics: [a]\nshadow: {topic: a}", "line 3: shadow: it would form a cycle"),
        ("groups: [g]\nshadow: {topic: a}", "line 3: shadow: it can never apply"),
        ("fault:\n  delay: 1s", "line 2: fault: the key `expires_after` is missing"),
        ("fault:\n  delay: 1s\n  expires_after: 25h", "line 4: fault.expires_after: 1day 1h is out of range"),
        ("fault: {delay_percent: 5, expires_after: 1m}", "line 2: fault.delay_percent: it needs a `delay`"),
        ("fault: {lost_response_percent: 5, applies_to: delivery, expires_after: 1m}", "line 2: fault.lost_response"),
        ("fault: {expires_after: 1m}", "line 2: fault: it injects nothing"),
        ("paused: true", "line 2: paused: a pause holds for whole groups"),
        ("groups: [g]\ncanary: {group: h, version: v, percent: 5}", "line 3: canary.group: it can never apply"),
        ("topics: !include x", "line 2: the tag `!include` is not supported"),
        ("# \u{1b}", "line 2: the control character"),
    ] {
        let found = message(format!("name: p\n{rest}\n"));
        assert!(found.starts_with(expected), "{rest}\n{found}");
    }
    assert!(message("name: p\nrate_limit: {consume_records_per_second: 0.2}").ends_with("`consume_records_per_hour`"));
    assert_eq!(message("# nothing\n"), "the file has no policy document");
    assert_eq!(message("topics: [a]"), "line 1: the key `name` is missing");
    assert!(message("name: a b").starts_with("line 1: name: a name has"));
    assert!(message("[{name: a}]").contains("separate policies with a line `---`"));
    assert!(message(b"name: p\n# gr\xfcn").starts_with("line 2: the text is not UTF-8"));
}

#[test]
fn a_limit_for_a_group_is_stored_without_its_default_key() {
    let file = b"name: p\ngroups: [g]\nrate_limit: {per: group, consume_records_per_second: 5}";
    let document = read(file).unwrap().remove(0);
    assert_eq!(document.json, r#"{"name":"p","groups":["g"],"rate_limit":{"consume_records_per_second":5}}"#);
    assert_eq!(document.footprint.sections, ["rate_limit per group"]);
}

#[test]
fn size_depth_and_aliases_are_limited() {
    assert!(message("#".repeat(TEXT_BYTES_MAX + 1)).contains("larger than 16384 bytes"));
    assert!(message(format!("name: {}{}", "[".repeat(20), "]".repeat(20))).contains("nested more than 8 deep"));
    assert!(message("[".repeat(TEXT_BYTES_MAX)).starts_with("line 1: "));
    assert!(message("name: a\n---\n".repeat(40)).contains("at most 32 documents"));
    assert!(message("name: &a [*a]").starts_with("line 1: "));
    let tenfold = |level: u8| format!("k{level}: &a{} [{}]\n", level + 1, format!("*a{level}, ").repeat(10));
    let growing: String = (0..6).map(tenfold).collect();
    assert!(message(format!("name: &a0 x\n{growing}")).contains("aliases expand the file"));
}

#[test]
fn aliases_and_merged_keys_keep_their_spelling() {
    let aliases = "*t, ".repeat(55);
    let many = only(format!("name: a\ntopics: [&t 0x10, {aliases}1e999, 007]\nprincipals: [{aliases}]"));
    assert!(many.json.contains(r#""0x10","1e999","007"]"#), "{}", many.json);
    let merged =
        only("# größe\nname: a\ncanary: {<<: [{version: 2.10, group: x}, {version: 3}], group: no, percent: 5}");
    assert!(merged.json.contains(r#"{"group":"no","version":"2.10","#), "{}", merged.json);
    assert!(message("7: a\n'7': b").starts_with("line 2: duplicate key `7`"));
    for blank in ["{name: a, timeouts}", "{name: a, timeouts: }", "name: a\ntimeouts: &t", "timeouts: # x\nname: a"] {
        assert!(message(blank).ends_with("found no value"), "{blank}");
    }
}

#[test]
fn the_committed_schema_is_current() {
    let committed = include_str!("../../../../../../docs/policy.schema.json");
    assert!(committed == format!("{:#}\n", schema()), "run `busbar policy schema > docs/policy.schema.json`");
    assert_eq!(schema()["definitions"]["Fault"]["additionalProperties"], false);
}
