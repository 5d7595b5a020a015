//! Asks before a command changes things that the user has not named, or destroys a named one that is in use.
//!
//! Invariant: without a terminal, or with `--yes`, a named target costs no question and no lookup, so a script also
//! runs in an outage. An erasure always needs consent, because it reaches further topics and can't be undone.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use anyhow::ensure;
use busbar_client::ClientError;

use crate::{
    output::{UsageError, count, diagnose, printable},
    selection::{Kind, Selected},
    stakes::Stakes,
};

/// How long a question waits for the facts.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The option of every command that may ask.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct ConfirmArgs {
    /// Don't ask first; without a terminal, only an erasure needs this, or a selection such as a pattern or --idle
    #[arg(short = 'y', long)]
    yes: bool,
}

impl ConfirmArgs {
    /// The names to change. If a pattern has matched any, lists them all and asks.
    pub(crate) fn confirm(self, kind: Kind, verb: &str, selected: Selected) -> anyhow::Result<Vec<String>> {
        let has_matches = !selected.matched.is_empty();
        // This includes a pattern without a match, which leaves nothing to do.
        if !has_matches {
            return Ok(selected.named);
        }
        let names = selected.into_names(kind)?;

        let things = count(names.len() as u64, kind.noun());
        diagnose(format_args!("selected {things}:"));
        for name in &names {
            diagnose(format_args!("  {}", printable(name)));
        }
        self.insist(&format!("{verb} {things}"))?;
        Ok(names)
    }

    /// Fails unless `--yes` or an answer on the terminal agrees to `action`.
    pub(crate) fn insist(self, action: &str) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }

        if !can_ask() {
            let message = format!("nothing was changed: there is no terminal to ask on, so add --yes to {action}");
            return Err(UsageError::new(message).into());
        }
        ensure!(ask(&format!("{action}?"))?, "nothing was changed");
        Ok(())
    }

    /// Whether the command line has `--yes`.
    pub(crate) fn has_agreed(self) -> bool {
        self.yes
    }

    /// Like [`Self::confirm`] for a deletion, whose stakes `find` looks up. There is one question at most.
    pub(crate) async fn confirm_deletion(
        self,
        kind: Kind,
        verb: &str,
        selected: Selected,
        find: impl AsyncFnOnce(&[String]) -> Result<Stakes, ClientError>,
    ) -> anyhow::Result<Vec<String>> {
        let names = [selected.named.as_slice(), selected.matched.as_slice()].concat();
        if self.may_ask() && !names.is_empty() {
            let stakes = look_up(find(&names)).await;
            if selected.matched.is_empty() {
                self.confirm_stakes(&format!("{verb} {}?", names.join(", ")), &stakes)?;
            } else {
                show(&stakes);
            }
        }
        self.confirm(kind, verb, selected)
    }

    /// On a terminal, shows the stakes that `lookup` finds, and asks if the target is in use.
    pub(crate) async fn confirm_lookup(
        self,
        question: &str,
        lookup: impl Future<Output = Result<Stakes, ClientError>>,
    ) -> anyhow::Result<()> {
        if self.may_ask() { self.confirm_stakes(question, &look_up(lookup).await) } else { Ok(()) }
    }

    /// On a terminal, shows the stakes, and asks if the target is in use.
    pub(crate) fn confirm_stakes(self, question: &str, stakes: &Stakes) -> anyhow::Result<()> {
        if self.may_ask() {
            show(stakes);
            ensure!(!stakes.is_in_use || ask(&printable(question))?, "nothing was changed");
        }
        Ok(())
    }

    /// Whether a person is there who has not agreed yet.
    pub(crate) fn may_ask(self) -> bool {
        !self.yes && can_ask()
    }
}

/// A target whose stakes can't be found may be in use.
async fn look_up(lookup: impl Future<Output = Result<Stakes, ClientError>>) -> Stakes {
    let cause = match tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(lookup)).await {
        Ok(Ok(stakes)) => return stakes,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the cluster does not respond in time".to_owned(),
    };
    Stakes { facts: vec![format!("it is not known what is lost: {cause}")], is_in_use: true }
}

fn show(stakes: &Stakes) {
    stakes.facts.iter().for_each(|fact| diagnose(printable(fact)));
}

/// Whether a person can see a question and answer it.
pub(crate) fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks on the terminal. Anything but a yes is a no.
pub(crate) fn ask(question: &str) -> io::Result<bool> {
    crate::stderr::flush(std::time::Duration::MAX);
    write!(io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
