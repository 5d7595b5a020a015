//! Runs `docs/guides/RECIPES.md`. The recipes that need Python have their own test, so that the others run anywhere.

use std::{env, fs, path::Path};

use anyhow::Context;

use crate::manual;

/// Tests run in their package's directory.
const RECIPES: &str = "../docs/guides/RECIPES.md";

fn needs_python(recipe: &str) -> bool {
    recipe.contains("$ python3 ")
}

/// Runs the page's set-up and clean-up, and between them the recipes that `is_wanted` selects.
async fn run_recipes(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let page = fs::read_to_string(RECIPES).context(RECIPES)?;

    // After the split, a recipe's heading still has its third `#`.
    let is_recipe = |text: &str| text.starts_with("# ") && !text.starts_with("# Recipes");
    let sections: Vec<_> = page.split("\n##").filter(|text| !is_recipe(text) || is_wanted(text)).collect();
    manual::run_with_own_cluster(&sections.join("\n##"), dir).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an optimised build"]
async fn shell_recipes_work() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    run_recipes(dir.path(), |recipe| !needs_python(recipe)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn python_recipes_work() -> anyhow::Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    let python = env::split_paths(&path).map(|dir| dir.join("busbar-python")).find(|file| file.exists());
    let python = python.context("can't find busbar-python: run .ci/deps")?;

    let dir = tempfile::tempdir()?;
    std::os::unix::fs::symlink(python, dir.path().join("python3"))?;
    run_recipes(dir.path(), needs_python).await
}
