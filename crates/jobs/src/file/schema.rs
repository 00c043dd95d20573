//! The JSON Schema of a job's file, from the types that read it.

use std::borrow::Cow;

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform as _};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value};

use super::job::{JobKeys, StepKeys, StepTaskKeys};
use super::service::ServiceKeys;
use super::task::SpecFile;

/// Stands for a whole job file in a schema.
pub struct Document;

/// Stands for the table of one step.
pub(super) struct Step;

/// A value of either type.
#[derive(JsonSchema)]
#[schemars(untagged, inline, description = "")]
#[allow(dead_code)] // it only describes values that are read by hand
pub(super) enum Either<A, B> {
    One(A),
    Other(B),
}

/// A table with the keys of all groups, and no others.
fn merge(groups: &[Schema]) -> Schema {
    let keys: Map<_, _> =
        groups.iter().filter_map(|group| group.get("properties")?.as_object().cloned()).flatten().collect();
    json_schema!({ "type": "object", "properties": keys, "additionalProperties": false })
}

impl JsonSchema for Step {
    fn schema_name() -> Cow<'static, str> {
        "Step".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        merge(&[
            SpecFile::json_schema(generator),
            StepTaskKeys::json_schema(generator),
            StepKeys::json_schema(generator),
        ])
    }
}

impl JsonSchema for Document {
    fn schema_name() -> Cow<'static, str> {
        "JobFile".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        merge(&[Step::json_schema(generator), ServiceKeys::json_schema(generator), JobKeys::json_schema(generator)])
    }
}

/// TOML has no null, and the defaults of Rust's types are not those of the keys.
fn without_nulls(schema: &mut Schema) {
    schema.remove("default");
    for key in ["type", "anyOf"] {
        if let Some(Value::Array(choices)) = schema.get_mut(key) {
            choices.retain(|choice| choice != "null" && choice["type"] != "null");
        }
    }
    if let Some(kind) = schema.get_mut("type").filter(|kind| kind.as_array().is_some_and(|all| all.len() == 1)) {
        *kind = kind[0].take();
    }
}

/// Generates the schemas of what users write. Their references lead to `definitions`.
pub fn generator(definitions: &'static str) -> SchemaGenerator {
    let settings = SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = definitions.into());
    settings.with_transform(|schema: &mut Schema| RecursiveTransform(without_nulls).transform(schema)).into_generator()
}

/// The schema for editors.
pub fn schema() -> Value {
    let mut schema = generator("/$defs").into_root_schema_for::<Document>().to_value();
    schema["required"] = vec!["name"].into();
    schema
}
