//! `busbar key holder`: who holds a lock, once or at each change.

use std::{ffi::OsString, os::unix::ffi::OsStrExt as _, process::ExitCode};

use busbar_proto::TopicName;
use busbar_views::keys::LockState;

use super::EXIT_ABSENT;
use crate::{output::OutputArgs, record::line_of, server::ServerArgs};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The lock's topic; that of `busbar lock` is busbar-locks by default
    topic: TopicName,
    /// The lock's name
    name: OsString,
    /// Go on, and print a line whenever the holder changes
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let lock = args.server.connect().await?.keys(args.topic.as_str()).lock(args.name.as_bytes());
    if args.watch {
        let mut holders = lock.watch();
        loop {
            args.output.print(&LockState::from(holders.next().await?), text)?;
        }
    }

    let state = LockState::from(lock.holder().await?);
    args.output.print(&state, text)?;
    Ok(if state.holder.is_some() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_ABSENT) })
}

fn text(state: &LockState) -> String {
    match &state.holder {
        None => "free".to_owned(),
        Some(holder) if holder.value.is_empty() => format!("held with token {}", holder.token),
        Some(holder) => format!("held with token {} by {}", holder.token, line_of(holder.value.as_bytes())),
    }
}
