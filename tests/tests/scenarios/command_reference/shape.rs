//! The shape of a JSON document, read from the source text of the struct that is serialized.
//!
//! Real output can't give the shapes, because many keys appear only during a fault or a move. The reader knows only
//! the types and serde attributes that the documents use, and fails on any other.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

/// The directories below `broker` that define documents.
const SOURCE_DIRS: [&str; 3] = ["cli/src", "views/src", "core/src/offline"];

#[derive(Debug)]
pub(super) enum Shape {
    String,
    Integer,
    Number,
    Boolean,
    Any,
    Nullable(Box<Shape>),
    Array(Box<Shape>),
    /// An object whose keys are data.
    Map(Box<Shape>),
    Object(Vec<Field>),
}

#[derive(Debug)]
pub(super) struct Field {
    key: String,
    pub(super) shape: Shape,
    /// Whether the key is left out while its value is unset, empty or false.
    pub(super) is_optional: bool,
    pub(super) doc: String,
}

impl Shape {
    /// The type in words.
    pub(super) fn name(&self) -> String {
        match self {
            Self::String => "string".to_owned(),
            Self::Integer => "integer".to_owned(),
            Self::Number => "number".to_owned(),
            Self::Boolean => "boolean".to_owned(),
            Self::Any => "any".to_owned(),
            Self::Nullable(inner) => format!("{} or null", inner.name()),
            Self::Array(item) => format!("array of {}", item.name()),
            Self::Map(value) => format!("map to {}", value.name()),
            Self::Object(_) => "object".to_owned(),
        }
    }

    /// The fields at all depths below `path`, each with its own path, such as `partitions[].leader`.
    pub(super) fn fields(&self, path: &str) -> Vec<(String, &Field)> {
        let fields = match self {
            Self::Nullable(inner) => return inner.fields(path),
            Self::Array(item) | Self::Map(item) => return item.fields(&format!("{path}[]")),
            Self::Object(fields) => fields,
            _ => return Vec::new(),
        };

        let mut found = Vec::new();
        for field in fields {
            let path = if path.is_empty() { field.key.clone() } else { format!("{path}.{}", field.key) };
            let below = field.shape.fields(&path);
            found.push((path, field));
            found.extend(below);
        }
        found
    }

    /// Checks that `value` has this shape, without further keys.
    pub(super) fn check(&self, value: &Value) -> anyhow::Result<()> {
        match (self, value) {
            (Self::String, Value::String(_))
            | (Self::Number, Value::Number(_))
            | (Self::Boolean, Value::Bool(_))
            | (Self::Nullable(_), Value::Null)
            | (Self::Any, _) => Ok(()),
            (Self::Integer, Value::Number(number)) if !number.is_f64() => Ok(()),
            (Self::Nullable(inner), _) => inner.check(value),
            (Self::Array(item), Value::Array(values)) => values.iter().try_for_each(|value| item.check(value)),
            (Self::Map(item), Value::Object(values)) => values.values().try_for_each(|value| item.check(value)),
            (Self::Object(fields), Value::Object(values)) => {
                for (key, value) in values {
                    let field = fields.iter().find(|field| field.key == *key);
                    let field = field.with_context(|| format!("{key} is not listed"))?;
                    field.shape.check(value).with_context(|| format!("in {key}"))?;
                }
                for field in fields.iter().filter(|field| !field.is_optional) {
                    ensure!(values.contains_key(&field.key), "{} is missing", field.key);
                }
                Ok(())
            }
            _ => bail!("{value} is no {}", self.name()),
        }
    }
}

/// A struct that derives `Serialize`.
struct Struct {
    /// The path below `broker`.
    file: PathBuf,
    name: String,
    /// Such as `pub(super)`; empty for a private struct.
    visibility: String,
    /// The lines between the derive and the closing brace, without indentation.
    lines: Vec<String>,
}

/// All structs of [`SOURCE_DIRS`] that derive `Serialize`.
pub(super) struct Structs(Vec<Struct>);

impl Structs {
    pub(super) fn read() -> anyhow::Result<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../broker");
        let mut structs = Vec::new();
        let mut unread = SOURCE_DIRS.map(PathBuf::from).to_vec();
        while let Some(path) = unread.pop() {
            let location = root.join(&path);
            if location.is_dir() {
                for entry in fs::read_dir(location)? {
                    unread.push(path.join(entry?.file_name()));
                }
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                structs.extend(structs_in(&path, &fs::read_to_string(location)?));
            }
        }
        Ok(Self(structs))
    }

    /// The shape of a Rust type as it is written in `file`.
    pub(super) fn shape(&self, file: &Path, rust_type: &str) -> anyhow::Result<Shape> {
        let owned = rust_type.trim_start_matches("&'a ").trim_start_matches("&'static ");
        if let Some(item) = owned.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            return Ok(Shape::Array(Box::new(self.shape(file, item)?)));
        }

        let (name, argument) = owned.strip_suffix('>').and_then(|rest| rest.split_once('<')).unwrap_or((owned, ""));
        let name = name.rsplit("::").next().unwrap_or(name);
        Ok(match name {
            "String" | "str" | "PathBuf" | "Path" => Shape::String,
            "u16" | "u32" | "u64" | "usize" | "i32" | "i64" | "NonZeroU64" | "NodeId" => Shape::Integer,
            "f64" => Shape::Number,
            "bool" => Shape::Boolean,
            "Value" => Shape::Any,
            "Option" => Shape::Nullable(Box::new(self.shape(file, argument)?)),
            "Vec" => Shape::Array(Box::new(self.shape(file, argument)?)),
            "BTreeMap" => Shape::Map(Box::new(self.shape(file, argument.trim_start_matches("String, "))?)),
            // These are enums or newtypes, or implement `Serialize` by hand.
            "Base64" | "Host" | "Outcome" => Shape::String,
            "RecordView" => self.shape(file, "Form")?,
            "Headers" => self.shape(file, "Vec<HeaderForm>")?,
            _ => Shape::Object(self.fields(self.find(file, name)?, argument).with_context(|| format!("in {name}"))?),
        })
    }

    /// Looks for a struct in the file, then among those visible in its directory, and then among the public ones.
    fn find(&self, file: &Path, name: &str) -> anyhow::Result<&Struct> {
        let named = || self.0.iter().filter(|it| it.name == name);
        let scopes: [Vec<&Struct>; 3] = [
            named().filter(|it| it.file == file).collect(),
            named().filter(|it| it.file.parent() == file.parent() && !it.visibility.is_empty()).collect(),
            named().filter(|it| it.visibility == "pub").collect(),
        ];

        let found = scopes.into_iter().find(|scope| !scope.is_empty()).unwrap_or_default();
        ensure!(found.len() == 1, "{} structs fit the type {name} in {}", found.len(), file.display());
        Ok(found[0])
    }

    /// `argument` stands for the type parameter `T`.
    fn fields(&self, definition: &Struct, argument: &str) -> anyhow::Result<Vec<Field>> {
        let mut fields = Vec::new();
        let mut doc = Vec::new();
        let mut attribute = "";
        // That attribute of a struct affects only its input.
        for line in definition.lines.iter().filter(|line| *line != "#[serde(deny_unknown_fields)]") {
            if let Some(text) = line.strip_prefix("///") {
                doc.push(text.trim());
            } else if let Some(text) = line.strip_prefix("#[serde(") {
                ensure!(!text.contains("rename"), "the reader does not know {line}");
                attribute = text.trim_start_matches("default, ").trim_end_matches(")]");
            } else if let Some((name, rust_type)) = field_of(line) {
                let rust_type = if rust_type == "T" { argument } else { rust_type };
                fields.extend(self.keys_of_field(&definition.file, name, rust_type, attribute, &doc.join(" "))?);
                doc.clear();
                attribute = "";
            }
        }
        Ok(fields)
    }

    /// What one field of a struct adds to the object, given the content of its serde attribute.
    fn keys_of_field(
        &self,
        file: &Path,
        name: &str,
        rust_type: &str,
        attribute: &str,
        doc: &str,
    ) -> anyhow::Result<Vec<Field>> {
        if attribute == "skip" {
            return Ok(Vec::new());
        }

        let is_optional = attribute.starts_with("skip_serializing_if");
        let shape = match self.shape(file, rust_type)? {
            Shape::Object(fields) if attribute == "flatten" => return Ok(fields),
            Shape::Nullable(inner) if is_optional => *inner,
            shape => shape,
        };
        ensure!(is_optional || attribute.is_empty(), "the reader does not know serde({attribute})");
        Ok(vec![Field { key: name.to_owned(), shape, is_optional, doc: doc.to_owned() }])
    }
}

/// The name and the type in a line such as `pub lag: Option<u64>,`.
fn field_of(line: &str) -> Option<(&str, &str)> {
    let (declaration, rust_type) = line.strip_suffix(',')?.split_once(": ")?;
    let name = declaration.rsplit(' ').next()?;
    (!line.starts_with("//")).then_some((name, rust_type))
}

/// Relies on the layout of rustfmt: an item of a module begins and ends in the first column.
fn structs_in(file: &Path, text: &str) -> Vec<Struct> {
    let items = text.split("\n#[derive(").skip(1).filter_map(|item| item.split_once('\n'));
    let serialized = items.filter(|(derives, _)| derives.contains("Serialize"));
    let parse = |item: &str| {
        let header = item.lines().find(|line| !line.starts_with('#'))?;
        let (visibility, rest) = header.strip_suffix(" {")?.split_once("struct ")?;
        let name = rest.split('<').next()?.to_owned();
        let lines = item.lines().take_while(|line| *line != "}").map(|line| line.trim().to_owned()).collect();
        Some(Struct { file: file.to_owned(), name, visibility: visibility.trim().to_owned(), lines })
    };
    serialized.filter_map(|(_, item)| parse(item)).collect()
}
