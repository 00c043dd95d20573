//! `/v1/openapi.json`, in OpenAPI 3.1.

use std::sync::LazyLock;

use cairn_jobs::file::task::SpecFile;
use cairn_jobs::file::{Document, generator};
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::route::{Empty, Outcome, Request, Route, Takes};

const SCHEMAS: &str = "/components/schemas";
const ERRORS: [(&str, &str); 9] = [
    ("400", "The request is invalid"),
    ("403", "The caller lacks a permission"),
    ("404", "There is no such thing"),
    ("408", "The wait is over, or the body came too slowly"),
    ("409", "It cannot be done in the present state"),
    ("413", "The body is too large"),
    ("422", "The update or the run that was awaited has failed"),
    ("429", "A limit is reached"),
    ("503", "No majority answers; a change may still take effect"),
];

pub(super) async fn get(_: Request, _: Empty) -> Outcome<&'static Map<String, Value>> {
    // The schema of any `Value` would be `true`, which generators refuse.
    static DOCUMENT: LazyLock<Value> = LazyLock::new(document);
    Ok(DOCUMENT.as_object().expect("the document is an object"))
}

fn document() -> Value {
    let mut inputs = generator(SCHEMAS);
    let mut outputs =
        SchemaSettings::draft2020_12().for_serialize().with(|it| it.definitions_path = SCHEMAS.into()).into_generator();
    let mut paths = json!({});
    for route in super::table() {
        paths[route.path][route.method.to_lowercase()] = operation(&route, &mut inputs, &mut outputs);
    }
    let mut schemas = outputs.take_definitions(true);
    let mut files = inputs.take_definitions(true);
    files.values_mut().for_each(super::unions::loosen);
    schemas.extend(files);
    schemas.insert(
        "Error".into(),
        json!({ "type": "object", "properties": { "error": { "type": "string" } }, "required": ["error"] }),
    );
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Cairn", "version": env!("CARGO_PKG_VERSION") },
        "paths": paths,
        "security": [{ "token": [] }, {}],
        "components": { "schemas": schemas, "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } } },
    })
}

fn operation(route: &Route, inputs: &mut SchemaGenerator, outputs: &mut SchemaGenerator) -> Value {
    let content = |schema: Value| json!({ "application/json": { "schema": schema } });
    let mut operation = json!({ "operationId": route.name, "summary": route.summary });
    operation["parameters"] = parameters(route, inputs);
    let responses = &mut operation["responses"];
    responses["200"] = json!({ "description": "Done", "content": content((route.reply)(outputs).into()) });
    if route.may_be_pending {
        responses["202"] = json!({ "description": "It goes on", "content": content((route.reply)(outputs).into()) });
    }
    if route.may_create {
        responses["201"] = json!({ "description": "Created", "content": content((route.reply)(outputs).into()) });
    }
    responses["401"] = json!({ "description": "The token is missing or invalid" });
    let error = content(json!({ "$ref": format!("#{SCHEMAS}/Error") }));
    for (status, description) in ERRORS {
        responses[status] = json!({ "description": description, "content": error });
    }
    let body = match route.takes {
        Takes::Nothing => return operation,
        Takes::Job => content(inputs.subschema_for::<Document>().into()),
        Takes::Task => content(inputs.subschema_for::<SpecFile>().into()),
        Takes::Value => content(json!({})),
        Takes::Settings => content(inputs.subschema_for::<super::runs::Settings>().into()),
        Takes::Bytes => json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } }),
    };
    operation["requestBody"] = json!({ "required": route.takes != Takes::Value, "content": body });
    operation
}

fn parameters(route: &Route, inputs: &mut SchemaGenerator) -> Value {
    let mut query = (route.parameters)(inputs);
    inputs.transforms_mut().for_each(|it| it.transform(&mut query));
    let query = query.to_value();
    let segments = route.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let segments =
        segments.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }));
    let parameter = |(name, schema): (&String, &Value)| {
        let required = query["required"].as_array().is_some_and(|all| all.iter().any(|it| it == name));
        let text = schema["description"].as_str().unwrap_or_default();
        json!({ "name": name, "in": "query", "required": required, "description": text, "schema": schema })
    };
    let header = |name: &str, text: &str| {
        let schema = json!({ "type": "string" });
        json!({ "name": name, "in": "header", "required": false, "description": text, "schema": schema })
    };
    let is_change = route.method != "GET" && !["planJob", "putBlob"].contains(&route.name);
    let key = match route.name {
        "signalRun" => Some(header("Idempotency-Key", "A repeat with this key sends no second signal to the run.")),
        _ if !is_change || route.path.starts_with("/v1/runs") => None,
        _ => Some(header("Idempotency-Key", "A repeat with this key has no second effect, for a day.")),
    };
    let prefer = (is_change && route.may_be_pending)
        .then(|| header("Prefer", "With `respond-async`, the status is 202 until the deploy has a result."));
    segments
        .chain(query["properties"].as_object().into_iter().flatten().map(parameter))
        .chain(key)
        .chain(prefer)
        .collect()
}
