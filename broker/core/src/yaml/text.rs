//! The text of a file: limited in size, and without control characters.

use super::Problem;

/// The text of `file`, with `\n` as its line ending.
pub(super) fn decode(file: &[u8], bytes_max: usize) -> Result<String, Problem> {
    let too_large = || Problem::new(format!("the file is larger than {bytes_max} bytes: shorten or divide it"));
    // As UTF-16, with a byte order mark.
    if file.len() > 2 * bytes_max + 2 {
        return Err(too_large());
    }

    let text = busbar_proto::text::decode(file).map_err(|error| Problem::new(error.to_string()))?;
    if text.len() > bytes_max {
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
