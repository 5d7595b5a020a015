//! `busbar user create | list | rotate | delete`, and `busbar whoami`.

use std::{process::ExitCode, time::Duration};

use busbar_client::IssuedToken;
use busbar_proto::time::time_text;
use busbar_views::access::{DeletedUser, OldToken, User, UserToken};
use clap::Subcommand;
use serde::Serialize;

use crate::{
    access_warnings,
    confirmation::ConfirmArgs,
    output::{self, Format, OutputArgs, Table, count, printable},
    server::ServerArgs,
    stakes::Stakes,
    units,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a user and print its token, which is shown only once
    Create(NameArgs),
    /// List the users, and who still uses a token that was replaced
    List(CommonArgs),
    /// Print a new token for a user; without --overlap, all earlier tokens stop working at once
    Rotate(RotateArgs),
    /// Delete a user, and the ACL rules that allow something to exactly its name
    Delete(DeleteArgs),
}

#[derive(clap::Args)]
pub(crate) struct CommonArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args)]
struct NameArgs {
    /// The user's name: 1 to 64 characters of a-z A-Z 0-9 . _ -
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(clap::Args)]
struct RotateArgs {
    /// Keep the replaced token valid for this long, such as 1h; at most 30d
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    overlap: Option<Duration>,
    #[command(flatten)]
    user: NameArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(clap::Args)]
struct DeleteArgs {
    #[command(flatten)]
    user: NameArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Serialize)]
struct UsersView {
    users: Vec<User>,
}

#[derive(Serialize)]
struct CallerView {
    principal: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<String>,
    /// `token`, `jwt`, `certificate` or `none`.
    method: String,
    expires_at_ms: Option<i64>,
    security_mode: String,
    credentials_error: Option<String>,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::Create(NameArgs { name, common }) => {
            let client = common.server.connect().await?;
            let issued = client.admin().users().create(name.as_str()).await?;
            print_token(issued, "created user", common.output)?;
            access_warnings::after_creating_user(&client, &name).await;
        }
        Command::Rotate(RotateArgs { overlap, user: NameArgs { name, common }, confirm }) => {
            common.server.name_cluster();
            let client = common.server.connect().await?;
            if overlap.is_none() {
                let loss = format!("the earlier tokens of {name} stop working at once");
                let stakes = Stakes::of_principals(&client, &loss, |principal| principal == name);
                confirm.confirm_lookup("replace the token?", stakes).await?;
            }
            let issued = client.admin().users().rotate(name, overlap.unwrap_or_default()).await?;
            print_token(issued, "replaced the token of user", common.output)?;
            if overlap.is_none() {
                output::diagnose(
                    "warning: clients with an earlier token are refused from now on; --overlap avoids that",
                );
            }
        }
        Command::List(common) => list(&common).await?,
        Command::Delete(DeleteArgs { user: NameArgs { name, common }, confirm }) => {
            common.server.name_cluster();
            let client = common.server.connect().await?;
            let loss =
                format!("{name} loses its tokens and the rules that allow it something; its topics and groups stay");
            let stakes = Stakes::of_principals(&client, &loss, |principal| principal == name);
            confirm.confirm_lookup(&format!("delete user {name}?"), stakes).await?;
            let rules_removed = client.admin().users().delete(&name).await?.rules_removed;
            common.output.print(&DeletedUser { deleted: name, rules_removed }, |view| {
                format!("deleted user {} and {}", view.deleted, count(view.rules_removed, "ACL rule"))
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn whoami(args: CommonArgs) -> anyhow::Result<ExitCode> {
    let caller = args.server.connect().await?.whoami().await?;
    let view = CallerView {
        principal: caller.principal,
        roles: caller.roles,
        method: caller.method,
        expires_at_ms: Some(caller.expires_at_ms).filter(|at| *at != 0),
        security_mode: caller.security_mode,
        credentials_error: Some(caller.credentials_error).filter(|error| !error.is_empty()),
    };

    args.output.print(&view, |view| {
        let lines = [
            ("principal", Some(view.principal.clone())),
            ("roles", (!view.roles.is_empty()).then(|| view.roles.join(", "))),
            ("credentials", Some(view.method.clone())),
            ("not accepted", view.credentials_error.clone()),
            ("expires", view.expires_at_ms.map(time_text)),
            ("security mode", Some(view.security_mode.clone())),
        ];
        lines.into_iter().filter_map(|(label, value)| Some(format!("{label:13}  {}\n", value?))).collect()
    })?;
    Ok(ExitCode::SUCCESS)
}

/// As text, stdout gets only the token, so that a script can capture it.
fn print_token(issued: IssuedToken, done: &str, output: OutputArgs) -> std::io::Result<()> {
    if output.format == Format::Text {
        output::diagnose(format_args!("{done} {}; the token, for BUSBAR_TOKEN, is shown only now:", issued.name));
    }
    output.print(&UserToken::from(issued), |view| view.token.clone())
}

async fn list(common: &CommonArgs) -> anyhow::Result<()> {
    let users = User::list(&common.server.connect().await?).await?;
    Ok(common.output.print(&UsersView { users }, |UsersView { users: views }| {
        if views.is_empty() {
            return "no users; create one with `busbar user create NAME`".to_owned();
        }

        let mut table = Table::new(["user", "created", "token issued"]);
        for view in views {
            let issued = if view.token_issued_at_ms == 0 { "-".to_owned() } else { time_text(view.token_issued_at_ms) };
            table.row([view.name.clone(), time_text(view.created_at_ms), issued]);
        }

        let rotations = views.iter().filter_map(|view| Some(old_token_text(&view.name, view.old_token.as_ref()?)));
        std::iter::once(table.to_string()).chain(rotations).collect::<Vec<_>>().join("\n\n")
    })?)
}

fn old_token_text(user: &str, token: &OldToken) -> String {
    let mut text = format!("an old token of {user} is valid until {}", time_text(token.expires_at_ms));
    text += &match token.uses_known_since_ms.map(time_text) {
        Some(since) if token.clients.is_empty() => format!("; no use since {since}, when a node last started"),
        Some(since) => format!("; uses are known since {since}, when a node last started"),
        None => "; a node has not reported its clients".to_owned(),
    };

    for client in &token.clients {
        let name = printable(client.client.as_deref().unwrap_or("an unnamed client"));
        let age = units::duration_text(Duration::from_secs(client.idle_seconds));
        text += &format!("\n  used {age} ago by {name} at {} ({})", client.host, client.protocol);
    }
    text
}
