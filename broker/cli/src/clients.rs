//! `busbar clients`: lists the producers, members and workers of all protocols.

use std::process::ExitCode;

use busbar_client::ops::ListClientsRequest;
use busbar_proto::time::time_text;
use busbar_views::diagnostics::ConnectedClients;

use crate::{
    output::{self, OutputArgs, Table, list, printable},
    server::ServerArgs,
};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Only the clients of this topic
    #[arg(long)]
    topic: Option<String>,
    /// Only the members or workers of this group
    #[arg(long)]
    group: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut request = ListClientsRequest::default();
    request.topic = args.topic.unwrap_or_default();
    request.group = args.group.unwrap_or_default();

    let client = args.server.connect().await?;
    let found = client.monitoring().diagnostics().clients(request).await?;
    let listed = ConnectedClients::new(&found);
    args.output.print(&listed, text)?;

    for node in &listed.unreachable_nodes {
        output::diagnose(format_args!(
            "warning: the clients of node {node} are missing, because it is unreachable: see `busbar cluster status`"
        ));
    }
    for node in &listed.incomplete_nodes {
        output::diagnose(format_args!(
            "warning: node {node} has more clients than it lists: --topic or --group may show others"
        ));
    }
    let is_complete = listed.unreachable_nodes.is_empty() && listed.incomplete_nodes.is_empty();
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn text(listed: &ConnectedClients) -> String {
    if listed.clients.is_empty() {
        return "found no producer, member or worker in the last minute".to_owned();
    }

    let cell = |text: Option<&str>| printable(text.unwrap_or("-"));
    let has_old_tokens = listed.clients.iter().any(|client| client.old_token_expires_at_ms.is_some());
    let token_head = if has_old_tokens { "old token until" } else { "" };
    let mut table = Table::new([
        "role",
        "client",
        "host",
        "protocol",
        "principal",
        "group",
        "member",
        "version",
        "topics",
        "seen",
        token_head,
    ]);
    for client in &listed.clients {
        let seen = match client.idle_seconds {
            0 => "now".to_owned(),
            seconds => format!("{seconds}s ago"),
        };
        table.row([
            client.role.clone(),
            cell(client.client.as_deref()),
            client.host.clone(),
            client.protocol.clone(),
            printable(&client.principal),
            cell(client.group.as_deref()),
            cell(client.member.as_deref()),
            cell(client.version.as_deref()),
            list(&client.topics),
            seen,
            client.old_token_expires_at_ms.map(time_text).unwrap_or_default(),
        ]);
    }
    table.to_string()
}
