//! Declares a set of codes, and converts them to and from their stored form.

use cairn_model::proto::v1::Detail;

/// Declares an enum of codes. An entry is `Variant { fields } = "code", class => text;`, where the class and the text
/// are expressions over references to the fields.
macro_rules! codes {
    (
        $(#[$doc:meta])*
        enum $name:ident, $(#[$class_doc:meta])* fn $class_of:ident() -> $class_type:ty;
        $(
            $(#[doc = $note:literal])?
            $variant:ident { $($field:ident: $type:ty),* } = $code:literal, $class:expr => $text:expr;
        )*
    ) => {
        $(#[$doc])*
        #[derive(serde::Serialize)]
        #[serde(untagged)]
        pub(crate) enum $name<'a> {
            $($variant { $($field: $type),* },)*
        }

        #[allow(unused_variables)] // a class or a text need not use every field
        impl<'a> $name<'a> {
            /// The code, the class, the fields and the comment of each entry, as they are written.
            #[cfg(test)]
            pub(super) const ENTRIES: &'static [[&'static str; 4]] =
                &[$([$code, stringify!($class), stringify!($($field),*), concat!($($note)?)]),*];

            $(#[$class_doc])*
            fn $class_of(&self) -> $class_type {
                match self {
                    $(Self::$variant { $($field),* } => $class,)*
                }
            }

            fn text(&self) -> String {
                match self {
                    $(Self::$variant { $($field),* } => $text,)*
                }
            }

            fn encode(&self) -> cairn_model::proto::v1::Detail {
                let code = match self {
                    $(Self::$variant { .. } => $code,)*
                };
                let fields = serde_json::to_string(self).expect("plain fields become JSON");
                cairn_model::proto::v1::Detail { code: code.into(), fields }
            }

            fn decode(code: &str, fields: &'a serde_json::Value) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant {
                        $($field: serde::Deserialize::deserialize(&fields[stringify!($field)]).ok()?),*
                    }),)*
                    _ => None,
                }
            }

            /// The text of a stored code. One that this version cannot read is shown as it is stored.
            fn word(detail: &cairn_model::proto::v1::Detail) -> String {
                let fields = serde_json::from_str(&detail.fields).unwrap_or_default();
                match $name::decode(&detail.code, &fields) {
                    Some(known) => known.text(),
                    None => $crate::wording::codes::unworded(detail),
                }
            }
        }
    };
}
pub(super) use codes;

/// A code with its fields, as text that is the same in every version.
pub(super) fn unworded(detail: &Detail) -> String {
    format!("{} {}", detail.code, detail.fields)
}
