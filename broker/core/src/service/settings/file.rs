//! The file of settings as a whole: its sections, its limits and its schema.

use std::{collections::BTreeMap, rc::Rc};

use busbar_proto::{NamePattern, Refusal, policy::Policy, text::whole_number};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    defaults::DefaultsSpec,
    internal, invalid,
    queues::QueueSpec,
    readings,
    rules::{KafkaAclSpec, RulesSpec},
    topics::TopicSpec,
};
use crate::{
    queue::settings::DEAD_LETTER_TOPIC,
    service::policies::document,
    yaml::{self, Node, Problem, Tree, Value},
};

/// Bytes of a file, as UTF-8.
const TEXT_BYTES_MAX: usize = 4 << 20;
/// Bytes of a file in any encoding: UTF-16 with a byte order mark.
pub const FILE_BYTES_MAX: usize = 2 * TEXT_BYTES_MAX + 2;

/// Top-level keys with this prefix only hold anchors, as in Docker Compose.
const EXTENSION_PREFIX: &str = "x-";

/// Values by the names of Kafka's configs.
pub(super) type Configs = BTreeMap<String, String>;

/// Declares a mapping of the file whose keys may all be left out.
macro_rules! mapping {
    ($(#[$meta:meta])* $name:ident { $($(#[$key_meta:meta])* $key:ident: $kind:ty,)* }) => {
        #[derive(Clone, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        $(#[$meta])*
        pub(super) struct $name {$(
            $(#[$key_meta])*
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub(super) $key: Option<$kind>,
        )*}
    };
}
pub(super) use mapping;

mapping! {
    /// The settings of a cluster. A section that is left out is not touched.
    SettingsFile {
        /// What a new topic gets unless it says otherwise.
        defaults: DefaultsSpec,
        /// Topics, by name.
        #[schemars(with = "Option<BTreeMap<String, Option<TopicSpec>>>")]
        topics: BTreeMap<String, TopicSpec>,
        /// The settings of queues, by group.
        queues: BTreeMap<String, QueueSpec>,
        /// Access rules, by principal or by a prefix followed by *.
        rules: BTreeMap<NamePattern, RulesSpec>,
        /// Access rules, by the role in a caller's JWT.
        roles: BTreeMap<NamePattern, RulesSpec>,
        /// Access rules as Kafka defines them.
        kafka_acls: Vec<KafkaAclSpec>,
        /// Policies, as in their own files.
        policies: Vec<Policy>,
    }
}

/// Other settings, by the names of Kafka's configs.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("additionalProperties" = {"type": ["string", "number", "boolean"]}))]
pub(super) struct OtherConfigs(pub(super) Configs);

impl OtherConfigs {
    pub(super) fn unless_empty(configs: Configs) -> Option<Self> {
        (!configs.is_empty()).then_some(Self(configs))
    }
}

/// The configs that a mapping's own keys and its `configs` amount to.
pub(super) fn joined(own: &[(&str, Option<String>)], others: Option<&OtherConfigs>) -> Result<Configs, Refusal> {
    let mut configs = others.cloned().unwrap_or_default().0;
    for (_, value) in configs.iter_mut().filter(|(name, _)| !is_verbatim(name)) {
        if let Some(number) = whole_number::<i64>(value) {
            *value = number.to_string();
        }
    }

    for (name, value) in own {
        if let Some(value) = value
            && configs.insert((*name).to_owned(), value.clone()).is_some()
        {
            return Err(invalid(format!("{name} is in `configs`, and is also set by its own key: remove one")));
        }
    }
    Ok(configs)
}

/// Whether `1.0` is a valid value of this config as it stands, and so is not read as an integer.
fn is_verbatim(config: &str) -> bool {
    config == DEAD_LETTER_TOPIC || config.ends_with(".ratio") || config.ends_with(".version")
}

impl SettingsFile {
    /// Returns the settings, and warnings about how values were read.
    pub(super) fn read(file: &[u8]) -> Result<(Self, Vec<String>), Refusal> {
        Self::parse(file).map_err(|problem| invalid(problem.to_string()))
    }

    fn parse(file: &[u8]) -> Result<(Self, Vec<String>), Problem> {
        let trees = yaml::parse(file, TEXT_BYTES_MAX)?;
        let root = match trees.as_slice() {
            [only] => &normalized(&only.root),
            [] => return Err(Problem::new("the file has no settings: `busbar export` writes one that has")),
            [_, second, ..] => {
                return Err(Problem::new("a second document starts here: join the two").at(second.root.line));
            }
        };
        if root.get("name").is_some() {
            let message = "this looks like a policy: list it under `policies`, or use `busbar policy apply`";
            return Err(Problem::new(message).at(root.line_of("name")));
        }

        let settings = Self::deserialize(root).map_err(|problem| problem.at(root.line))?;
        if let Some(Value::List(policies)) = root.get("policies") {
            check_policies(policies)?;
        }
        Ok((settings, readings::warnings(root)))
    }
}

/// Validates each policy as if it had its own file, and checks that no two have the same name.
fn check_policies(policies: &[Node]) -> Result<(), Problem> {
    let mut lines = BTreeMap::new();
    for policy in policies {
        let name = document::read_one(Tree { root: policy.clone(), text: String::new() })?.name;
        if let Some(first) = lines.insert(name, policy.line) {
            return Err(Problem::new(format!("the policy in line {first} has the same name")).at(policy.line));
        }
    }
    Ok(())
}

/// The document without its extension keys, and with `{}` for each topic that has only a name.
fn normalized(root: &Node) -> Node {
    let Value::Mapping(sections) = &*root.value else { return root.clone() };
    let mut sections = sections.clone();
    sections.retain(|section| !section.key.starts_with(EXTENSION_PREFIX));

    if let Some(section) = sections.iter_mut().find(|section| section.key == "topics")
        && let Value::Mapping(topics) = &*section.value.value
    {
        let mut topics = topics.clone();
        for topic in topics.iter_mut().filter(|topic| matches!(*topic.value.value, Value::Blank | Value::Null)) {
            topic.value.value = Rc::new(Value::Mapping(Vec::new()));
        }
        section.value.value = Rc::new(Value::Mapping(topics));
    }

    Node { line: root.line, value: Rc::new(Value::Mapping(sections)) }
}

pub(super) fn to_yaml(value: &impl Serialize) -> Result<String, Refusal> {
    serde_saphyr::to_string(value).map_err(internal)
}

/// The JSON Schema of the file.
pub fn schema() -> serde_json::Value {
    let mut schema = yaml::schema::<SettingsFile>("Busbar settings");
    schema["patternProperties"][format!("^{EXTENSION_PREFIX}")] = true.into();
    schema.sort_all_objects();
    schema
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_become_integers_except_in_names_and_ratios() {
        for (name, written, want) in [
            ("retention.ms", "6.048e+08", "604800000"),
            ("retention.ms", "1.000", "1.000"),
            ("min.cleanable.dirty.ratio", "1.0", "1.0"),
            (DEAD_LETTER_TOPIC, "1e3", "1e3"),
        ] {
            let others = OtherConfigs([(name.to_owned(), written.to_owned())].into());
            assert_eq!(joined(&[], Some(&others)).unwrap()[name], want);
        }
    }

    #[test]
    fn a_toml_file_is_named() {
        let refusal = SettingsFile::read(b"[topics.a]\npartitions = 1\n").err().unwrap();
        assert!(refusal.message.contains("looks like TOML"), "{refusal}");
    }
}
