//! The text of a policy file: limited in size, and without control characters.

use busbar_proto::policy::limits::{FILE_BYTES_MAX, TEXT_BYTES_MAX};

use super::Problem;

/// The text of `file`, with `\n` as its line ending.
pub(super) fn decode(file: &[u8]) -> Result<String, Problem> {
    let too_large = || Problem::new(format!("the file is larger than {TEXT_BYTES_MAX} bytes: shorten or divide it"));
    if file.len() > FILE_BYTES_MAX {
        return Err(too_large());
    }
    let text = busbar_proto::text::decode(file).map_err(|error| Problem::new(error.to_string()))?;
    if text.len() > TEXT_BYTES_MAX {
        return Err(too_large());
    }
    match text.char_indices().find(|(_, found)| found.is_control() && !matches!(found, '\n' | '\t')) {
        Some((at, found)) => {
            let line = text[..at].matches('\n').count() + 1;
            Err(Problem::new(format!("the control character {found:?} is not allowed")).at(line))
        }
        None => Ok(text),
    }
}
