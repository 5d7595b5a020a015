//! Dependency rules, in two tables: names that only certain directories may use, and the layers of the broker's
//! modules. Only shipped code is checked; tests may cross layers.

use crate::source::{Source, Token, Violation, used_paths};

/// Words or paths that may not be used in certain directories.
struct Rule {
    /// A word (`tonic`) or a path (`Instant::now`).
    names: &'static [&'static str],
    /// Where the rule holds: prefixes of paths.
    within: &'static [&'static str],
    /// Where it does not: prefixes of paths.
    except: &'static [&'static str],
    /// Shown with the violation.
    why: &'static str,
}

/// Everything that ships.
const PRODUCT: &[&str] = &["proto/", "broker/", "client/", "benches/"];

/// What the simulator runs of a node.
const NODE: &[&str] = &[
    "broker/core/src/",
    "broker/env/",
    "broker/listener/",
    "broker/machine/src/",
    "broker/node/",
    "broker/raft/",
    "broker/storage/src/",
];

const RULES: &[Rule] = &[
    Rule {
        names: &["rocksdb"],
        within: PRODUCT,
        except: &["broker/rocks/"],
        why: "the state store is injected: only its real implementation uses RocksDB",
    },
    Rule {
        names: &["object_store"],
        within: PRODUCT,
        except: &["broker/bucket/"],
        why: "buckets are injected: only their real implementation uses object_store",
    },
    Rule {
        names: &["openraft", "openraft_rt_tokio"],
        within: PRODUCT,
        except: &["broker/raft/"],
        why: "only the raft adapter knows openraft, so that it can be replaced",
    },
    Rule {
        names: &["tonic"],
        within: PRODUCT,
        except: &[
            "proto/",
            "client/",
            "broker/peer/",
            "broker/listener/src/",
            "broker/macros/",
            "broker/raft/src/network/",
        ],
        why: "gRPC ends at the listeners and at the peer links",
    },
    Rule {
        names: &["v1", "busbar_peer", "prost"],
        within: &["broker/machine/src/", "broker/core/src/partition/"],
        except: &[],
        why: "state machines and partitions take domain types: translate generated messages in the caller",
    },
    Rule {
        names: &["busbar_raft"],
        within: &["broker/listener/src/grpc/"],
        except: &["broker/listener/src/grpc/mod.rs", "broker/listener/src/grpc/seed.rs"],
        why: "client requests reach Raft through the handlers in service; only the peer server uses it directly",
    },
    Rule {
        names: &["busbar_proto", "busbar_machine", "busbar_broker", "busbar_client"],
        within: &["broker/storage/src/"],
        except: &[],
        why: "the log engine knows a group id, an index, a term and bytes",
    },
    Rule {
        names: &[
            "tokio",
            "SystemTime",
            "fs",
            "thread",
            "rand",
            "HashMap",
            "HashSet",
            "busbar_storage",
            "busbar_broker",
        ],
        within: &["broker/machine/src/"],
        except: &[],
        why: "a state machine gives the same effects on every node: no clock, no I/O, no randomness, no order by hash",
    },
    Rule {
        names: &["Instant"],
        within: &["broker/machine/src/"],
        // The leader's deadlines, which are not replicated.
        except: &["broker/machine/src/group/kafka/timers.rs"],
        why: "monotonic time differs between nodes",
    },
    Rule {
        names: &["busbar_broker", "busbar_storage", "busbar_machine"],
        within: &["client/", "proto/"],
        except: &[],
        why: "clients share the contracts with the broker and nothing else",
    },
    Rule {
        names: &["axum", "clap", "busbar_broker", "busbar_storage", "busbar_machine"],
        within: &["broker/views/"],
        except: &[],
        why: "the command and the gateway share these documents, which come from the client's results alone",
    },
    Rule {
        names: &["tokio::spawn", "task::spawn", "tokio::task::spawn"],
        within: NODE,
        except: &["broker/env/src/task.rs"],
        why: "a task has a name and is awaited at shutdown: spawn it through env::task",
    },
    Rule {
        names: &["Instant::now", "SystemTime::now"],
        within: NODE,
        except: &["broker/env/src/", "broker/storage/"],
        why: "time comes from the injected clock, so that a simulation can control it",
    },
    Rule {
        names: &["thread::sleep"],
        within: &["proto/src/", "broker/", "client/src/", "benches/src/", "tests/src/"],
        except: &[],
        why: "wait for the event, with a deadline",
    },
    Rule {
        names: &["tokio::time::sleep", "tokio::time::sleep_until", "tokio::time::timeout", "tokio::time::timeout_at"],
        within: &["client/src/"],
        except: &["client/src/testing/fake/"],
        why: "tokio's timers panic if the application calls from a plain thread: use crate::time",
    },
    Rule {
        names: &["unbounded_channel", "mpsc::unbounded"],
        within: PRODUCT,
        except: &[],
        why: "every queue has a limit",
    },
];

/// The broker's own modules, lowest layer first. A module may use its own layer and those before it.
const BROKER_LAYERS: &[&[&str]] = &[
    &["config", "data_dir", "telemetry", "tls", "yaml"],
    &["admission", "remote"],
    &["partition", "groups"],
    &["queue"],
    &["cluster"],
    &["controller"],
    &["service"],
    &["offline"],
];

/// Uses of a word outside the directories that may use it.
pub(crate) fn misplaced_words(source: &Source) -> Vec<Violation> {
    let applies = |rule: &&Rule| {
        rule.within.iter().any(|dir| source.is_under(dir)) && !rule.except.iter().any(|dir| source.is_under(dir))
    };
    let rules: Vec<_> = RULES.iter().filter(applies).collect();
    let tokens = source.shipped();
    let used = used_paths(&tokens);
    let mut found = Vec::new();
    for rule in rules {
        for name in rule.names {
            let lines = lines_naming(name, &tokens, &used);
            found.extend(lines.into_iter().map(|line| source.violation(line, format!("{name}: {}", rule.why))));
        }
    }
    found
}

/// Lines on which `name` occurs as written, or on which a `use` tree imports it or an item below it.
fn lines_naming(name: &str, tokens: &[Token], used: &[(String, usize)]) -> Vec<usize> {
    let mut wanted = Vec::new();
    for word in name.split("::") {
        wanted.extend((!wanted.is_empty()).then_some("::"));
        wanted.push(word);
    }
    let spelt =
        tokens.windows(wanted.len()).filter(|window| window.iter().map(|t| t.text.as_str()).eq(wanted.iter().copied()));
    let is_within = |path: &str| path.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
    let imported = used.iter().filter(|(path, _)| wanted.len() > 1 && is_within(path)).map(|(_, line)| *line);
    let mut lines: Vec<_> = spelt.map(|window| window[0].line).chain(imported).collect();
    lines.sort_unstable();
    lines.dedup();
    lines
}

/// Uses of a broker module by one of a lower layer, and modules without a layer.
pub(crate) fn upward_paths(source: &Source) -> Vec<Violation> {
    let Some(own) = source.path.strip_prefix("broker/core/src/").and_then(|path| path.split(['/', '.']).next()) else {
        return Vec::new();
    };
    if own == "lib" {
        return Vec::new();
    }
    let layer_of = |module: &str| BROKER_LAYERS.iter().position(|layer| layer.contains(&module));
    let Some(own_layer) = layer_of(own) else {
        return vec![
            source.violation(1, format!("module {own} has no layer yet: give it one in tests/tests/tidy/layers.rs")),
        ];
    };
    let named = crate_modules(&source.shipped()).into_iter();
    let upward = named.filter(|(module, _)| layer_of(module).is_some_and(|layer| layer > own_layer));
    upward
        .map(|(module, line)| source.violation(line, format!("{own} must not know {module}, a layer above it")))
        .collect()
}

/// The top-level modules of this crate that the code names, each with its line.
fn crate_modules(tokens: &[Token]) -> Vec<(String, usize)> {
    let spelt = tokens.windows(3).filter(|window| window[0].text == "crate" && window[1].text == "::");
    let spelt = spelt.map(|window| (window[2].text.clone(), window[2].line)).filter(|(word, _)| word != "{");
    let imported = used_paths(tokens).into_iter();
    let imported =
        imported.filter_map(|(path, line)| Some((path.strip_prefix("crate::")?.split("::").next()?.to_owned(), line)));
    let mut found: Vec<_> = spelt.chain(imported).collect();
    found.sort_unstable();
    found.dedup();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_words_are_found() {
        for (path, code, count) in [
            ("broker/core/src/partition/replica.rs", "use rocksdb::DB;", 1),
            ("broker/rocks/src/lib.rs", "use rocksdb::DB;", 0),
            ("broker/env/src/clock.rs", "type D = rocksdb::DB;", 1),
            ("broker/core/src/service/produce.rs", "use openraft::Raft;", 1),
            ("broker/raft/src/types.rs", "use openraft::Raft;", 0),
            ("broker/raft/src/group.rs", "fn f() -> tonic::Status {}", 1),
            ("broker/raft/src/network/link.rs", "use tonic::Status;", 0),
            ("broker/machine/src/a.rs", "use busbar_proto::{Reason, v1};", 1),
            ("broker/core/src/partition/a.rs", "use {busbar_peer, busbar_proto::Offset};", 1),
            ("broker/core/src/partition/a.rs", "use busbar_proto::{Offset, v1::Error};", 1),
            ("broker/core/src/partition/a.rs", "fn f(peer: busbar_peer::Cleaned) {}", 1),
            ("broker/core/src/partition/a.rs", "let peer = busbar_proto::NodeId::new(1);", 0),
            ("broker/listener/src/grpc/data.rs", "use busbar_raft::Group;", 1),
            ("client/src/pool.rs", "use tonic::Status;", 0),
            ("client/src/pool.rs", "use {a, busbar_broker::Node};", 1),
            ("broker/storage/src/group.rs", "use busbar_proto::Term;", 1),
            ("broker/storage/src/group.rs", "// busbar_proto\nlet a = \"busbar_proto\";", 0),
            ("broker/machine/src/a.rs", "use std::{collections::HashMap, time::Instant};", 2),
            ("broker/machine/src/a.rs", "use std::{collections::BTreeMap, time::Duration};", 0),
            ("broker/raft/src/group.rs", "tokio::spawn(async {});", 1),
            ("broker/raft/src/group.rs", "use tokio::{sync, spawn};", 1),
            ("broker/raft/src/group.rs", "use tokio::task; task::spawn(f);", 1),
            ("broker/env/src/task.rs", "tokio::spawn(async {});", 0),
            ("broker/raft/src/group.rs", "#[cfg(test)]\nmod t { fn f() { tokio::spawn(g()); } }", 0),
            ("broker/raft/src/group.rs", "let a = std::time::Instant::now();", 1),
            ("broker/env/src/clock.rs", "Instant::now()", 0),
            ("client/src/retry.rs", "std::thread::sleep(d)", 1),
            ("client/src/retry.rs", "tokio::time::sleep(d)", 1),
            ("client/src/retry.rs", "crate::time::sleep(d)", 0),
            ("broker/raft/src/group.rs", "use tokio::sync::mpsc::unbounded_channel;", 1),
        ] {
            let found = misplaced_words(&Source::new(path, code));
            assert_eq!(found.len(), count, "{path}: {code}: {found:?}");
        }
    }

    #[test]
    fn upward_paths_are_found() {
        for (path, code, count) in [
            ("broker/core/src/admission/mod.rs", "use crate::{env::Clock, partition::Replica};", 1),
            ("broker/core/src/admission/mod.rs", "fn f(a: crate::service::Broker) {}", 1),
            ("broker/core/src/partition/replica.rs", "use crate::raft::Group;", 0),
            ("broker/core/src/partition/replica.rs", "use crate::cluster::LocalNode;", 1),
            ("broker/core/src/controller/placement/moves.rs", "use crate::service::Broker;", 1),
            ("broker/core/src/service.rs", "use crate::{env, raft, controller::*, tls::Tls};", 0),
            ("broker/core/src/lib.rs", "pub use crate::service::Broker;", 0),
            ("broker/core/src/attic/dust.rs", "", 1),
            ("client/src/pool.rs", "use crate::service;", 0),
        ] {
            let found = upward_paths(&Source::new(path, code));
            assert_eq!(found.len(), count, "{path}: {code}: {found:?}");
        }
    }
}
