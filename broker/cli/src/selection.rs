//! How commands select topics and groups, and act on each of them.
//!
//! A thing is *named* if an argument is its exact name, and *matched* if only a pattern selects it. An exclusion takes
//! things out of the patterns. These are the terms and the syntax of a reader's topics.
//!
//! Invariant: a named thing is never looked up in a list, so a command with only names needs no right to list, and the
//! node says what is wrong with a name.

use std::{collections::BTreeSet, io};

use anyhow::ensure;
use busbar_proto::{NamePattern, TopicName, TopicSelection};
use futures::{StreamExt as _, stream};

use crate::output::{self, UsageError, list};

/// What a command selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Topic,
    Group,
}

impl Kind {
    pub(crate) fn noun(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Group => "group",
        }
    }

    /// Acts on each name in turn, even after a failure, and fails if any has failed.
    pub(crate) async fn for_each<'a, F: Future<Output = anyhow::Result<()>>>(
        self,
        verb: &str,
        names: &'a [String],
        act: impl Fn(&'a str) -> F,
    ) -> anyhow::Result<()> {
        self.for_each_at_once(1, verb, names, act, Ok).await
    }

    /// Like [`Self::for_each`], for `at_once` names at a time. The results are printed in the order of the names.
    pub(crate) async fn for_each_at_once<'a, T, F: Future<Output = anyhow::Result<T>>>(
        self,
        at_once: usize,
        verb: &str,
        names: &'a [String],
        act: impl Fn(&'a str) -> F,
        print: impl Fn(T) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        if let [only] = names {
            return Ok(print(act(only.as_str()).await?)?);
        }

        let actions = stream::iter(names).map(|name| act(name.as_str())).buffered(at_once);
        let mut outcomes = actions.zip(stream::iter(names));
        let mut failed = Vec::new();
        while let Some((outcome, name)) = outcomes.next().await {
            // With a closed stdout, a change is made and only its report is lost.
            if let Err(error) = outcome.and_then(|result| print(result).map_err(anyhow::Error::from))
                && !output::is_closed(&error)
            {
                output::diagnose(format_args!("error: {name}: {}", output::explain(&error)));
                failed.push(name);
            }
        }

        let noun = self.noun();
        ensure!(failed.is_empty(), "can't {verb} {} of {} {noun}s: {}", failed.len(), names.len(), list(&failed));
        Ok(())
    }
}

/// The empty line that parts the description of `name` from the one before.
pub(crate) fn gap_before(name: &str, names: &[String]) -> &'static str {
    if names.first().is_some_and(|first| first == name) { "" } else { "\n" }
}

/// One argument of a selection.
#[derive(Clone, Debug)]
pub(crate) enum Selector {
    Name(String),
    Pattern(NamePattern),
    Exclusion(NamePattern),
}

impl Selector {
    /// Parses a topic's name, a pattern or an exclusion. No topic has `*` or `!` in its name.
    pub(crate) fn of_topic(text: &str) -> Result<Self, String> {
        if TopicSelection::is_name(text) {
            let name = text.parse::<TopicName>().map_err(|error| error.to_string())?;
            return Ok(Self::Name(name.to_string()));
        }

        // This refuses a pattern that no topic can match. An exclusion is only valid beside a pattern.
        TopicSelection::parse(&["*", text]).map_err(|refusal| refusal.message)?;
        Self::of_pattern(text)
    }

    /// Parses a pattern or an exclusion.
    pub(crate) fn of_pattern(text: &str) -> Result<Self, String> {
        let parsed = match text.strip_prefix('!') {
            Some(excluded) => excluded.parse::<NamePattern>().map(Self::Exclusion),
            None => text.parse::<NamePattern>().map(Self::Pattern),
        };
        parsed.map_err(|error| error.to_string())
    }
}

/// The names, patterns and exclusions of one command.
#[derive(Debug)]
pub(crate) struct Selection {
    kind: Kind,
    names: Vec<String>,
    patterns: Vec<NamePattern>,
    excluded: Vec<NamePattern>,
}

impl Selection {
    pub(crate) fn new(kind: Kind, selectors: impl IntoIterator<Item = Selector>) -> Result<Self, UsageError> {
        let mut selection = Self { kind, names: Vec::new(), patterns: Vec::new(), excluded: Vec::new() };
        for selector in selectors {
            match selector {
                Selector::Name(name) => selection.names.push(name),
                Selector::Pattern(pattern) => selection.patterns.push(pattern),
                Selector::Exclusion(pattern) => selection.excluded.push(pattern),
            }
        }

        if let Some(excluded) = selection.excluded.first().filter(|_| !selection.has_patterns()) {
            let noun = kind.noun();
            return Err(UsageError::new(format!("'!{excluded}' leaves {noun}s out of a pattern, but there is none")));
        }
        Ok(selection)
    }

    pub(crate) fn has_patterns(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Whether the selection names or matches `name`. An empty selection includes everything.
    pub(crate) fn includes(&self, name: &str) -> bool {
        let is_empty = self.names.is_empty() && !self.has_patterns();
        let has_match = |patterns: &[NamePattern]| patterns.iter().any(|pattern| pattern.matches(name));
        is_empty || self.is_named(name) || (has_match(&self.patterns) && !has_match(&self.excluded))
    }

    fn is_named(&self, name: &str) -> bool {
        self.names.iter().any(|named| named == name)
    }

    /// Keeps the selected items of a list, and warns of each name and pattern that finds none.
    pub(crate) fn narrow<T>(&self, items: &mut Vec<T>, name_of: impl Fn(&T) -> &str) {
        let existing: BTreeSet<&str> = items.iter().map(&name_of).collect();
        for name in self.names.iter().filter(|name| !existing.contains(name.as_str())) {
            let hint = if name.contains('*') { "; a pattern needs --match" } else { "" };
            output::diagnose(format_args!("warning: there is no {} '{name}'{hint}", self.kind.noun()));
        }
        self.warn_of_unused_patterns(&existing);

        items.retain(|item| self.includes(name_of(item)));
    }

    /// Matches the patterns against the names that exist. Without patterns, those are not needed.
    pub(crate) fn resolve<'a>(self, existing: impl IntoIterator<Item = &'a str>) -> Selected {
        let existing: BTreeSet<&str> = existing.into_iter().collect();
        self.warn_of_unused_patterns(&existing);

        let is_matched = |name: &&str| self.has_patterns() && self.includes(name) && !self.is_named(name);
        let matched = existing.into_iter().filter(is_matched).map(str::to_owned).collect();
        Selected { named: self.names, matched }
    }

    /// A misspelt exclusion would protect nothing, so exclusions are checked too.
    fn warn_of_unused_patterns(&self, existing: &BTreeSet<&str>) {
        for pattern in self.patterns.iter().chain(&self.excluded) {
            if !existing.iter().any(|name| pattern.matches(name)) {
                output::diagnose(format_args!("warning: no {} matches '{pattern}'", self.kind.noun()));
            }
        }
    }
}

/// What a selection has found.
#[derive(Debug)]
pub(crate) struct Selected {
    /// In the order of the arguments. They need not exist.
    pub(crate) named: Vec<String>,
    /// In alphabetical order.
    pub(crate) matched: Vec<String>,
}

impl Selected {
    /// The named things, and then the matched ones. Fails if there are none, as a command does for an unknown name.
    pub(crate) fn into_names(self, kind: Kind) -> anyhow::Result<Vec<String>> {
        let names = [self.named, self.matched].concat();
        ensure!(!names.is_empty(), "no {} is selected", kind.noun());
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, time::Duration};

    use super::*;

    fn topics(texts: &[&str]) -> Result<Selection, UsageError> {
        Selection::new(Kind::Topic, texts.iter().map(|text| Selector::of_topic(text).unwrap()))
    }

    #[test]
    fn an_exclusion_leaves_out_matches_but_no_names() {
        let selection = topics(&["z", "a.test.1", "a.*", "a.e*", "!a.test*"]).unwrap();
        let selected = selection.resolve(["a.us", "a.eu", "a.test.1", "a.test.2", "b"]);
        assert_eq!(selected.named, ["z", "a.test.1"]);
        assert_eq!(selected.matched, ["a.eu", "a.us"]);
    }

    #[test]
    fn an_empty_selection_lists_everything_and_changes_nothing() {
        assert!(topics(&[]).unwrap().includes("a"));
        assert!(topics(&[]).unwrap().resolve(["a"]).into_names(Kind::Topic).is_err());
        assert!(topics(&["!a"]).is_err());
    }

    #[test]
    fn a_pattern_that_no_topic_can_match_is_refused() {
        for text in ["*.eu", "a.*.eu", "^a.*", "!", "a b"] {
            assert!(Selector::of_topic(text).is_err(), "{text}");
        }
    }

    #[tokio::test]
    async fn actions_overlap_and_report_in_order_despite_a_failure() {
        let names = ["a", "bad", "c"].map(str::to_owned);
        // No action ends before all have begun.
        let all_begun = &tokio::sync::Barrier::new(names.len());
        let act = |name: &str| {
            let name = name.to_owned();
            async move {
                all_begun.wait().await;
                if name == "bad" { Err(anyhow::anyhow!("refused")) } else { Ok(name) }
            }
        };
        let printed = RefCell::new(Vec::new());
        let print = |name: String| {
            printed.borrow_mut().push(name);
            Ok(())
        };

        let all = Kind::Topic.for_each_at_once(names.len(), "create", &names, act, print);
        let error = tokio::time::timeout(Duration::from_secs(60), all).await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "can't create 1 of 3 topics: bad");
        assert_eq!(*printed.borrow(), ["a", "c"]);
    }
}
