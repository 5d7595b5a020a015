//! Gets the user's consent to what a change loses as a side effect. The nodes work out the loss.
//!
//! Each command has its own flag `--allow-data-loss`, whose help names only what that command refuses.

use anyhow::ensure;
use busbar_client::{Admin, ClientError, ErrorCode};

use crate::{
    confirmation::{ask, can_ask},
    output::{diagnose, printable},
};

/// Runs `change` with a handle that has consent if the flag `is_allowed`. If a node refuses the change for a loss, a
/// yes on the terminal runs it again.
pub(crate) async fn with_consent<T>(
    admin: &Admin,
    is_allowed: bool,
    change: impl AsyncFn(&Admin) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    ask_for_consent(is_allowed, async |is_allowed| change(&admin.allow_data_loss(is_allowed)).await).await
}

/// Like [`with_consent`], for a `change` that takes the consent as an argument.
pub(crate) async fn ask_for_consent<T>(
    is_allowed: bool,
    mut change: impl AsyncFnMut(bool) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let result = change(is_allowed).await;
    let Some(loss) = result.as_ref().err().and_then(loss_of).filter(|_| can_ask()) else { return result };

    diagnose(format_args!("warning: {}", printable(&loss)));
    ensure!(ask("accept this loss?")?, "nothing was changed");
    change(true).await
}

fn loss_of(error: &anyhow::Error) -> Option<String> {
    let ClientError::Refused(refusal) = error.downcast_ref::<ClientError>()? else { return None };
    // The message begins with the advice for a script.
    let (_, loss) = refusal.message.split_once(", because ")?;
    (refusal.error_code() == Some(ErrorCode::WouldLoseData)).then(|| loss.to_owned())
}
