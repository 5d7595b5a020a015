//! The log of `busbar serve` and `busbar push`: its format, a filter that can be raised while the process runs, and a
//! copy of the newest lines.

use std::{io::IsTerminal, sync::Arc};

use anyhow::Context;
use busbar_broker::service::{
    audit,
    diagnostics::{DroppedLines, LogFilter, RecentLog},
};
use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter, Registry,
    filter::{LevelFilter, Targets},
    fmt::{self, writer::MakeWriterExt as _},
    layer::SubscriberExt as _,
    reload,
    util::SubscriberInitExt as _,
};

use crate::stderr::{self, Stderr};

/// The variable with the log filter, such as `info,busbar_raft=debug`.
const LOG_VARIABLE: &str = "BUSBAR_LOG";
const LOG_DEFAULT: &str = "info";
/// The most verbose level of each noisy library, unless the filter names the library.
///
/// Openraft logs every step of every group at `info`, and harmless events at `warn`. The broker logs the relevant ones
/// itself. Two of its modules have only errors that need no operator: a heartbeat's response has arrived after its core
/// stopped, and a change of members is refused, which the caller learns and retries. `object_store` logs each
/// retry at `info`.
const LIBRARY_LEVELS: [(&str, LevelFilter); 4] = [
    ("object_store", LevelFilter::WARN),
    ("openraft", LevelFilter::ERROR),
    ("openraft::core::heartbeat::worker", LevelFilter::OFF),
    ("openraft::raft::api::management", LevelFilter::OFF),
];

#[derive(Clone, Copy, Debug, Default, clap::ValueEnum)]
pub(crate) enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Changes the filter of the running log.
pub(crate) struct FilterHandle {
    /// The filter as the operator wrote it.
    configured: String,
    handle: reload::Handle<EnvFilter, Registry>,
    /// The newest lines that have passed the filter.
    pub(crate) recent: Arc<RecentLog>,
}

impl FilterHandle {
    fn load(&self, filter: &str) -> Result<(), String> {
        let filter = EnvFilter::builder().parse(filter).map_err(|error| error.to_string())?;
        self.handle.reload(filter).map_err(|error| error.to_string())
    }
}

impl LogFilter for FilterHandle {
    fn configured(&self) -> &str {
        &self.configured
    }

    fn raise(&self, target: &str, level: Level) -> Result<(), String> {
        self.load(&with_raised_level(&expand(&self.configured), target, level))
    }

    fn reset(&self) -> Result<(), String> {
        self.load(&expand(&self.configured))
    }
}

/// Starts to log to stderr. The log goes on if the result is dropped.
pub(crate) fn start(format: LogFormat) -> anyhow::Result<FilterHandle> {
    let configured = std::env::var(LOG_VARIABLE).ok().filter(|text| !text.is_empty());
    let configured = configured.unwrap_or_else(|| LOG_DEFAULT.to_owned());
    let filter = EnvFilter::builder().parse(expand(&configured)).with_context(|| {
        format!("{LOG_VARIABLE}={configured:?} is not a valid log filter: write `info` or `busbar_broker=debug`")
    })?;

    let (filter, handle) = reload::Layer::<EnvFilter, Registry>::new(filter);
    let recent = Arc::new(RecentLog::default());
    let copy = fmt::layer().with_ansi(false).with_writer(recent.clone().with_filter(is_own));
    let subscriber = tracing_subscriber::registry().with(filter).with(copy);
    let audit = (|| Stderr::Audit).with_filter(|line: &Metadata<'_>| line.target() == audit::TARGET);
    let output =
        fmt::layer().with_writer(audit.or_else(|| Stderr::Diagnostic)).with_ansi(std::io::stderr().is_terminal());
    match format {
        LogFormat::Text => subscriber.with(output).init(),
        LogFormat::Json => subscriber.with(output.json()).init(),
    }
    stderr::report_drops_with(report_drops);
    Ok(FilterHandle { configured, handle, recent })
}

/// A gap in the audit records is itself one, so that a search for them finds it.
fn report_drops(DroppedLines { diagnostics, audit_records }: DroppedLines) {
    if diagnostics > 0 {
        tracing::warn!(lines = diagnostics, "log lines were dropped, because stderr did not take them");
    }
    if audit_records > 0 {
        tracing::error!(target: audit::TARGET, records = audit_records, "dropped records");
    }
}

/// Whether the node itself logs a line. Only those lines leave the node, because libraries may log headers or records.
/// The gateway's clients count as a library: they log the reasons of HTTP workers, which may quote a record.
fn is_own(line: &Metadata<'_>) -> bool {
    let target = line.target();
    (target.starts_with("busbar") && !target.starts_with("busbar_client")) || target == audit::TARGET
}

/// Allows spaces after commas, and the level `warning`, which would otherwise name a module and silence the log.
fn normalized(filter: &str) -> String {
    let directives = filter.split(',').map(str::trim);
    let directives: Vec<_> = directives
        .map(|directive| if directive.eq_ignore_ascii_case("warning") { "warn" } else { directive })
        .collect();
    directives.join(",")
}

/// Adds the directives that an operator's filter implies.
fn expand(configured: &str) -> String {
    let filter = with_aliases(&with_quiet_libraries(&normalized(configured)));

    // Only a filter that names the audit records can hide them.
    let names_audit = configured.split(',').any(|directive| directive.trim().starts_with(audit::TARGET));
    if names_audit { filter } else { format!("{filter},{}=info", audit::TARGET) }
}

/// Adds directives so that everything under `target` logs at least at `level`. Nothing logs less than before.
fn with_raised_level(filter: &str, target: &str, level: Level) -> String {
    // `Targets` can't parse the directives for spans, which stay as they are.
    let plain: Vec<&str> =
        filter.split(',').filter(|directive| !directive.is_empty() && !directive.contains('[')).collect();
    let current: Targets = plain.join(",").parse().unwrap_or_default();

    let mut raised = filter.to_owned();
    // A target such as `busbar_broker` also stands for other crates of the node.
    for prefix in with_aliases(target).split(',') {
        // The most specific directive wins, so each directive under the prefix must be replaced too.
        let specific = current.iter().map(|(name, _)| name).filter(|name| name.starts_with(prefix));
        for name in specific.chain([prefix]) {
            if !current.would_enable(name, &level) {
                raised.push_str(&format!(",{name}={level}"));
            }
        }
    }
    raised
}

/// Keeps a filter's general level, such as `info`, from raising the libraries above [`LIBRARY_LEVELS`].
fn with_quiet_libraries(filter: &str) -> String {
    let directives: Vec<&str> = filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()).collect();
    // The general level is the last directive that is only a level.
    let general = directives.iter().rev().find_map(|directive| directive.parse::<LevelFilter>().ok());
    let general = general.unwrap_or(LevelFilter::OFF);
    let named_targets: Vec<&str> = directives.iter().filter_map(|directive| directive.split('=').next()).collect();

    let mut limits = String::new();
    for (library, level_max) in LIBRARY_LEVELS {
        let is_too_verbose = general > level_max;
        let is_named = named_targets.iter().any(|target| library.starts_with(*target));
        if is_too_verbose && !is_named {
            limits.push_str(&format!("{library}={level_max},"));
        }
    }
    limits + filter
}

/// Adds directives for the node's other crates to a log filter.
/// In a log filter, `busbar_broker` stands for the whole node, and `busbar_broker::raft` for the crate `busbar_raft`.
fn with_aliases(filter: &str) -> String {
    const MODULES: [(&str, &str); 5] = [
        ("::env", "busbar_env"),
        ("::util", "busbar_env::util"),
        ("::raft", "busbar_raft"),
        ("::listener", "busbar_listener"),
        ("::node", "busbar_node"),
    ];

    let mut aliases = String::new();
    for directive in filter.split(',') {
        let Some(after_crate) = directive.trim().strip_prefix("busbar_broker") else { continue };
        let is_for_whole_node = !after_crate.starts_with("::");
        for (module, target) in MODULES {
            if is_for_whole_node {
                // `busbar_broker=debug` adds `busbar_raft=debug`, and the same for each other crate.
                aliases.push_str(&format!("{target}{after_crate},"));
            } else if let Some(after_module) = after_crate.strip_prefix(module) {
                // `busbar_broker::raft::network=debug` adds only `busbar_raft::network=debug`.
                aliases.push_str(&format!("{target}{after_module},"));
            }
        }
    }

    // Of two directives for one target, the later one wins, so the operator's own come last.
    aliases + filter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raised_level_reaches_no_library_and_lowers_nothing() {
        let configured = expand("info,busbar_raft=warn,busbar_storage=trace");
        let raised: Targets = with_raised_level(&configured, "busbar", Level::DEBUG).parse().unwrap();

        assert!(raised.would_enable("busbar_listener::grpc", &Level::DEBUG));
        assert!(raised.would_enable("busbar_raft::network", &Level::DEBUG));
        assert!(raised.would_enable("busbar_storage", &Level::TRACE));
        assert!(raised.would_enable(audit::TARGET, &Level::INFO));
        for library in ["h2::codec", "hyper", "rustls", "object_store", "openraft"] {
            assert!(!raised.would_enable(library, &Level::DEBUG), "{library}");
        }
    }

    #[test]
    fn a_filter_may_have_spaces_and_the_level_warning() {
        assert_eq!(expand("WARNING, busbar_raft=debug"), expand("warn,busbar_raft=debug"));
    }

    #[test]
    fn a_library_stays_quiet_unless_the_filter_names_it() {
        let modules = "openraft::core::heartbeat::worker=off,openraft::raft::api::management=off,";
        let all = format!("object_store=warn,openraft=error,{modules}");
        for (filter, added) in [
            ("info", all.as_str()),
            ("DEBUG,busbar_raft=trace,", &all),
            ("info,openraft::replication=debug", &all),
            ("info,openraft=debug", "object_store=warn,"),
            ("error", modules),
            ("off", ""),
            ("busbar_raft=debug", ""),
        ] {
            assert_eq!(with_quiet_libraries(filter), format!("{added}{filter}"));
        }
    }

    #[test]
    fn a_filter_for_the_broker_covers_the_other_crates_of_a_node() {
        for (filter, aliases) in [
            ("info,openraft=error", ""),
            ("warn,busbar_broker::raft::network=debug", "busbar_raft::network=debug,"),
            ("busbar_broker::service=debug", ""),
            (
                "busbar_broker=off",
                "busbar_env=off,busbar_env::util=off,busbar_raft=off,busbar_listener=off,busbar_node=off,",
            ),
        ] {
            assert_eq!(with_aliases(filter), format!("{aliases}{filter}"));
        }
    }
}
