//! Asks before a command changes things that the user has not named.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::ensure;

use crate::{
    output::{UsageError, count, diagnose, printable},
    selection::{Kind, Selected},
};

/// The option of every command that changes things by a pattern.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct ConfirmArgs {
    /// Don't ask before changing what a pattern matches; required without a terminal
    #[arg(short = 'y', long)]
    yes: bool,
}

impl ConfirmArgs {
    /// The names to change. If a pattern has matched any, lists them all and asks.
    pub(crate) fn confirm(self, kind: Kind, verb: &str, selected: Selected) -> anyhow::Result<Vec<String>> {
        let has_matches = !selected.matched.is_empty();
        let names = selected.into_names(kind)?;
        if !has_matches {
            return Ok(names);
        }

        let things = count(names.len() as u64, kind.noun());
        diagnose(format_args!("selected {things}:"));
        for name in &names {
            diagnose(format_args!("  {}", printable(name)));
        }
        if self.yes {
            return Ok(names);
        }

        if !can_ask() {
            let message =
                format!("nothing was changed: there is no terminal to ask on, so add --yes to {verb} {things}");
            return Err(UsageError::new(message).into());
        }
        ensure!(ask(&format!("{verb} {things}?"))?, "nothing was changed");
        Ok(names)
    }
}

/// Whether a person can see a question and answer it.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks on the terminal. Anything but a yes is a no.
pub(crate) fn ask(question: &str) -> io::Result<bool> {
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
