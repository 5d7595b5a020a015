//! Usage errors in the flags of a group's member that clap can't find or explain. `sub` and `push` share them.

use busbar_client::{ClientError, StartAt};
use busbar_proto::TopicName;

use crate::output::UsageError;

/// Refuses the flags that a queue's worker can't have.
///
/// `settings` has the flags that `busbar group set` takes under the same name, and whether each is given.
pub(crate) fn check_queue(group: &TopicName, from: StartAt, settings: &[(&str, bool)]) -> Result<(), UsageError> {
    if let Some((flag, _)) = settings.iter().find(|(_, is_given)| *is_given) {
        return Err(UsageError::new(format!(
            "{flag} can't be used with --queue, because all workers share that setting; use `busbar group set {group} \
             {flag}`"
        )));
    }
    if matches!(from, StartAt::Offset(_)) {
        return Err(UsageError::new(
            "--from with an offset can't be used with --queue; write earliest, latest, a time or an age, or use \
             `busbar group reset`",
        ));
    }
    Ok(())
}

/// Makes a usage error of an option that the client refuses when it joins, because each option comes from a flag.
pub(crate) fn blame_flags(error: anyhow::Error) -> anyhow::Error {
    if matches!(error.downcast_ref::<ClientError>(), Some(ClientError::InvalidOption { .. })) {
        return UsageError::new(error.to_string()).into();
    }
    error
}
