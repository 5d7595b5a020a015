//! Checks that the READMEs of the repository and of the crate show `examples/quickstart.rs`. Every test build compiles
//! that example, so their code compiles.

const README: &str = include_str!("../../../README.md");
const CRATE_README: &str = include_str!("../../README.md");
const EXAMPLE: &str = include_str!("../../examples/quickstart.rs");

#[test]
fn the_readmes_show_the_quickstart_example() {
    assert_shows_the_example(README);
    assert_shows_the_example(CRATE_README);
}

fn assert_shows_the_example(readme: &str) {
    let (_, rest) = readme.split_once("```rust\n").expect("README.md has a Rust example");
    let (shown, rest) = rest.split_once("```\n").expect("the example ends");
    let code = EXAMPLE.trim_start_matches(|c| c != '\n'); // past the first line of the file's own comment
    let (_, code) = code.split_once("\n\n").expect("an empty line after the file's own comment");
    assert_eq!(shown, code, "change README.md, client/README.md and client/examples/quickstart.rs together");
    assert!(!rest.contains("```rust"), "a second Rust example in README.md needs a check of its own");
}
