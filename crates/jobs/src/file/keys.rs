//! Parses a document, and takes groups of keys out of its tables.

use cairn_model::error::{Context, Fault};
use serde::de::{DeserializeOwned, Deserializer, Visitor};
use toml::Table;

/// TOML never starts with a brace.
pub(super) fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// The parser would keep the line ends of Windows in multi-line strings, where a shell takes them for part of a word.
pub(super) fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    toml::from_str(&text.replace("\r\n", "\n"))
}

/// Takes a value out of a table.
pub(super) fn take<T: DeserializeOwned>(table: &mut Table, key: &str) -> Result<Option<T>, Fault> {
    table.remove(key).map(|value| value.try_into().context(|| format!("read {key:?}"))).transpose()
}

/// Takes the fields of a struct out of a table, and leaves the other keys.
pub(super) fn take_fields<T: DeserializeOwned>(table: &mut Table) -> Result<T, Fault> {
    T::deserialize(Fields(table)).map_err(one_line)
}

fn one_line(error: toml::de::Error) -> Fault {
    Fault::new(error.to_string().trim_end().replace('\n', " "))
}

struct Fields<'a>(&'a mut Table);

impl<'de> Deserializer<'de> for Fields<'_> {
    type Error = toml::de::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let own: Table = fields.iter().filter_map(|key| Some((key.to_string(), self.0.remove(*key)?))).collect();
        own.deserialize_any(visitor)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde::de::Error::custom("only a struct has fields"))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Reads a choice between two words; true for the second.
pub(super) fn choice(key: &str, word: Option<String>, words: [&str; 2]) -> Result<bool, Fault> {
    match word.as_deref() {
        Some(word) if !words.contains(&word) => {
            Err(Fault::new(format!("{key} = {word:?}: write {:?} or {:?}", words[0], words[1])))
        }
        word => Ok(word == Some(words[1])),
    }
}
