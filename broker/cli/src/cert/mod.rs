//! `busbar cert init | node | client`: the CAs and certificates of a secure cluster. It works on files, and calls no
//! node. `authority` makes the certificates, and `directory` stores them.

mod authority;
mod directory;

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context as _;
use busbar_proto::{ANONYMOUS, TopicName};
use clap::Subcommand;
use serde::Serialize;

use self::directory::Stored;
pub(crate) use self::{
    authority::Host,
    directory::{ADMIN, CertDir, IssueOptions},
};
use crate::{
    credentials::{CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE, export_line},
    output::{self, OutputArgs, UsageError},
    units,
};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
pub(crate) const CA_LIFETIME: Duration = YEAR.saturating_mul(10);
pub(crate) const LIFETIME: Duration = YEAR;
const LIFETIME_MAX: Duration = YEAR.saturating_mul(100);
/// X.509's limit on a common name.
const NAME_BYTES_MAX: usize = 64;

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a CA for clients, a CA for nodes, and the client certificate `admin`
    Init(InitArgs),
    /// Issue a node's certificates, and print its configuration
    Node(NodeArgs),
    /// Issue a client certificate
    Client(ClientArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    /// The directory of the CAs and certificates
    #[arg(long, default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// Replace existing files
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl CommonArgs {
    fn dir(&self) -> anyhow::Result<CertDir> {
        let dir = std::path::absolute(&self.dir);
        Ok(CertDir::at(dir.with_context(|| format!("{} is not a valid directory path", self.dir.display()))?))
    }

    fn options(&self, lifetime: Duration) -> IssueOptions {
        IssueOptions { lifetime, force: self.force }
    }
}

#[derive(clap::Args)]
struct InitArgs {
    /// How long the CAs are valid [default: 3650d]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    valid_for: Option<Duration>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct NodeArgs {
    /// A name for the node's directory and certificates [default: the first host]
    #[arg(value_parser = name, required_unless_present = "hosts")]
    name: Option<String>,
    /// A DNS name or IP address at which clients or other nodes reach the node; repeatable. Loopback is always included
    /// [default: those of the certificate that --force replaces, otherwise the name]
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<Host>,
    /// How long the certificates are valid [default: 365d]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    valid_for: Option<Duration>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ClientArgs {
    /// The principal, as ACLs name it
    #[arg(value_parser = principal)]
    name: String,
    /// How long the certificate is valid [default: 365d]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    valid_for: Option<Duration>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct InitView {
    ca: Stored,
    peer_ca: Stored,
    admin: Stored,
}

#[derive(Serialize)]
struct NodeView {
    name: String,
    dir: PathBuf,
    hosts: Vec<Host>,
    server: Stored,
    peer: Stored,
    /// The TOML for the node's configuration file.
    config: String,
}

#[derive(Serialize)]
struct ClientView {
    name: String,
    ca_file: PathBuf,
    #[serde(flatten)]
    certificate: Stored,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Init(args) => init(&args)?,
        Command::Node(args) => node(args)?,
        Command::Client(args) => client(args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn init(InitArgs { valid_for, common }: &InitArgs) -> anyhow::Result<()> {
    let dir = common.dir()?;
    let had_cas = dir.has_cas();
    let [ca, peer_ca] = dir.create_cas(common.options(valid_for.unwrap_or(CA_LIFETIME)))?;
    let admin = dir.issue_client(ADMIN, common.options(LIFETIME))?;
    if had_cas {
        output::diagnose(
            "warning: the new CAs accept none of the earlier certificates; issue each again with `busbar cert node \
             --force` or `busbar cert client --force`",
        );
    }

    Ok(common.output.print(&InitView { ca, peer_ca, admin }, |view| {
        format!(
            "# Created two CAs in {}, valid until {}. Keep ca.key and peer-ca.key off the nodes.\n\
             # Next: `busbar cert node NAME --host HOST` for each node.\n{}",
            common.dir.display().to_string().escape_debug(),
            view.ca.expires,
            client_text(ADMIN, &dir, &view.admin)
        )
    })?)
}

fn node(NodeArgs { name, hosts, valid_for, common }: NodeArgs) -> anyhow::Result<()> {
    let dir = common.dir()?;
    let hosts = match &name {
        Some(name) if common.force && hosts.is_empty() => {
            dir.node_hosts(name).context("name the node's hosts with --host")?
        }
        _ => hosts,
    };
    let (name, hosts) = name_and_hosts(name, hosts)?;

    let earlier = dir.node_hosts(&name);
    let [server, peer] = dir.issue_node(&name, &hosts, common.options(valid_for.unwrap_or(LIFETIME)))?;

    warn_if_shortened(&[&server, &peer]);
    warn_of_dropped_hosts(earlier, &hosts);

    let view = NodeView { dir: dir.node_dir(&name), config: dir.node_config(&name), name, hosts, server, peer };
    Ok(common.output.print(&view, |view| {
        format!(
            "# Certificates of {} for {}, valid until {}.\n\
             # Copy their directory to the node, and add this to its configuration with the paths there.\n\
             # A cluster that already runs needs mode = \"permissive\" first: see docs/operating/SECURITY.md.\n{}",
            view.name,
            output::list(&view.hosts),
            view.server.expires,
            view.config
        )
    })?)
}

fn client(ClientArgs { name, valid_for, common }: ClientArgs) -> anyhow::Result<()> {
    let dir = common.dir()?;
    let certificate = dir.issue_client(&name, common.options(valid_for.unwrap_or(LIFETIME)))?;
    warn_if_shortened(&[&certificate]);

    let view = ClientView { name, ca_file: dir.ca_file(), certificate };
    Ok(common.output.print(&view, |view| client_text(&view.name, &dir, &view.certificate))?)
}

fn warn_if_shortened(certificates: &[&Stored]) {
    if let Some(shortened) = certificates.iter().find(|certificate| certificate.is_shortened) {
        output::diagnose(format_args!(
            "warning: the certificate expires early, with its CA, at {}; a longer lifetime needs a new CA",
            shortened.expires
        ));
    }
}

fn warn_of_dropped_hosts(earlier: anyhow::Result<Vec<Host>>, hosts: &[Host]) {
    let mut dropped = match earlier {
        Ok(earlier) => earlier,
        Err(error) => return output::diagnose(format_args!("warning: {}", output::explain(&error))),
    };
    dropped.retain(|host| !hosts.contains(host));
    if !dropped.is_empty() {
        output::diagnose(format_args!(
            "warning: the new certificates are no longer valid for {}; to keep a host, name it with --host too",
            output::list(&dropped)
        ));
    }
}

/// Shell commands that make `busbar` use a certificate.
fn client_text(name: &str, dir: &CertDir, Stored { files, expires, .. }: &Stored) -> String {
    let variables = [(CA_VARIABLE, &dir.ca_file()), (CERT_VARIABLE, &files.cert_file), (KEY_VARIABLE, &files.key_file)];
    let exports = variables.map(|(variable, path)| export_line(variable, &path.display().to_string()));
    format!("# To connect as {name}, until {expires}:\n{}", exports.concat())
}

/// Derives the name or the hosts from the other, and adds loopback, on which health checks call a node.
fn name_and_hosts(given: Option<String>, mut hosts: Vec<Host>) -> Result<(String, Vec<Host>), UsageError> {
    let node_name = match given {
        Some(given) => given,
        None => {
            let first_host = hosts.first().map(Host::to_string).unwrap_or_default();
            name(&first_host).map_err(|_| UsageError::new("the first host can't name the node: add a NAME"))?
        }
    };

    if hosts.is_empty() {
        hosts.push(
            node_name.parse().map_err(|_| UsageError::new(format!("{node_name:?} is no host name: add --host")))?,
        );
    }

    let mut distinct = Vec::new();
    for host in hosts.into_iter().chain(Host::loopback()) {
        if !distinct.contains(&host) {
            distinct.push(host);
        }
    }
    Ok((node_name, distinct))
}

/// Validates a node's or client's name by the rules for topic names, which also make a safe file name.
fn name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() <= NAME_BYTES_MAX && text.parse::<TopicName>().is_ok();
    is_valid.then(|| text.to_owned()).ok_or("a name has 1 to 64 characters of a-z A-Z 0-9 . _ - and is not . or ..")
}

fn principal(text: &str) -> Result<String, &'static str> {
    if text == ANONYMOUS { Err("this name is reserved for clients without credentials") } else { name(text) }
}

fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = units::duration(text)?;
    if !(Duration::from_secs(1)..=LIFETIME_MAX).contains(&lifetime) {
        return Err(format!("write 1s to {}", units::duration_text(LIFETIME_MAX)));
    }
    Ok(lifetime)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_name_and_hosts_default_to_each_other() {
        let derive = |name: Option<&str>, hosts: &[&str]| {
            let hosts = hosts.iter().map(|host| host.parse().unwrap()).collect();
            let derived = name_and_hosts(name.map(str::to_owned), hosts).ok()?;
            Some(format!("{} {}", derived.0, output::list(&derived.1)))
        };
        assert_eq!(derive(Some("a"), &[]).unwrap(), "a a,localhost,127.0.0.1,::1");
        assert_eq!(derive(None, &["127.0.0.1", "b", "b"]).unwrap(), "127.0.0.1 127.0.0.1,b,localhost,::1");
        assert_eq!([derive(Some("1"), &[]), derive(None, &["*.a.b"])], [None, None]);
    }

    #[test]
    fn a_name_stays_inside_the_directory() {
        for text in ["", "..", "../a", "a/b", "anonymous", &"a".repeat(NAME_BYTES_MAX + 1)] {
            assert!(principal(text).is_err(), "{text:?}");
        }
    }
}
