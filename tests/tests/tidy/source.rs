//! Reading the source tree: files, their tokens without comments and literals, and flattened `use` paths.

use std::{cell::OnceCell, fmt, fs, path::Path};

use proc_macro2::{Delimiter, Spacing, Span, TokenStream, TokenTree};

/// One `.rs` file.
pub(crate) struct Source {
    /// Path from the root, with `/`.
    pub(crate) path: String,
    /// The unmodified text.
    pub(crate) text: String,
    tokens: OnceCell<Vec<Token>>,
}

impl Source {
    pub(crate) fn new(path: impl Into<String>, text: impl Into<String>) -> Self {
        Self { path: path.into(), text: text.into(), tokens: OnceCell::new() }
    }

    pub(crate) fn is_under(&self, dir: &str) -> bool {
        self.path.starts_with(dir)
    }

    /// Whether the whole file is a module of tests.
    pub(crate) fn is_test_module(&self) -> bool {
        let name = self.path.rsplit('/').next().unwrap_or_default();
        let in_tests_dir = self.path.split('/').skip(1).any(|dir| dir == "tests");
        in_tests_dir || name == "tests.rs" || name.ends_with("_test.rs") || name.ends_with("_tests.rs")
    }

    pub(crate) fn tokens(&self) -> &[Token] {
        self.tokens.get_or_init(|| {
            let mut tokens = Vec::new();
            push_tokens(self.text.parse().unwrap_or_else(|error| panic!("{}: {error}", self.path)), &mut tokens);
            tokens
        })
    }

    /// The code that ships: without `#[cfg(test)]` items, empty for a module of tests.
    pub(crate) fn shipped(&self) -> Vec<Token> {
        if self.is_test_module() { Vec::new() } else { without_tests(self.tokens()) }
    }

    pub(crate) fn violation(&self, line: usize, message: impl Into<String>) -> Violation {
        Violation { path: self.path.clone(), line, message: message.into() }
    }
}

/// A finding of a check, and its location.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) path: String,
    pub(crate) line: usize,
    pub(crate) message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  {}:{}: {}", self.path, self.line, self.message)
    }
}

/// Every `.rs` file below `root`, as [`read_files`] finds them.
pub(crate) fn read_all(root: &Path) -> Vec<Source> {
    read_files(root, ".rs").into_iter().map(|(path, text)| Source::new(path, text)).collect()
}

/// The path and text of every file with this suffix below `root`, sorted by path, except build output, installed
/// packages and hidden directories.
pub(crate) fn read_files(root: &Path, suffix: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    walk(root, "", suffix, &mut found);
    found.sort();
    found
}

fn walk(dir: &Path, prefix: &str, suffix: &str, found: &mut Vec<(String, String)>) {
    let is_output = dir.join("CACHEDIR.TAG").exists();
    let entries = if is_output { None } else { fs::read_dir(dir).ok() };
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{prefix}{name}");
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_dir && !name.starts_with('.') && name != "target" && name != "node_modules" {
            walk(&entry.path(), &format!("{path}/"), suffix, found);
        } else if name.ends_with(suffix) {
            // A file that is deleted during the scan is not a violation.
            found.extend(fs::read_to_string(entry.path()).ok().map(|text| (path, text)));
        }
    }
}

/// A word, `::` or a punctuation character of the code.
#[derive(Clone, Debug)]
pub(crate) struct Token {
    pub(crate) text: String,
    /// The line number, from 1.
    pub(crate) line: usize,
    /// For an opening delimiter, the distance to the closing one. Otherwise 0.
    pub(crate) to_close: usize,
}

fn push_tokens(stream: TokenStream, tokens: &mut Vec<Token>) {
    let token = |text: String, span: Span| Token { text, line: span.start().line, to_close: 0 };
    let mut trees = stream.into_iter().peekable();
    let is_colon = |tree: &TokenTree| matches!(tree, TokenTree::Punct(punct) if punct.as_char() == ':');
    while let Some(tree) = trees.next() {
        match &tree {
            TokenTree::Literal(_) => {}
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::Parenthesis | Delimiter::None => ("(", ")"),
                };
                let start = tokens.len();
                tokens.push(token(open.to_owned(), group.span_open()));
                push_tokens(group.stream(), tokens);
                tokens[start].to_close = tokens.len() - start;
                tokens.push(token(close.to_owned(), group.span_close()));
            }
            TokenTree::Punct(punct)
                if is_colon(&tree) && punct.spacing() == Spacing::Joint && trees.next_if(is_colon).is_some() =>
            {
                tokens.push(token("::".to_owned(), tree.span()));
            }
            _ => tokens.push(token(tree.to_string(), tree.span())),
        }
    }
}

/// Every path that `use` items bring in, flattened: `use a::{b, c::d}` is `a::b` and `a::c::d`; with its line.
pub(crate) fn used_paths(tokens: &[Token]) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    let mut rest = tokens;
    // `use<..>` is the capture list of an `impl Trait`.
    while let Some(at) = rest.windows(2).position(|pair| pair[0].text == "use" && pair[1].text != "<") {
        let end = rest[at..].iter().position(|token| token.text == ";").map_or(rest.len(), |end| at + end);
        flatten(&rest[at + 1..end], &mut Vec::new(), &mut found);
        rest = &rest[end..];
    }
    found
}

fn flatten(tree: &[Token], prefix: &mut Vec<String>, found: &mut Vec<(String, usize)>) {
    let depth_at_start = prefix.len();
    let mut at = 0;
    let mut leaf = None;
    while let Some(token) = tree.get(at) {
        match token.text.as_str() {
            "{" => {
                let inner = token.to_close;
                flatten(&tree[at + 1..at + inner], prefix, found);
                at += inner;
                leaf = None;
            }
            "," => {
                found.extend(leaf.take().map(|line| (prefix.join("::"), line)));
                prefix.truncate(depth_at_start);
            }
            "as" => at += 1,
            "::" => leaf = None,
            word => {
                prefix.push(word.to_owned());
                leaf = Some(token.line);
            }
        }
        at += 1;
    }
    found.extend(leaf.map(|line| (prefix.join("::"), line)));
    prefix.truncate(depth_at_start);
}

/// The index of the last token of the item that starts at the first token: its `;` or its closing brace.
pub(crate) fn item_end(tokens: &[Token]) -> usize {
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        match token.text.as_str() {
            ";" | "{" => return at + token.to_close,
            // A last field or variant ends with its parent.
            "}" | ")" | "]" => break,
            _ => at += token.to_close + 1,
        }
    }
    at.saturating_sub(1)
}

/// The tokens outside of brackets. The opening delimiter stands for each group.
pub(crate) fn outer_tokens(mut tokens: &[Token]) -> impl Iterator<Item = &Token> {
    std::iter::from_fn(move || {
        let token = tokens.first()?;
        tokens = &tokens[token.to_close + 1..];
        Some(token)
    })
}

fn without_tests(mut tokens: &[Token]) -> Vec<Token> {
    const MARK: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let mut shipped = Vec::new();
    while let Some(at) = tokens.windows(MARK.len()).position(|window| window.iter().map(|t| &t.text).eq(MARK)) {
        shipped.extend_from_slice(&tokens[..at]);
        tokens = &tokens[at + item_end(&tokens[at..]) + 1..];
    }
    shipped.extend_from_slice(tokens);
    shipped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(tokens: &[Token]) -> String {
        tokens.iter().map(|token| token.text.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn comments_and_literals_are_left_out() {
        for (text, want) in [
            ("a // b\nc", "a c"),
            ("a /* b /* c */ d */ e", "a e"),
            ("f(\"x // y\\\" z\") g", "f ( ) g"),
            ("f(r#\"a \" b\"#, br\"c\") g", "f ( , ) g"),
            ("'a' 'x: loop '\\'' &'b str", "' x : loop & ' b str"),
            ("b\"text\" b'\\n' x: ::y", "x : :: y"),
        ] {
            assert_eq!(words(Source::new("a.rs", text).tokens()), want, "{text}");
        }
    }

    #[test]
    fn use_trees_are_flattened() {
        let code =
            "pub use a::b;\nuse c::{d::{e, f as g}, h::*,\n i};\nuse self::j;\nfn k() -> impl L + use<> { m(); n }";
        let want = [("a::b", 1), ("c::d::e", 2), ("c::d::f", 2), ("c::h::*", 2), ("c::i", 3), ("self::j", 4)];
        let want: Vec<_> = want.map(|(path, line)| (path.to_owned(), line)).into();
        assert_eq!(used_paths(Source::new("a.rs", code).tokens()), want);
    }

    #[test]
    fn test_items_do_not_ship() {
        let code = "a;\n#[cfg(test)]\n#[allow(x)]\nmod t { fn ü() { b } }\n#[cfg(test)]\nmod u;\nc;\n#[cfg(unix)] d;";
        let shipped = Source::new("src/a.rs", code).shipped();
        assert_eq!(words(&shipped), "a ; c ; # [ cfg ( unix ) ] d ;");
        assert_eq!(shipped.iter().find(|token| token.text == "c").map(|token| token.line), Some(7));
        for (path, ships) in [
            ("src/a.rs", true),
            ("src/tests.rs", false),
            ("src/a/tests/b.rs", false),
            ("src/a_test.rs", false),
            ("tests/src/a.rs", true),
        ] {
            assert_eq!(!Source::new(path, "x").shipped().is_empty(), ships, "{path}");
        }
    }
}
