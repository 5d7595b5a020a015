//! The `busbar` command: parses the arguments, runs one command and exits with 0 (success), 1 (failure) or 2 (usage
//! error); 3 and 4 are for keys. Each command family has its own module; they share `server`, `connection`, `output`
//! and `signals`.
//!
//! Invariants: every error is one message that says what failed, where, and what to do; all printing goes through
//! `output`, results to stdout and diagnostics to stderr; a closed stdout makes the command exit quietly.

mod access_warnings;
mod acl;
mod availability;
mod batching;
mod bucket;
mod canary;
mod cert;
mod cgroup;
mod clients;
mod cluster;
mod completions;
mod config_flags;
mod confirmation;
mod connection;
mod consent;
mod context;
mod credentials;
mod data_dir;
mod debug;
mod demo;
mod dev;
mod dlq;
mod erase;
mod exec;
mod gateway;
mod group;
mod health;
mod help;
mod key;
mod level_check;
mod lock;
mod log;
mod logging;
mod node;
mod output;
mod policy;
mod private_file;
mod progress;
mod protobuf;
mod publish;
mod push;
mod rack;
mod record;
mod reply;
mod request;
mod restore;
mod selection;
mod serve;
mod server;
mod settings;
mod shadow;
mod signals;
mod stakes;
mod staleness;
mod stderr;
mod subscribe;
mod top;
mod topic;
mod transaction;
mod units;
mod user;
mod view;
mod why;

use std::{future::Future, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

/// The allocations of thousands of partitions have very different lifetimes. With the system allocator, deleted topics
/// leave gigabytes of fragmented memory behind: see docs/internals/decisions/0017.
///
/// To compare allocators, watch a node's resident memory under two loads: 400 Raft groups that are created, loaded and
/// deleted five times, and 200 subscribers that never read. Fragmentation shows as growth with each round.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A replicated event log: one binary for the broker, a local cluster and all tools.
///
/// Without a command, starts a local cluster of three nodes, like `busbar dev up -n 3`.
#[derive(Parser)]
#[command(name = "busbar", version)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node in the foreground
    ///
    /// Prints `ready node=N address=HOST:PORT peer=HOST:PORT`, with any `http=` and `kafka=`, once a topic can be
    /// created.
    Serve(serve::Args),
    /// Validate a node's configuration and print the effective settings
    ///
    /// Prints the settings as TOML, or all their errors. The user, password and query of a `jwks_url` are printed as
    /// REDACTED, so restore a query before a node uses the output.
    CheckConfig(config_flags::CheckArgs),
    /// Run a local cluster, with one process and one data directory per node
    Dev(dev::Args),
    /// Create, change, list, describe and delete topics
    Topic(topic::Args),
    /// Permanently erase records by key or by offset, and print a receipt
    ///
    /// Shows a preview and asks. The records and their copies in owned topics, such as dead letters, are then hidden
    /// within a second, and removed from every replica and the bucket. All other records keep their offsets.
    ///
    /// The command waits until a second scan has found nothing, and exits with 1 while any copy may remain. The erasure
    /// goes on if you interrupt the command.
    Erase(erase::Args),
    /// Make topics, rules, queues' settings and policies match a YAML file, and show what changes
    Apply(settings::ApplyArgs),
    /// Print the cluster's settings as a file for `apply`
    Export(settings::ExportArgs),
    /// Publish records from arguments, a file or stdin
    ///
    /// Exits with 1 if any input was not published. The summary goes to stderr, or with `-o json` to stdout.
    ///
    /// Refuses a delay beyond the topic's retention or the TTL. Warns of likely mistakes, such as a tombstone in a
    /// topic without compaction.
    Pub(publish::Args),
    /// Print the records of one or more topics
    Sub(Box<subscribe::Args>),
    /// Read, write, list and watch the keys of a topic with a key index
    ///
    /// `busbar topic create TOPIC --store` creates a topic for a key-value store, for locks and for timers.
    Key(Box<key::Args>),
    /// Post a topic's records to an HTTP service, with retries, a breaker and dead letters
    ///
    /// Prints nothing on stdout, and logs to stderr as a node does.
    Push(push::Args),
    /// Publish a request and print its reply
    ///
    /// Prints the reply as `sub` would. After a timeout or an error reply, the command says how far the request got,
    /// and exits with 1.
    Request(request::Args),
    /// Reply to requests with the output of a shell command
    ///
    /// Prints a line that begins with `ready:` on stderr once it listens. A command that fails, times out or prints too
    /// much for the reply topic causes an error reply. Records that ask for no reply are skipped. A signal lets the
    /// running requests finish.
    Reply(reply::Args),
    /// Run a command while holding a lock
    ///
    /// Waits for the lock, runs COMMAND with the fencing token in BUSBAR_LOCK_TOKEN, and exits with its code. Signals
    /// are passed on. Once the command has exited, its other processes get SIGTERM, and the lock is held until they are
    /// gone. Only a daemon may stay, and only if no signal has stopped the command.
    ///
    /// If the renewals stop, as in an outage or after SIGSTOP, the command gets SIGTERM, and SIGKILL a tenth of the lease
    /// later, before anybody can take over. If `busbar lock` dies, it gets SIGKILL at once. If the lock is deleted, it
    /// gets SIGKILL at the next renewal, and others wait for its end or for the lease. The exit code is 1 unless the
    /// whole command ran under the lock.
    ///
    /// The command runs in a session of its own, so it can't open /dev/tty. Outside Linux, only its process
    /// group is stopped.
    Lock(lock::Args),
    /// Show the cluster's status, rebalance, move partitions, drain and remove nodes, recover from a lost quorum
    Cluster(cluster::Args),
    /// List, describe, reset and delete consumer groups and queues; change a queue's settings
    Group(group::Args),
    /// List, describe and abort transactions
    Transaction(transaction::Args),
    /// Apply, list and explain policies: timeouts, retries, limits, splits and faults for running clients
    Policy(policy::Args),
    /// Copy a share of a topic's records to another topic, from any producer
    Shadow(shadow::Args),
    /// Create, list and delete users, and rotate their tokens
    User(user::Args),
    /// Show the principal that the cluster knows this client as
    Whoami(user::CommonArgs),
    /// List, show, replay and discard dead letters
    Dlq(dlq::Args),
    /// Allow and deny access to topics, groups and the cluster
    Acl(acl::Args),
    /// Create the CAs and certificates of a secure cluster
    ///
    /// These commands call no node. They give keys mode 0600, and no certificate is valid for longer than its CA.
    Cert(cert::Args),
    /// Show what has become of a record in each consumer group
    ///
    /// The coordinator asks the member that owns the partition. If that member does not respond in a second, the state
    /// comes from the last commit: there are then no reasons, and a record that may be in flight is unknown.
    ///
    /// The command asks up to 256 groups, and searches the newest 100,000 records of the dead-letter topic for at most
    /// 10 s. It notes what it could not find out, and exits with 1 if the offset is not written yet.
    ///
    /// The caller needs the right to the group, and must be allowed to see the topic. Reasons and times need the right
    /// to read the topic.
    Why(why::Args),
    /// Watch the rates of nodes, topics, producers and groups, and the lag of groups
    ///
    /// Shows the busiest first, until you press q. Each topic also has its rate of stored batches, and their mean size
    /// as sent.
    Top(top::Args),
    /// List the connected producers, members and workers, with their hosts, names and versions
    Clients(clients::Args),
    /// Show a running node's settings; raise its log level for a limited time
    Node(node::Args),
    /// Collect what a maintainer needs to know about a problem
    Debug(debug::Args),
    /// Restore topics, groups' offsets, policies, users and ACLs from another cluster's bucket
    ///
    /// The source is only read. Nothing that this cluster has is replaced, and the same command continues an interrupted
    /// restore. The exit code is 1 if some records or offsets are skipped or can't be read.
    Restore(restore::Args),
    /// Verify, dump or export the logs of a stopped node; verify or export a bucket
    ///
    /// These commands change nothing, so the volume may be read-only. They refuse a data directory that is in use.
    Log(log::Args),
    /// Copy, move and delete a node's data directory, and give a node the decisions of a recovery
    ///
    /// `copy`, `move` and `delete` refuse a directory while its node runs, and overwrite nothing. A copy is named
    /// TO.partial-copy until it is complete.
    DataDir(data_dir::Args),
    /// Exit with 0 if a node responds
    Health(health::Args),
    /// Start a local cluster, kill its leader under load, and check every acknowledged record
    ///
    /// Starts three nodes in a temporary directory, and publishes at a steady rate while consuming. Halfway through,
    /// the demo kills the leader and restarts it. It exits with 1 unless every acknowledged record was read once, in
    /// order, at its offset. Latencies count from when a record was due.
    Demo(demo::Args),
    /// Save clusters under names, and choose the one that commands use
    #[command(visible_alias = "ctx")]
    Context(context::Args),
    /// Print a script that completes commands, flags and names in a shell
    ///
    /// For example, add `source <(busbar completions bash)` to ~/.bashrc.
    Completions(completions::Args),
}

fn main() -> ExitCode {
    let matches = help::with_headings(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let command = cli.command.unwrap_or_else(|| Command::Dev(dev::Args::default()));
    // A supervisor can restart a service only once it has exited, so its last lines must not hold it for long.
    let is_service = matches!(command, Command::Serve(_) | Command::Push(_) | Command::Reply(_));
    let outcome = match command {
        Command::Serve(args) => serve::run(args),
        Command::CheckConfig(args) => block_on(config_flags::check(&args)),
        Command::Dev(args) => block_on(dev::run(args)),
        Command::Topic(args) => administer(topic::run(args)),
        Command::Erase(args) => administer(erase::run(args)),
        Command::Apply(args) => administer(settings::apply(args)),
        Command::Export(args) => administer(settings::export(args)),
        Command::Pub(args) => block_on(publish::run(args)),
        Command::Sub(args) => block_on(subscribe::run(*args)),
        Command::Key(args) => block_on(key::run(*args)),
        Command::Push(args) => push::run(args),
        Command::Request(args) => block_on(request::run(args)),
        Command::Reply(args) => block_on(reply::run(args)),
        Command::Lock(args) => lock::run(args),
        Command::Cluster(args) => administer(cluster::run(args)),
        Command::Group(args) => administer(group::run(args)),
        Command::Transaction(args) => administer(transaction::run(args)),
        Command::Policy(args) => administer(policy::run(args)),
        Command::Shadow(args) => block_on(shadow::run(args)),
        Command::User(args) => administer(user::run(args)),
        Command::Whoami(args) => block_on(user::whoami(args)),
        Command::Dlq(args) => administer(dlq::run(args)),
        Command::Acl(args) => administer(acl::run(args)),
        Command::Cert(args) => cert::run(args),
        Command::Why(args) => administer(why::run(args)),
        Command::Top(args) => block_on(top::run(args)),
        Command::Clients(args) => block_on(clients::run(args)),
        Command::Node(args) => block_on(node::run(args)),
        Command::Debug(args) => administer(debug::run(args)),
        Command::Restore(args) => administer(restore::run(args)),
        Command::Log(args) => log::run(args),
        Command::DataDir(args) => data_dir::run(&args),
        Command::Health(args) => block_on(health::run(args)),
        Command::Demo(args) => block_on(demo::run(args)),
        Command::Context(args) => context::run(args),
        Command::Completions(args) => completions::run(&args, Cli::command()),
    };

    let code = outcome.unwrap_or_else(|error| {
        if output::is_closed(&error) {
            return ExitCode::SUCCESS;
        }
        output::diagnose(format_args!("error: {}", output::explain(&error)));
        let is_usage = error.is::<busbar_broker::config::ConfigErrors>()
            || error.is::<output::UsageError>()
            || error.is::<busbar_client::EnvironmentError>();
        if is_usage { ExitCode::from(2) } else { ExitCode::FAILURE }
    });
    stderr::flush(if is_service { stderr::EXIT_WAIT } else { Duration::MAX });
    code
}

/// Runs an administrative command, and warns if what it has read is possibly stale.
fn administer(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    block_on(async {
        let outcome = staleness::track(command).await;
        if staleness::is_possibly_stale() {
            output::diagnose(staleness::WARNING);
        }
        outcome
    })
}

/// Runs a client command. Blocking tasks are abandoned afterwards, so that a pending read of stdin does not keep the
/// process alive.
fn block_on(command: impl Future<Output = anyhow::Result<ExitCode>>) -> anyhow::Result<ExitCode> {
    let runtime = runtime_builder().build().context("can't start the runtime: out of threads or memory")?;
    let outcome = runtime.block_on(command);
    runtime.shutdown_background();
    outcome
}

/// Tokio starts a worker for each core that the process may use, which respects a cgroup's CPU quota.
fn runtime_builder() -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().thread_name("busbar");
    builder
}
