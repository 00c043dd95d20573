//! The keys of a job's file that take several forms, such as `ports`. Generators of clients mishandle such unions: some
//! cannot read them, and some send `{}` for a number. So the API's description gives these keys no type, and a generated
//! client passes their values on as they are. Some then send a null for each that is absent.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use cairn_jobs::file::{Document, generator};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

/// Removes the type from each union in a schema, and keeps its description.
pub(super) fn loosen(schema: &mut Value) {
    let Some(keywords) = schema.as_object_mut() else { return };
    if let Some(Value::Array(mut forms)) = keywords.remove("anyOf")
        && forms.len() == 1
        && let Value::Object(only) = forms.remove(0)
    {
        keywords.extend(only);
    }
    for (keyword, inner) in keywords {
        match &**keyword {
            "properties" => inner.as_object_mut().into_iter().flat_map(Map::values_mut).for_each(loosen),
            "items" | "additionalProperties" => loosen(inner),
            _ => {}
        }
    }
}

/// The names of the keys that have no type.
static UNTYPED: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let mut generator = generator("/");
    generator.subschema_for::<Document>();
    let mut definitions = json!(generator.take_definitions(true));
    definitions.as_object_mut().into_iter().flat_map(Map::values_mut).for_each(loosen);
    let is_untyped = |schema: &Value| {
        let named = schema["$ref"].as_str().and_then(|path| definitions.get(path.rsplit('/').next()?));
        named.unwrap_or(schema)["type"].is_null()
    };
    let tables =
        definitions.as_object().into_iter().flat_map(Map::values).filter_map(|it| it["properties"].as_object());
    tables.flatten().filter(|(_, schema)| is_untyped(schema)).map(|(name, _)| name.clone()).collect()
});

/// Takes the untyped keys that are null out of a JSON document. Any other text stays as it is.
pub(super) fn without_nulls(text: String) -> String {
    if text.contains("null")
        && let Ok(mut document) = serde_json::from_str::<Json>(&text)
        && document.remove_nulls() > 0
    {
        return serde_json::to_string(&document).expect("its keys are texts");
    }
    text
}

/// Unlike a [`Value`], it keeps the order of keys, which is that of a job's steps. The parser bounds its depth.
#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Json {
    List(Vec<Json>),
    Table(#[serde(deserialize_with = "read_pairs", serialize_with = "write_pairs")] Pairs),
    Scalar(Value),
}

type Pairs = Vec<(String, Json)>;

impl Json {
    /// Returns how many it has removed.
    fn remove_nulls(&mut self) -> usize {
        match self {
            Self::List(items) => items.iter_mut().map(Self::remove_nulls).sum(),
            Self::Table(pairs) => {
                let is_absent = |(key, value): &mut (String, Self)| {
                    matches!(value, Self::Scalar(Value::Null)) && UNTYPED.contains(key)
                };
                let removed = pairs.extract_if(.., is_absent).count();
                // A workflow's input is the user's own.
                let inner = pairs.iter_mut().filter(|(key, _)| key != "input");
                removed + inner.map(|(_, value)| value.remove_nulls()).sum::<usize>()
            }
            Self::Scalar(_) => 0,
        }
    }
}

fn read_pairs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Pairs, D::Error> {
    struct InOrder;
    impl<'de> Visitor<'de> for InOrder {
        type Value = Pairs;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Pairs, A::Error> {
            std::iter::from_fn(|| map.next_entry().transpose()).collect()
        }
    }
    deserializer.deserialize_map(InOrder)
}

fn write_pairs<S: Serializer>(pairs: &Pairs, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().map(|(key, value)| (key, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_untyped_keys_lose_their_nulls_and_the_order_stays() {
        let sent = r#"{"step":{"b":{"cpu":null,"input":{"cpu":null}},"a":{"dir":null}},"ports":null}"#;
        assert_eq!(without_nulls(sent.into()), r#"{"step":{"b":{"input":{"cpu":null}},"a":{"dir":null}}}"#);
    }
}
