//! `busbar acl allow | deny | list | remove | check`: the access control rules.

use std::process::ExitCode;

use busbar_client::{Permission, ops::AclEffect};
use busbar_proto::NamePattern;
use busbar_views::access::{Decision, KafkaAcl, Rule, Rules};
use clap::Subcommand;

use crate::{
    access_warnings,
    output::{self, OutputArgs, Table, UsageError},
    server::ServerArgs,
};

const FLAGS: &str = "--publish, --subscribe, --group, --producer, --manage, --monitor or --admin";

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Add one rule for each permission. A name or principal that ends with * is a prefix
    Allow(AddArgs),
    /// Add rules that deny. They win over all rules that allow, and end open streams
    Deny(AddArgs),
    /// List all rules, or those that apply to a principal
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Remove rules, by the arguments that added them or by id
    #[command(visible_alias = "rm")]
    Remove(RemoveArgs),
    /// Show whether a principal has a permission, and by which rule. Exits with 1 if it does not
    Check(CheckArgs),
}

#[derive(clap::Args)]
struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct PermissionArgs {
    /// Publish to this topic, and send requests to it; may be repeated
    #[arg(long, value_name = "TOPIC")]
    publish: Vec<NamePattern>,
    /// Read this topic and its dead letters, and reply to its requests; may be repeated
    #[arg(long, value_name = "TOPIC")]
    subscribe: Vec<NamePattern>,
    /// Join, reset and delete this consumer group; may be repeated
    #[arg(long, value_name = "GROUP")]
    group: Vec<NamePattern>,
    /// Use this producer name or transactional id, which fences its holder; may be repeated
    #[arg(long, value_name = "NAME")]
    producer: Vec<NamePattern>,
    /// Create, change and delete this topic; may be repeated
    #[arg(long, value_name = "TOPIC")]
    manage: Vec<NamePattern>,
    /// See the cluster's state and metrics, and the names of all topics and groups
    #[arg(long)]
    monitor: bool,
    /// Do everything, including changes to the cluster, its users, rules and policies
    #[arg(long)]
    admin: bool,
}

#[derive(clap::Args)]
struct AddArgs {
    /// A user's name, a certificate's name, or jwt:SUBJECT
    principal: NamePattern,
    #[command(flatten)]
    permissions: PermissionArgs,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct ListArgs {
    /// Only the rules that apply to this principal
    principal: Option<NamePattern>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct RemoveArgs {
    /// The principal as the rules spell it; without a permission, the id of a rule
    #[arg(value_name = "PRINCIPAL|ID", required_unless_present = "id")]
    principal: Option<NamePattern>,
    #[command(flatten)]
    permissions: PermissionArgs,
    /// Which rule to remove if a permission is both allowed and denied
    #[arg(long, value_enum, value_name = "EFFECT")]
    effect: Option<Effect>,
    /// The id of a rule, as `busbar acl list` shows it; may be repeated
    #[arg(long, value_name = "ID", conflicts_with_all = ["principal", "effect"])]
    id: Vec<u64>,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Effect {
    Allow,
    Deny,
}

#[derive(clap::Args)]
struct CheckArgs {
    /// The principal [default: the caller]
    principal: Option<NamePattern>,
    #[command(flatten)]
    permissions: PermissionArgs,
    #[command(flatten)]
    common: CommonArgs,
}

impl PermissionArgs {
    fn into_vec(self) -> Vec<Permission> {
        let named = |names: Vec<NamePattern>, permission: fn(String) -> Permission| {
            names.into_iter().map(String::from).map(permission)
        };
        named(self.publish, Permission::Publish)
            .chain(named(self.subscribe, Permission::Subscribe))
            .chain(named(self.group, Permission::Group))
            .chain(named(self.producer, Permission::Producer))
            .chain(named(self.manage, Permission::Manage))
            .chain(self.monitor.then_some(Permission::Monitor))
            .chain(self.admin.then_some(Permission::Admin))
            .collect()
    }
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Allow(args) => add(args, Effect::Allow).await?,
        Command::Deny(args) => add(args, Effect::Deny).await?,
        Command::List(ListArgs { principal, common }) => {
            let acls = common.server.connect().await?.admin().acls();
            print(acls.list(principal.as_ref().map(NamePattern::as_str)).await?, common.output, "")?;
        }
        Command::Remove(args) => remove(args).await?,
        Command::Check(args) => return check(args).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(AddArgs { principal, permissions, common }: AddArgs, effect: Effect) -> anyhow::Result<()> {
    let permissions = permissions.into_vec();
    if permissions.is_empty() {
        return Err(UsageError::new(format!("name at least one permission: {FLAGS}")).into());
    }

    let client = common.server.connect().await?;
    let acls = client.admin().acls();
    let rules = match effect {
        Effect::Allow => acls.allow(principal.as_str(), permissions.clone()).await?,
        Effect::Deny => acls.deny(principal.as_str(), permissions.clone()).await?,
    };

    access_warnings::after_adding_rules(&client, &principal).await;
    match effect {
        Effect::Allow => access_warnings::after_allowing(&client, &principal, &permissions).await,
        Effect::Deny => access_warnings::after_denying(&principal),
    }

    let rules = Rules::added(principal.as_str(), rules);
    for warning in &rules.warnings {
        output::diagnose(format_args!("warning: {warning}"));
    }
    print(rules, common.output, "")
}

async fn remove(RemoveArgs { principal, permissions, effect, id: mut ids, common }: RemoveArgs) -> anyhow::Result<()> {
    let permissions = permissions.into_vec();
    let usage = || UsageError::new(format!("name the ids of rules, or a principal and its permissions: {FLAGS}"));
    let principal = if permissions.is_empty() {
        // Without a permission, the positional argument is a rule's id and not a principal.
        if let Some(rule_id) = principal {
            ids.push(rule_id.as_str().parse().map_err(|_| usage())?);
        }
        None
    } else {
        Some(principal.ok_or_else(usage)?)
    };

    let effect = effect.map(|effect| match effect {
        Effect::Allow => AclEffect::Allow,
        Effect::Deny => AclEffect::Deny,
    });

    common.server.name_cluster();
    let client = common.server.connect().await?;
    let acls = client.admin().acls();
    let removed = match &principal {
        Some(principal) => acls.remove(principal.as_str(), permissions.clone(), effect).await?,
        None => acls.remove_by_id(ids).await?,
    };

    // An operator who removes a grant expects the access to end, so warn if another rule still allows it.
    if let Some(principal) = &principal
        && removed.iter().all(|rule| rule.effect() == AclEffect::Allow)
    {
        access_warnings::after_removing_grants(&client, principal, &permissions).await;
    }
    print(removed, common.output, "removed:\n")
}

async fn check(CheckArgs { principal, permissions, common }: CheckArgs) -> anyhow::Result<ExitCode> {
    let Ok([permission]) = <[Permission; 1]>::try_from(permissions.into_vec()) else {
        return Err(UsageError::new(format!("name exactly one permission: {FLAGS}")).into());
    };

    let acls = common.server.connect().await?.admin().acls();
    let checked = Decision::from(acls.check(principal.as_ref().map(NamePattern::as_str), permission).await?);
    common.output.print(&checked, |it| format!("{}: {}", if it.allowed { "allowed" } else { "denied" }, it.reason))?;

    if let Some(name) = principal.as_ref().and_then(|principal| principal.as_str().strip_prefix("User:")) {
        output::diagnose(format_args!(
            "warning: this does not check the user '{name}': write the principal without Kafka's 'User:'"
        ));
    }
    if !checked.enforced {
        output::diagnose(access_warnings::NOT_ENFORCED);
    }
    Ok(if checked.allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print(rules: impl Into<Rules>, output: OutputArgs, heading: &str) -> anyhow::Result<()> {
    let rules: Rules = rules.into();
    Ok(output.print(&rules, |rules| format!("{heading}{}", table(&rules.rules)))?)
}

fn table(rules: &[Rule]) -> String {
    if rules.is_empty() {
        return "no rules".to_owned();
    }

    let mut table = Table::new(["id", "effect", "principal", "right", "name"]);
    for Rule { id, effect, principal, right, name, kafka } in rules {
        let name = name.clone().unwrap_or_else(|| "-".to_owned());
        let (principal, right, name) = match kafka {
            None => (principal.clone(), (*right).to_owned(), name),
            Some(KafkaAcl { resource_type, pattern_type, operation, host }) => (
                if host == "*" { principal.clone() } else { format!("{principal} at {host}") },
                format!("{right} {resource_type}:{operation}"),
                if pattern_type == "Prefixed" { format!("{name} (prefix)") } else { name },
            ),
        };
        table.row([id.to_string(), (*effect).to_owned(), principal, right, name]);
    }
    table.to_string()
}
