//! Checks of a single file: its length, its module header, the length of its functions, and markers of unfinished work.

use crate::source::{Source, Token, Violation, item_end};

const FILE_LINES_LIMIT: usize = 800;
const LONG_FILE_LINES_LIMIT: usize = 1200;
const FUNCTION_LINES_MAX: usize = 100;
/// Built from parts, so that this file passes its own check.
const LEFTOVERS: [&str; 4] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK")];

/// Reports a file of 800 lines or more, or of 1,200 if it is one of `long_files`.
pub(crate) fn file_length(source: &Source, long_files: &[&str]) -> Vec<Violation> {
    let lines = source.text.lines().count();
    let limit = if long_files.contains(&source.path.as_str()) { LONG_FILE_LINES_LIMIT } else { FILE_LINES_LIMIT };
    let message = || format!("{lines} lines, {} are allowed: split it by job, or see LONG_FILES", limit - 1);
    (lines >= limit).then(|| source.violation(lines, message())).into_iter().collect()
}

/// Reports functions of more than 100 lines.
pub(crate) fn function_lengths(source: &Source, exceptions: &[(&str, &str, usize)]) -> Vec<Violation> {
    let mut found = Vec::new();
    for Function { name, line, lines } in functions(source) {
        let exception = exceptions.iter().find(|(path, function, _)| *path == source.path && *function == name);
        let allowed = exception.map_or(FUNCTION_LINES_MAX, |e| e.2);
        if lines > allowed {
            found.push(source.violation(line, format!("fn {name} has {lines} lines, {allowed} are allowed")));
        }
    }
    found
}

/// Reports exceptions that are unnecessary or larger than necessary.
pub(crate) fn stale_exceptions(sources: &[Source], files: &[&str], named: &[(&str, &str, usize)]) -> Vec<Violation> {
    let lines_of = |path: &str| sources.iter().find(|source| source.path == path).map(|s| s.text.lines().count());
    let lines_of_function = |path: &str, name: &str| {
        let source = sources.iter().find(|source| source.path == path)?;
        functions(source).into_iter().filter(|function| function.name == name).map(|f| f.lines).max()
    };
    let mut found = Vec::new();
    for &path in files {
        if lines_of(path).is_none_or(|lines| lines < FILE_LINES_LIMIT) {
            let message = "it is short or gone: remove it from LONG_FILES".to_owned();
            found.push(Violation { path: path.to_owned(), line: 1, message });
        }
    }
    for &(path, name, allowed) in named {
        let lines = lines_of_function(path, name);
        if lines != Some(allowed) || allowed <= FUNCTION_LINES_MAX {
            let message = format!("the exception allows {allowed} lines, now it is {lines:?}: shrink the list");
            found.push(Violation { path: path.to_owned(), line: 1, message });
        }
    }
    found
}

/// Reports a file that does not start with a module header.
pub(crate) fn module_header(source: &Source) -> Vec<Violation> {
    let opens = source.text.strip_prefix("//!").is_some_and(|rest| rest.starts_with([' ', '\n']));
    let empty = source.text.lines().next().is_some_and(|line| line.trim() == "//!" || line.contains("placeholder"));
    let message = "must start with a `//!` header that states its purpose and invariants";
    (!opens || empty).then(|| source.violation(1, message)).into_iter().collect()
}

/// Reports markers of unfinished work in code and comments.
pub(crate) fn leftovers(source: &Source) -> Vec<Violation> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    for (at, line) in source.text.lines().enumerate() {
        let word = line.split(|c| !is_word(c)).find(|word| LEFTOVERS.contains(word));
        found.extend(word.map(|word| source.violation(at + 1, format!("{word}: do it now, or open an issue"))));
    }
    for pair in source.tokens().windows(2) {
        if matches!(pair[0].text.as_str(), "todo" | "unimplemented") && pair[1].text == "!" {
            found.push(source.violation(pair[0].line, format!("{}!: do it now", pair[0].text)));
        }
    }
    found
}

struct Function {
    name: String,
    line: usize,
    lines: usize,
}

/// Functions with a body, from the line of `fn` to that of the closing brace.
fn functions(source: &Source) -> Vec<Function> {
    let tokens = source.tokens();
    let is_name = |token: &Token| token.text.starts_with(|c: char| c.is_alphabetic() || c == '_');
    let starts = tokens.windows(2).enumerate().filter(|(_, pair)| pair[0].text == "fn" && is_name(&pair[1]));
    let mut found = Vec::new();
    for (at, pair) in starts {
        let last = &tokens[at + item_end(&tokens[at..])];
        if last.text == "}" {
            found.push(Function {
                name: pair[1].text.clone(),
                line: pair[0].line,
                lines: last.line - pair[0].line + 1,
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(count: usize) -> Source {
        Source::new("a.rs", "//! x\n".repeat(count))
    }

    #[test]
    fn long_files_are_found() {
        assert_eq!(file_length(&lines(799), &[]).len(), 0);
        assert_eq!(file_length(&lines(800), &[]).len(), 1);
        assert_eq!(file_length(&lines(1199), &["a.rs"]).len(), 0);
        assert_eq!(file_length(&lines(1200), &["a.rs"]).len(), 1);
        assert_eq!(file_length(&lines(800), &["b.rs"]).len(), 1);
    }

    fn function_of(lines: usize) -> Source {
        let body = "    x(\"}\", '{'); // }\n".repeat(lines - 2);
        Source::new(
            "a.rs",
            format!("trait T {{ fn t(a: [u8; 2]); }}\nimpl T {{\npub(crate) async fn f<'a>(\n{body}) {{ }}\n}}\n"),
        )
    }

    #[test]
    fn long_functions_are_found() {
        let short = function_of(100);
        assert!(function_lengths(&short, &[]).is_empty());
        let long = function_of(101);
        assert_eq!(function_lengths(&long, &[]), [long.violation(3, "fn f has 101 lines, 100 are allowed")]);
        assert!(function_lengths(&long, &[("a.rs", "f", 101)]).is_empty());
        let braces = format!("fn g() -> impl Fn() {{\n{}}}\nfn h() {{}}\n", "  if a { b }\n".repeat(80));
        let names: Vec<_> = functions(&Source::new("a.rs", braces)).into_iter().map(|f| (f.name, f.lines)).collect();
        assert_eq!(names, [("g".to_owned(), 82), ("h".to_owned(), 1)]);
    }

    #[test]
    fn stale_exceptions_are_found() {
        let sources = [lines(900), Source::new("b.rs", function_of(110).text)];
        let stale = |files: &[&str], named: &[(&str, &str, usize)]| stale_exceptions(&sources, files, named).len();
        assert_eq!(stale(&["a.rs"], &[("b.rs", "f", 110)]), 0);
        assert_eq!(stale(&["b.rs", "gone.rs"], &[("b.rs", "f", 120), ("b.rs", "gone", 110)]), 4);
    }

    #[test]
    fn files_without_a_header_are_found() {
        let placeholder = "//! placeholder\n";
        for (text, good) in [
            ("//! Owns x.\n", true),
            ("//!\n", false),
            ("// x", false),
            ("use x;", false),
            ("", false),
            (placeholder, false),
        ] {
            assert_eq!(module_header(&Source::new("a.rs", text)).is_empty(), good, "{text:?}");
        }
    }

    #[test]
    fn leftovers_are_found() {
        for (text, count) in [
            (format!("// {}: later", LEFTOVERS[0]), 1),
            (format!("let a = \"{}\";", LEFTOVERS[1]), 1),
            (format!("fn f() {{ {}!() }}", "todo"), 1),
            ("// a todo list".to_owned(), 0),
            (format!("let {}S = 1;", LEFTOVERS[0]), 0),
        ] {
            assert_eq!(leftovers(&Source::new("a.rs", text.as_str())).len(), count, "{text}");
        }
    }
}
