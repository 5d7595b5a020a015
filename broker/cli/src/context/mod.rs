//! `busbar context add | use | list | show | remove`: names for clusters. `server` decides which one a command uses.

mod file;

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context as _, bail};
use busbar_client::{
    Address, Client,
    internal::{Contexts, Flags, Target, contexts_path, has_all},
};
use busbar_proto::TopicName;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    confirmation::ConfirmArgs,
    credentials::{CredentialArgs, Credentials},
    dev,
    output::{self, OutputArgs, Table},
    server::{CONTEXT_VARIABLE, SERVER_VARIABLE},
    stakes::Stakes,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Save a cluster's addresses and credentials under a name
    Add(AddArgs),
    /// Make a context the current one, which commands use unless a flag or variable names a cluster
    Use(UseArgs),
    /// List the contexts
    List(OutputArgs),
    /// Show a context
    ///
    /// Never prints a token. Without a name, it fails if commands use no context.
    Show(ShowArgs),
    /// Remove a context; its cluster is not affected
    Remove(RemoveArgs),
}

#[derive(clap::Args)]
struct AddArgs {
    /// The context's name
    #[arg(value_parser = name)]
    name: String,
    /// Nodes of the cluster, comma-separated
    #[arg(long, value_name = "ADDRESS,..", value_parser = servers)]
    server: String,
    /// Also make it the current context
    #[arg(long = "use")]
    make_current: bool,
    /// If the context exists, change its addresses; new credentials replace all of its old ones
    #[arg(long)]
    force: bool,
    /// Save the values of BUSBAR_TOKEN, BUSBAR_TLS_CA, BUSBAR_TLS_CERT and BUSBAR_TLS_KEY
    #[arg(long)]
    from_env: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
}

#[derive(clap::Args)]
struct UseArgs {
    /// The context's name
    #[arg(required_unless_present = "none")]
    name: Option<String>,
    /// Have no current context, so that commands use the default addresses again
    #[arg(long, conflicts_with = "name")]
    none: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct ShowArgs {
    /// The context's name [default: the one that commands use]
    name: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct RemoveArgs {
    /// The context's name
    name: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct ContextView {
    name: String,
    server: String,
    current: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    credentials: Option<CredentialsView>,
}

#[derive(Serialize)]
struct Current<'a> {
    current: Option<&'a str>,
}

#[derive(Serialize)]
struct Removed<'a> {
    removed: &'a str,
}

/// A context's credentials, without the token.
#[derive(Serialize)]
struct CredentialsView {
    has_token: bool,
    token_file: Option<PathBuf>,
    tls: bool,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
}

impl CredentialsView {
    fn of(Credentials { token, token_file, tls, tls_ca, tls_cert, tls_key }: Credentials) -> Self {
        let has_token = token.is_some() || token_file.is_some();
        let tls = tls || tls_ca.is_some() || tls_cert.is_some();
        Self { has_token, token_file, tls, tls_ca, tls_cert, tls_key }
    }

    fn summary(&self) -> String {
        let kinds = [(self.tls, "TLS"), (self.tls_cert.is_some(), "certificate"), (self.has_token, "token")];
        output::list(&kinds.iter().filter(|(has, _)| *has).map(|(_, kind)| kind).collect::<Vec<_>>())
    }
}

impl ContextView {
    fn of(file: &Contexts, name: &str) -> anyhow::Result<Self> {
        let context = file.get(name)?;
        Ok(Self {
            name: name.to_owned(),
            server: context.server.clone(),
            current: file.current.as_deref() == Some(name),
            credentials: Some(context.credentials()).filter(|saved| !saved.is_empty()).map(CredentialsView::of),
        })
    }
}

#[derive(Serialize)]
struct ListView {
    contexts: Vec<ContextView>,
    file: Option<String>,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Add(args) => add(args)?,
        Command::Use(args) => make_current(args)?,
        Command::List(output) => list(output)?,
        Command::Show(args) => show(args)?,
        Command::Remove(args) => remove(args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn add(args: AddArgs) -> anyhow::Result<()> {
    let AddArgs { name, server, make_current, force, from_env, output, credentials } = args;
    let credentials = credentials_to_save(credentials.into(), from_env)?;

    let added = file::update(|file| {
        if !force && file.contexts.contains_key(&name) {
            bail!("the context {name:?} exists; --force changes it");
        }
        let context = file.contexts.entry(name.clone()).or_default();
        if !credentials.is_empty() {
            context.credentials = credentials;
        } else if !context.credentials.is_empty() && !has_all(&context.server, &server) {
            output::diagnose("warning: the context keeps its credentials, which now go to the new addresses");
        }
        context.server = server;
        if make_current {
            file.current = Some(name.clone());
        }
        ContextView::of(file, &name)
    })?;

    output.print(&added, |added| {
        if added.current {
            format!("saved context {name}; it is the current one")
        } else {
            format!("saved context {name}; `busbar context use {name}` makes it the current one")
        }
    })?;
    if added.current {
        warn_if_overridden();
    }
    Ok(())
}

/// The credentials of `context add`, with paths that hold in any directory.
fn credentials_to_save(flags: Credentials, from_env: bool) -> anyhow::Result<Credentials> {
    let credentials = if from_env { flags.or(Credentials::from_environment()) } else { flags };
    if credentials.is_empty() {
        anyhow::ensure!(!from_env, "none of the variables that --from-env saves is set");
        return Ok(credentials);
    }

    // Applying the credentials validates them. A token that was given in place of its file's path fails here; otherwise
    // it would be saved and shown as a path.
    credentials.apply(Client::builder()).map(drop)?;
    Ok(credentials.relative_to(&std::env::current_dir().context("can't find the current directory")?))
}

fn make_current(args: UseArgs) -> anyhow::Result<()> {
    file::update(|file| {
        if let Some(name) = &args.name {
            file.get(name)?;
        }
        file.current.clone_from(&args.name);
        Ok(())
    })?;

    args.output.print(&Current { current: args.name.as_deref() }, |_| match &args.name {
        Some(name) => format!("the current context is {name}"),
        None => "there is no current context".to_owned(),
    })?;
    warn_if_overridden();
    Ok(())
}

fn list(output: OutputArgs) -> anyhow::Result<()> {
    let file = Contexts::load()?;
    let contexts = file.contexts.keys().map(|name| ContextView::of(&file, name)).collect::<Result<_, _>>()?;
    let view = ListView { contexts, file: contexts_path().map(|path| path.display().to_string()) };

    output.print(&view, |view| {
        if view.contexts.is_empty() {
            "no contexts; `busbar context add NAME --server ADDRESS,..` adds one".to_owned()
        } else {
            table(&view.contexts)
        }
    })?;

    if let Some(Err(unknown)) = file.current.as_ref().map(|name| file.get(name)) {
        output::diagnose(format_args!("warning: `current` in the file is wrong: {unknown}"));
    }
    warn_if_overridden();
    Ok(())
}

fn show(args: ShowArgs) -> anyhow::Result<()> {
    let file = Contexts::load()?;
    let name = args.name.clone().map_or_else(context_in_use, Ok)?;
    args.output.print(&ContextView::of(&file, &name)?, |view| table(std::slice::from_ref(view)))?;
    if args.name.is_none() {
        warn_if_overridden();
    }
    Ok(())
}

/// The context of a command whose flags name no cluster.
fn context_in_use() -> anyhow::Result<String> {
    let target = Target::choose(Flags::default(), dev::has_argument)?;
    if let Some(name) = target.context() {
        return Ok(name.to_owned());
    }

    if std::env::var_os(SERVER_VARIABLE).is_some() {
        bail!("commands use no context, because {SERVER_VARIABLE} sends them to {}", target.servers);
    }
    if let Some(choice) = target.choice() {
        bail!("commands in this directory use no context: their cluster is {choice}");
    }
    bail!("there is no current context; name one, or see `busbar context list`")
}

fn remove(args: RemoveArgs) -> anyhow::Result<()> {
    let RemoveArgs { name, confirm, output } = args;
    let contexts = Contexts::load()?;
    let mut stakes = Stakes::default();
    if contexts.get(&name)?.credentials.token.is_some() {
        stakes.note_use(format!("context {name} loses its saved token, which can't be shown again; the user stays"));
    }
    if contexts.current.as_ref() == Some(&name) {
        stakes.note_use(format!("{name} is the current context"));
    }
    confirm.confirm_stakes(&format!("remove context {name}?"), &stakes)?;

    let was_current = file::update(|file| {
        file.get(&name)?;
        file.contexts.remove(&name);
        Ok(file.current.take_if(|current| *current == name).is_some())
    })?;
    let note = if was_current { "; there is no current context now" } else { "" };
    Ok(output.print(&Removed { removed: &name }, |_| format!("removed context {name}{note}"))?)
}

fn table(contexts: &[ContextView]) -> String {
    let mut table = Table::new(["context", "server", "current", "credentials"]);
    for ContextView { name, server, current, credentials } in contexts {
        let credentials = credentials.as_ref().map(CredentialsView::summary).unwrap_or_default();
        table.row([name.clone(), server.clone(), if *current { "yes" } else { "" }.to_owned(), credentials]);
    }
    table.to_string()
}

/// Warns if a variable or the local cluster overrides the current context, to which the user would expect commands to go.
fn warn_if_overridden() {
    let is_set = |variable: &&str| std::env::var_os(variable).is_some_and(|value| !value.is_empty());
    if let Some(variable) = [SERVER_VARIABLE, CONTEXT_VARIABLE].into_iter().find(is_set) {
        output::diagnose(format_args!("warning: {variable} is set, and overrides the current context"));
    } else if let Ok(target) = Target::choose(Flags::default(), dev::has_argument)
        && target.context().is_none()
        && let Some(choice) = target.choice()
    {
        output::diagnose(format_args!("warning: in this directory the cluster is {choice}; --context overrides that"));
    }
}

/// Validates a name by the rules for topic names.
fn name(text: &str) -> Result<String, &'static str> {
    let rule = "a context's name has 1 to 249 characters of a-z A-Z 0-9 . _ - and is not . or ..";
    text.parse::<TopicName>().map(|_| text.to_owned()).map_err(|_| rule)
}

fn servers(text: &str) -> Result<String, busbar_client::InvalidAddress> {
    let parse = |server: &str| match server.trim().strip_prefix("https://") {
        Some(address) => address.trim_end_matches('/').parse().map(|address: Address| format!("https://{address}")),
        None => server.parse().map(|address: Address| address.to_string()),
    };
    let addresses = text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?;
    Ok(output::list(&addresses))
}
