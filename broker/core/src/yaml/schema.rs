//! The JSON Schema of a document, for editors. It covers keys and types; the other rules are the broker's.

use schemars::{JsonSchema, Schema, generate::SchemaSettings, transform::RecursiveTransform};
use serde_json::{Value, json};

use super::decode::SCHEMA_KEY;

/// The schema, in draft 7, which editors support best.
pub(crate) fn schema<T: JsonSchema>(title: &str) -> Value {
    let settings = SchemaSettings::draft07().with_transform(RecursiveTransform(deny_unknown_keys));
    let mut schema = settings.into_generator().into_root_schema_for::<T>().to_value();
    schema["title"] = json!(title);
    schema["properties"][SCHEMA_KEY] = json!({"description": "The address of this schema.", "type": "string"});
    schema.sort_all_objects();
    schema
}

fn deny_unknown_keys(schema: &mut Schema) {
    if schema.get("properties").is_some() {
        schema.insert("additionalProperties".to_owned(), false.into());
    }
}
