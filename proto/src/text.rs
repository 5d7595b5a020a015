//! Decodes a file as editors save it: UTF-8, or UTF-16 with a byte order mark, with any line endings.
//! Also recognizes the spellings and mistakes that all formats of such files share.

/// The line with this number has bytes that are no text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0}: the text is not UTF-8: save the file as plain text in UTF-8")]
pub struct TextError(usize);

/// The text of `file`, without byte order marks and with `\n` as its line ending.
///
/// # Errors
/// The file has another encoding, or is binary.
pub fn decode(file: &[u8]) -> Result<String, TextError> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(file);
    let text = normalized(&text);
    // Zero bytes are valid UTF-8, but only binary files and wider encodings have them.
    match text.find(|found| found == '\0' || is_malformed && found == char::REPLACEMENT_CHARACTER) {
        Some(at) => Err(TextError(1 + text[..at].matches('\n').count())),
        None => Ok(text),
    }
}

/// Like [`decode`], for formats in which only comments go beyond ASCII. Invalid bytes become U+FFFD.
pub fn decode_lossy(file: &[u8]) -> String {
    normalized(&encoding_rs::UTF_8.decode(file).0)
}

fn normalized(text: &str) -> String {
    // Files that were concatenated have a mark at the start of each.
    text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n")
}

/// Advice on the first character in `text` that web pages and word processors put in place of ASCII.
pub fn lookalike(text: &str) -> Option<String> {
    text.chars().find_map(|found| {
        let (name, replacement) = match found {
            '\u{a0}' | '\u{202f}' => ("no-break space", "a space"),
            '\u{2000}'..='\u{200a}' | '\u{3000}' => ("typographic space", "a space"),
            '\u{200b}' | '\u{2060}' | '\u{feff}' => ("invisible character", "nothing"),
            '\u{2018}'..='\u{201e}' => ("typographic quote", "a straight one"),
            '\u{2013}' | '\u{2212}' => ("typographic dash", "a hyphen"),
            _ => return None,
        };
        Some(format!("replace the {name} (U+{:04X}) with {replacement}", u32::from(found)))
    })
}

/// The likely cause of a syntax error at byte `at` of a TOML file. Quotes nothing, because a line may hold a secret.
pub fn toml_mistake(text: &str, at: usize) -> Option<String> {
    let line_start = text.get(..at)?.rfind('\n').map_or(0, |end| end + 1);
    let line = text[line_start..].split(['\n', '#']).next()?.trim_ascii();
    let key = line.split('=').next()?;

    if line.starts_with("```") {
        Some("remove the Markdown fence around the document".to_owned())
    } else if line.starts_with("//") || line.starts_with(';') {
        Some("a comment starts with #".to_owned())
    } else if text.trim_start().starts_with('{') || line == "---" || key.ends_with(':') || key.contains(": ") {
        Some("this looks like YAML or JSON, but TOML has `key = value` under `[section]`".to_owned())
    } else {
        lookalike(line)
    }
}

/// The integer that a float stands for. Larger floats are refused, because a parser may have rounded them.
pub fn whole_float(number: f64) -> Option<i64> {
    const EXACT_MAX: f64 = 1e15;
    (number.fract() == 0.0 && number.abs() <= EXACT_MAX).then_some(number as i64)
}

/// Parses an integer, also as Helm and pandas write one: `6.048e+08` or `3.0`. Refuses `1.000`, which is a thousand in
/// much of the world.
pub fn whole_number<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let text = text.trim();
    if text.ends_with(".000") {
        return None;
    }

    let as_float = || whole_float(text.parse().ok()?).map(i128::from);
    text.parse().ok().or_else(as_float)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_float_is_a_whole_number_only_beyond_doubt() {
        assert_eq!(["6.048e+08", "-1.0", "0.0"].map(whole_number::<i64>), [604_800_000, -1, 0].map(Some));
        assert_eq!(whole_number("18446744073709551615"), Some(u64::MAX));
        for text in ["1.000", "1.5", "-1.0", "9007199254740993.0", "inf", "NaN", ""] {
            assert_eq!(whole_number::<u64>(text), None, "{text}");
        }
    }

    #[test]
    fn marks_and_line_endings_make_no_difference() {
        let marked = "\u{feff}ä\r\n\u{fffd}\r\u{feff}🚌";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for file in [marked.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(decode(&file).as_deref(), Ok("ä\n\u{fffd}\n🚌"));
        }
    }

    #[test]
    fn other_bytes_are_an_error_at_their_line() {
        for (what, file, line) in [
            ("Latin-1", &b"a\r\ngr\xfcn"[..], 2),
            ("gzip", b"\x1f\x8b\x08\0", 1),
            ("UTF-16 without a mark", b"a\0\n\0", 1),
            ("UTF-16 that is cut off", b"\xff\xfea\0\n\0b", 2),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0", 1),
        ] {
            assert_eq!(decode(file), Err(TextError(line)), "{what}");
        }
    }

    #[test]
    fn another_format_is_named() {
        assert!(toml_mistake("node:\n  id: 1", 4).is_some_and(|cause| cause.contains("YAML")));
        assert_eq!(toml_mistake("a = \"b: c # \u{a0}", 4), None);
    }
}
