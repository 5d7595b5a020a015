//! Decodes a file as editors save it: UTF-8 or UTF-16, with or without a byte order mark, with any line endings.

use busbar_proto::policy::limits::{FILE_BYTES_MAX, TEXT_BYTES_MAX};

use super::Problem;

/// The text of `file`, with `\n` as its line ending.
pub(super) fn decode(file: &[u8]) -> Result<String, Problem> {
    let too_large = || Problem::new(format!("the file is larger than {TEXT_BYTES_MAX} bytes: shorten or divide it"));
    if file.len() > FILE_BYTES_MAX {
        return Err(too_large());
    }
    // As YAML specifies: without a mark, the first character is ASCII, so a zero byte tells the byte order.
    let text = match file {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, ..] | [_, 0, 0, 0, ..] => {
            return Err(Problem::new("the file is UTF-32 or no text: save it as UTF-8"));
        }
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(file, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(file, u16::from_be_bytes)?,
        _ => utf8(file)?,
    };
    // Files that were concatenated have a mark at the start of each.
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n");
    let text = text.trim_start_matches('\u{feff}');
    if text.len() > TEXT_BYTES_MAX {
        return Err(too_large());
    }
    match text.char_indices().find(|(_, found)| found.is_control() && !matches!(found, '\n' | '\t')) {
        Some((at, found)) => {
            Err(Problem::new(format!("the control character {found:?} is not allowed")).at(line_after(&text[..at])))
        }
        None => Ok(text.to_owned()),
    }
}

fn utf8(file: &[u8]) -> Result<String, Problem> {
    str::from_utf8(file).map(str::to_owned).map_err(|error| {
        let valid = String::from_utf8_lossy(&file[..error.valid_up_to()]);
        Problem::new("the text is not UTF-8: save the file as UTF-8").at(line_after(&valid))
    })
}

fn utf16(file: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Problem> {
    let (pairs, rest) = file.as_chunks();
    let text = char::decode_utf16(pairs.iter().copied().map(unit)).collect::<Result<String, _>>().ok();
    text.filter(|_| rest.is_empty()).ok_or_else(|| Problem::new("the text is invalid UTF-16: save the file as UTF-8"))
}

/// The number of the line in which `text` ends.
fn line_after(text: &str) -> usize {
    text.matches('\n').count() + 1
}
