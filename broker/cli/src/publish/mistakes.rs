//! Warnings about arguments of `pub` that are obeyed, and probably do not do what the user expects.

use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use busbar_client::{Producer, internal};
use busbar_proto::time::exact_time_text;

use super::Args;
use crate::output::diagnose;

/// Warns if `--ttl` is given for a store, where other systems' users expect it to delete the key.
pub(super) fn check_ttl(args: &Args, producer: &Producer) {
    let is_store = producer.is_compacted() && internal::has_key_index(producer);
    if is_store && args.ttl.is_some() && args.template().key_expires_at.is_none() {
        diagnose("warning: --ttl only ends a record's deliveries, so its key does not expire; use --key-expires-after");
    }
}

/// Prints a warning for each likely mistake in the arguments.
pub(super) fn check_arguments(args: &Args) {
    let now_ms = i64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
    if let Some(due_ms) = args.deliver_at.filter(|due_ms| *due_ms < now_ms) {
        let due = exact_time_text(due_ms);
        diagnose(format_args!("warning: {due} has passed, so the records are delivered at once; check --deliver-at"));
    }

    if args.ttl == Some(Duration::ZERO) {
        diagnose("warning: with a --ttl of 0, no group or queue gets the records; for no limit, leave the flag out");
    }

    if let [message] = args.messages.as_slice()
        && message.contains(['.', '/'])
        && Path::new(message).is_file()
    {
        diagnose(format_args!("warning: the name {message:?} is published, not that file; -f reads a file"));
    }
}
