//! Tests of configuration loading: precedence, aliases, every kind of error, and round trips.

use std::path::PathBuf;

use proptest::prelude::*;

use super::*;

/// Loads `file` (TOML text), variables and flags. Errors are returned as `origin: message`.
fn load(file: &str, env: &[(&str, &str)], flags: &[(&str, &str)]) -> Result<Config, Vec<String>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, file).unwrap();
    let owned = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    };
    Config::load(Some(&path), owned(env).into_iter(), &owned(flags)).map_err(|errors| {
        let strip = dir.path().display().to_string() + "/";
        errors.errors().iter().map(|error| error.to_string().replace(&strip, "")).collect()
    })
}

#[test]
fn an_empty_file_gives_the_valid_default() {
    assert_eq!(load("", &[], &[]), Ok(Config::default()));
}

#[test]
fn a_long_duration_is_printed_in_days() {
    for (text, printed) in [("0", "0s"), ("1d", "1day"), ("7d", "7days"), ("60d", "60days"), ("9601h", "400days 1h")] {
        let duration = Millis::from_text(text).unwrap();
        assert_eq!(duration.to_string(), printed);
        assert_eq!(Millis::from_text(printed), Ok(duration));
    }
}

#[test]
fn a_syntax_error_does_not_quote_its_line() {
    let errors = load("[jwt]\njwks_url = 'https://id.example/keys?sig=SECRET\n", &[], &[]).unwrap_err();

    assert!(errors[0].starts_with("node.toml: invalid TOML at line 2, column "), "{errors:?}");
    assert!(!errors[0].contains("SECRET"), "{errors:?}");
}

#[test]
fn a_file_may_be_utf16() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let text = "\u{feff}[node]\r\ndata_dir = '/größe'\r\n";
    std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    assert_eq!(Config::load(Some(&path), std::iter::empty(), &[]).unwrap().node.data_dir, PathBuf::from("/größe"));
}

#[test]
fn default_variables_yield_to_every_other_source() {
    let default = ("BUSBAR_DEFAULT_NODE__DATA_DIR", "/image");
    let dir = |file, env: &[_]| load(file, env, &[]).unwrap().node.data_dir;
    assert_eq!(dir("", &[default]), PathBuf::from("/image"));
    assert_eq!(dir("[node]\ndata_dir = '/file'", &[default]), PathBuf::from("/file"));
    assert_eq!(dir("", &[("BUSBAR_NODE__DATA_DIR", "/variable"), default]), PathBuf::from("/variable"));
}

#[test]
fn flags_win_over_variables_over_the_file() {
    let file = "[log]\nsegment_bytes = '32MiB'\ntail_cache_bytes = 16777216\njournal_files_max = 4";
    let env = [("BUSBAR_LOG__SEGMENT_BYTES", "48MiB"), ("BUSBAR_LOG__TAIL_CACHE_BYTES", "24MiB")];
    let config = load(file, &env, &[("log.segment_bytes", "64MiB")]).unwrap();
    assert_eq!(config.log.segment_bytes, ByteSize::mib(64));
    assert_eq!(config.log.tail_cache_bytes, ByteSize::mib(24));
    assert_eq!(config.log.journal_files_max, 4);
}

#[test]
fn aliases_work_in_every_source_and_the_canonical_name_is_printed() {
    for (alias, canonical) in [
        ("limits.partial_request_bytes", "limits.unfinished_bytes"),
        ("limits.pending_response_bytes", "limits.untaken_bytes"),
        ("scrub.interval_ms", "scrub.every_ms"),
    ] {
        let value = "123456789";
        let want = load("", &[], &[(canonical, value)]).unwrap();
        assert_ne!(want, Config::default());
        for name in [alias, canonical] {
            let variable = format!("BUSBAR_{}", name.replace('.', "__").to_ascii_uppercase());
            assert_eq!(load(&format!("{name} = {value}"), &[], &[]).unwrap(), want);
            assert_eq!(load("", &[(&variable, value)], &[]).unwrap(), want);
            assert_eq!(load("", &[], &[(name, value)]).unwrap(), want);
        }
        let is_printed = |path: &str| want.to_toml().contains(&format!("\n{} = ", path.split_once('.').unwrap().1));
        assert!(is_printed(canonical));
        assert!(!is_printed(alias));
    }
}

#[test]
fn both_names_of_a_key_in_one_source_are_an_error() {
    for errors in [
        load("[scrub]\nevery_ms = 1\ninterval_ms = 1", &[], &[]),
        load("", &[("BUSBAR_SCRUB__EVERY_MS", "1"), ("BUSBAR_SCRUB__INTERVAL_MS", "1")], &[]),
        load("", &[], &[("scrub.every_ms", "1"), ("scrub.interval_ms", "1")]),
    ] {
        let errors = errors.unwrap_err();
        let want = "scrub.interval_ms and scrub.every_ms are two names for the same key: set only one of them";
        assert!(errors.len() == 1, "{errors:?}");
        assert!(errors[0].ends_with(want), "{errors:?}");
    }
}

#[test]
fn a_later_source_overrides_under_either_name() {
    let interval = |config: Result<Config, _>| config.unwrap().scrub.every_ms.get();
    let file = "[scrub]\nevery_ms = 1";
    let env = [("BUSBAR_SCRUB__INTERVAL_MS", "2")];
    assert_eq!(interval(load(file, &env, &[])), 2);
    assert_eq!(interval(load(file, &env, &[("scrub.every_ms", "3")])), 3);
    assert_eq!(interval(load("", &[], &[("scrub.interval_ms", "4"), ("scrub.interval_ms", "5")])), 5);
}

#[test]
fn names_are_unique_and_a_misspelt_alias_is_suggested() {
    let mut names = std::collections::HashSet::new();
    assert!(Config::KEYS.iter().flat_map(Key::paths).all(|path| names.insert(path)));
    let errors = load("", &[], &[("scrub.intervall_ms", "1")]).unwrap_err();
    assert!(errors[0].ends_with("did you mean \"scrub.interval_ms\"?"), "{errors:?}");
}

#[test]
fn other_variables_are_ignored() {
    let env = [("BUSBAR_LOG", "debug"), ("BUSBAR_SERVER", "x"), ("PATH", "/bin"), ("OTHER__KEY", "1")];
    assert_eq!(load("", &env, &[]), Ok(Config::default()));
}

#[test]
fn nodes_are_read_from_tables_and_from_text() {
    let file = "[node]\nid = 2\n[[cluster.initial_nodes]]\nid = 1\naddress = 'a:1'\npeer_address = 'a:2'\n\
                [[cluster.initial_nodes]]\nid = 2\naddress = 'b:1'\npeer_address = '[::1]:2'";
    let from_file = load(file, &[], &[]).unwrap();
    let text = [("cluster.initial_nodes", "1=a:1/a:2, 2=b:1/[::1]:2"), ("node.id", "2")];
    assert_eq!(load("", &[], &text).unwrap(), from_file);
    assert_eq!(from_file.cluster.initial_nodes[1].peer_address, HostPort::new("::1", 2));
}

const OPEN: &[(&str, &str)] = &[("security.mode", "open")];
const PROVIDER: &str = "[[jwt.providers]]\nissuer = 'a'\naudience = 'b,c'\njwks_file = 'd'\nprincipal_prefix = 'e:'\n";

#[test]
fn a_printed_key_set_url_loses_its_user_password_and_query() {
    for (url, shown) in [
        ("https://u:SECRET@id.example/keys?app=1", "https://REDACTED@id.example/keys?REDACTED"),
        ("https://id.example/keys?sig=SECRET&for=a@SECRET", "https://id.example/keys?REDACTED"),
        ("https://id.example/keys/shop@example", "https://id.example/keys/shop@example"),
    ] {
        let mut config = load(PROVIDER, &[], OPEN).unwrap();
        config.jwt.jwks_url = Some(url.to_owned());
        config.jwt.providers.0[0].jwks_url = Some(url.to_owned());

        let printed = config.to_toml();
        assert_eq!(printed.matches(shown).count(), 2, "{printed}");
        assert!(!printed.contains("SECRET"), "{printed}");
        assert_eq!(printed.contains("restore the query"), url.contains('?'), "{printed}");
    }
}

#[test]
fn providers_are_read_from_tables_and_from_text_and_printed() {
    let config = load(PROVIDER, &[], OPEN).unwrap();
    assert_eq!(config.jwt.all_providers().map(|jwt| jwt.audience.as_deref()).collect::<Vec<_>>(), [Some("b,c")]);
    let text = "[{ issuer = 'a', audience = 'b,c', jwks_file = 'd', principal_prefix = 'e:' }]";
    assert_eq!(load("", &[("BUSBAR_JWT__PROVIDERS", text)], OPEN).unwrap(), config);
    assert_eq!(load(&config.to_toml(), &[], &[]).unwrap(), config);
    assert_eq!(load(PROVIDER, &[], &[("jwt.providers", "")]), Ok(Config::default()));
}

#[test]
fn each_provider_is_checked_like_the_first() {
    for (file, want) in [
        (PROVIDER.repeat(2), "the issuer \"a\" is listed twice"),
        (PROVIDER.repeat(17), "the maximum is 16"),
        (PROVIDER.replace("audience", "#"), "entry 1: jwt.audience: is required"),
        (PROVIDER.replace("principal_prefix", "#"), "entry 1: principal_prefix is required"),
        (format!("{PROVIDER}roles_claim = 'groups'"), "entry 1: role_prefix is required"),
        (PROVIDER.replace("jwks_file", "#"), "entry 1: jwks_file or jwks_url is required"),
        (PROVIDER.replace("jwks_file", "jwks_url"), "must be an https URL"),
        (format!("{PROVIDER}providers = []"), "unknown key \"providers\""),
    ] {
        let errors = load(&file, &[], OPEN).unwrap_err();
        assert!(errors.len() == 1, "want {want:?}, got {errors:?}");
        assert!(errors[0].contains(want), "want {want:?}, got {errors:?}");
    }
}

const NODES: &str = "[[cluster.initial_nodes]]\nid = 1\naddress = 'a:1'\npeer_address = 'a:2'\n";

/// A file, a variable, a flag, and the start of the single error that they cause.
type Case = (&'static str, Option<(&'static str, &'static str)>, Option<(&'static str, &'static str)>, &'static str);

const ERROR_CASES: &[Case] = &[
    (
        "[log]\nsegment_byts = 1",
        None,
        None,
        "node.toml: unknown key \"log.segment_byts\": did you mean \"log.segment_bytes\"?",
    ),
    (
        "[lgo]\nsegment_bytes = 1",
        None,
        None,
        "node.toml: unknown key \"lgo.segment_bytes\": did you mean \"log.segment_bytes\"?",
    ),
    (
        "zzzzzzzzzzzz = 1",
        None,
        None,
        "node.toml: unknown key \"zzzzzzzzzzzz\": `busbar check-config` lists the known keys",
    ),
    ("[node]\nid = 1.0", None, None, "node.toml: node.id: the number 1 is written as a float"),
    ("[log", None, None, "node.toml: invalid TOML at line 1, column 5"),
    (
        "",
        Some(("BUSBAR_LOG__SEGMENTBYTES", "1")),
        None,
        "BUSBAR_LOG__SEGMENTBYTES: unknown key \"log.segmentbytes\": did you mean \"log.segment_bytes\"?",
    ),
    (
        "",
        None,
        Some(("raft.heartbeat", "1")),
        "--raft.heartbeat: unknown key \"raft.heartbeat\": did you mean \"raft.heartbeat_ms\"?",
    ),
    (
        "[log]\nsegment_bytes = '1MB'",
        None,
        None,
        "node.toml: log.segment_bytes: 1000000B is too small: the minimum is 1MiB",
    ),
    ("[log]\nsegment_bytes = '1 parsec'", None, None, "node.toml: log.segment_bytes: \"1 parsec\" is not a size"),
    ("[log]\nsegment_bytes = -1", None, None, "node.toml: log.segment_bytes: \"-1\" is not a size"),
    (
        "[log]\nsegment_bytes = [1]",
        None,
        None,
        "node.toml: log.segment_bytes: expected a string, integer or boolean, found array",
    ),
    (
        "",
        None,
        Some(("log.segment_bytes", "99999999999999TiB")),
        "--log.segment_bytes: log.segment_bytes: \"99999999999999TiB\" is more than 2^64 bytes",
    ),
    (
        "[raft]\nheartbeat_ms = '1 fortnight'",
        None,
        None,
        "node.toml: raft.heartbeat_ms: \"1 fortnight\" is not a duration",
    ),
    ("[raft]\nheartbeat_ms = '1.5ms'", None, None, "node.toml: raft.heartbeat_ms: \"1.5ms\" is not"),
    ("[log]\ndirect_io = 'yes'", None, None, "node.toml: log.direct_io: \"yes\" is neither true nor false"),
    ("[listen]\naddress = '7400'", None, None, "node.toml: listen.address: \"7400\" is not an address"),
    ("[listen]\naddress = 'a:b:1'", None, None, "node.toml: listen.address: \"a:b:1\" is not an address"),
    ("[listen]\naddress = 'a:70000'", None, None, "node.toml: listen.address: \"a:70000\" is not an address"),
    (
        "[[cluster.initial_nodes]]\nid = 1\nadress = 'a:1'",
        None,
        None,
        "node.toml: cluster.initial_nodes: unknown key \"adress\" of a node",
    ),
    (
        "[[cluster.initial_nodes]]\nid = 1\naddress = 'a:1'",
        None,
        None,
        "node.toml: cluster.initial_nodes: a node is missing the key \"peer_address\"",
    ),
    (NODES, None, None, "node.id: is required with cluster.initial_nodes"),
    (NODES, None, Some(("node.id", "7")), "node.id: 7 is not among cluster.initial_nodes (1)"),
    ("", None, Some(("node.id", "0")), "node.id: 0 means \"no node\""),
    ("", None, Some(("cluster.name", "a b")), "cluster.name: \"a b\" is not a valid cluster name"),
    (
        "security.mode = 'open'",
        None,
        Some(("listen.address", "0.0.0.0:7400")),
        "listen.advertise: is required: clients and peers can't connect to 0.0.0.0",
    ),
    ("", None, Some(("listen.http_address", "127.0.0.1:7500")), "listen.http_address: is 127.0.0.1:7500, the address"),
    ("", None, Some(("listen.kafka_address", "127.0.0.1:7400")), "listen.kafka_address: is 127.0.0.1:7400, the"),
    (
        "security.mode = 'open'",
        None,
        Some(("listen.kafka_address", "0.0.0.0:9092")),
        "listen.advertise_kafka: is required",
    ),
    ("", None, Some(("listen.advertise_kafka", "a:9092")), "listen.advertise_kafka: has no effect"),
    ("", None, Some(("kafka.session_timeout_min_ms", "1h")), "kafka.session_timeout_min_ms: 1h is more than"),
    ("", None, Some(("listen.advertise_peer", "a:0")), "listen.advertise_peer: a:0 is not reachable"),
    (
        "",
        None,
        Some(("listen.peer_address", "127.0.0.1:7400")),
        "listen.peer_address: is 127.0.0.1:7400, the same as listen.address",
    ),
    ("", None, Some(("cluster.join", "a:1,b:0")), "cluster.join: b:0 is not reachable"),
    (
        "",
        None,
        Some(("raft.heartbeat_ms", "200ms")),
        "raft.election_min_ms: 400ms must be at least 3 times raft.heartbeat_ms (200ms)",
    ),
    (
        "",
        None,
        Some(("raft.election_max_ms", "400")),
        "raft.election_max_ms: 400ms must be more than raft.election_min_ms (400ms)",
    ),
    (
        "",
        None,
        Some(("limits.partition_in_flight_bytes", "1GiB")),
        "limits.partition_in_flight_bytes: 1GiB is more than",
    ),
];

#[test]
fn each_error_names_its_origin_and_the_fix() {
    for (file, env, flags, want) in ERROR_CASES {
        let errors = load(file, env.as_slice(), flags.as_slice()).unwrap_err();
        assert!(errors.len() == 1, "want {want:?}, got {errors:?}");
        assert!(errors[0].starts_with(want), "want {want:?}, got {errors:?}");
    }
}

#[test]
fn a_no_break_space_is_named() {
    let errors = load("[node]\nid =\u{a0}1", &[], &[]).unwrap_err();
    assert!(errors[0].contains("no-break space (U+00A0)"), "{errors:?}");
}

#[test]
fn a_missing_file_is_named() {
    let errors = Config::load(Some(Path::new("no/such.toml")), std::iter::empty(), &[]).unwrap_err();
    assert!(errors.to_string().starts_with("invalid configuration: no/such.toml: can't be read: "), "{errors}");
}

#[test]
fn a_file_has_a_limit() {
    let largest = "#".repeat(FILE_BYTES_MAX as usize);
    assert_eq!(load(&largest, &[], &[]), Ok(Config::default()));
    assert_eq!(load(&(largest + "#"), &[], &[]).unwrap_err(), ["node.toml: can't be read: it is larger than 256 KiB"]);
}

#[test]
fn all_errors_are_reported_at_once() {
    let errors = load("[log]\nx = 1\ndirect_io = 7", &[("BUSBAR_A__B", "1")], &[("node.id", "one")]).unwrap_err();
    assert_eq!(errors.len(), 4, "{errors:?}");
    let flags = [("node.id", "0"), ("cluster.name", ""), ("raft.election_max_ms", "60")];
    assert_eq!(load("", &[], &flags).unwrap_err().len(), 3);
}

#[test]
fn empty_text_unsets() {
    let config =
        load("[listen]\nadvertise = 'a:1'\n[node]\nid = 3", &[("BUSBAR_LISTEN__ADVERTISE", "")], &[("node.id", "")]);
    assert_eq!(config, Ok(Config::default()));
}

#[test]
fn printed_config_round_trips() {
    let mut config = Config::default();
    config.node.id = Some(u64::MAX);
    config.node.data_dir = PathBuf::from("a \"b\"\\c");
    config.cluster.join = vec![HostPort::new("h", 1), HostPort::new("::1", 2)];
    config.log.segment_bytes = ByteSize::new(ByteSize::mib(16).get() + 1);
    config.raft.election_max_ms = Millis::new(90_001);
    assert_eq!(load(&config.to_toml(), &[], &[]), Ok(config));
}

#[test]
fn every_key_has_a_description_and_a_valid_default() {
    for key in Config::KEYS {
        assert!(key.description_line().ends_with('.'), "{}: a description ends with a full stop", key.path);
        assert_eq!((key.default)(), (key.get)(&Config::default()), "{}", key.path);
        if let Some(default) = (key.default)() {
            assert_eq!(
                (key.set)(&mut Config::default(), &Raw::Toml(default)),
                Ok(()),
                "{}: the default is rejected",
                key.path
            );
        }
    }
}

const PAGE_INTRODUCTION: &str = r#"# Configuration

This page is generated from `broker/core/src/config/schema.rs` by `make manual`.

A node reads these sources at its start, and a later one overrides an earlier one. Only the contents of certificate, key
set and token files are [reloaded](../operating/SECURITY.md#rotation).

| source | example |
|---|---|
| a default for an image | `BUSBAR_DEFAULT_LOG__SEGMENT_BYTES=128MiB` |
| the file of `--config` | `segment_bytes = "128MiB"` under `[log]` |
| a variable | `BUSBAR_LOG__SEGMENT_BYTES=128MiB` |
| a flag | `--log.segment_bytes 128MiB` or `--set log.segment_bytes=128MiB` |

[Sizes and times](CLI.md#conventions) take units; plain numbers are bytes or milliseconds. The file is TOML in UTF-8 or
UTF-16 with a byte order mark, with any line endings, of at most 256 KiB. Lists are comma-separated in variables and
flags. An empty string unsets a key. An unknown key is an error that names the closest one. An alias works wherever its
key does, but not beside it in one source.

## Keys

A first cluster needs [only a few of these](../operating/PRODUCTION.md). Under a memory limit,
[some defaults are lower](../operating/OPERATIONS.md#memory).

| key | default | minimum | meaning |
|---|---|---|---|
"#;

/// Works like `busbar_tests::manual::check_generated`, whose crate does not depend on the broker.
#[test]
fn the_generated_page_lists_every_key() {
    let show = |value: Option<toml::Value>| value.map_or_else(|| "-".to_owned(), |value| format!("`{value}`"));
    let row = |key: &Key| {
        let aliases: String = key.aliases.iter().map(|alias| format!(" Alias: `{alias}`.")).collect();
        let default = show((key.default)());
        let minimum = show((key.minimum)());
        format!("| `{}` | {default} | {minimum} | {}{aliases} |\n", key.path, key.description_line())
    };
    let rows: String = Config::KEYS.iter().map(row).collect();
    let text = format!("{PAGE_INTRODUCTION}{rows}");

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/CONFIGURATION.md");
    if std::env::var_os("UPDATE_MANUAL").is_some() {
        std::fs::write(path, &text).unwrap();
    }

    let page = std::fs::read_to_string(path).unwrap();
    assert!(page == text, "docs/reference/CONFIGURATION.md is out of date; run `make manual`");
}

proptest! {
    #[test]
    fn sizes_and_durations_round_trip(number: u64) {
        let size = ByteSize::new(number);
        prop_assert_eq!(ByteSize::from_text(&size.to_string()), Ok(size));
        let millis = Millis::new(number / 1000);
        prop_assert_eq!(Millis::from_text(&millis.to_string()), Ok(millis));
    }

    #[test]
    fn no_text_panics(text in "\\PC{0,24}") {
        let _ = (ByteSize::from_text(&text), Millis::from_text(&text), HostPort::from_text(&text), InitialNode::from_text(&text));
    }
}

/// The default of each list is "none", so an empty list can't open or select anything.
#[test]
fn an_empty_list_is_the_default_or_refused() {
    let mut lists = Vec::new();
    for key in Config::KEYS {
        let Ok(config) = load(&format!("{} = []", key.path), &[], &[]) else { continue };
        assert_eq!(config, Config::default(), "{}", key.path);
        lists.push(key.path);
    }

    let none_by_default = [
        "cluster.initial_nodes",
        "cluster.join",
        "cluster.seeds",
        "listen.http_hosts",
        "listen.named",
        "security.admins",
        "jwt.providers",
    ];
    assert_eq!(lists, none_by_default);
}
