//! Parses texts that refer to keys.

/// A part of a variable's value.
#[derive(Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// Literal text, in which nothing is substituted.
    Text(&'a str),
    /// `{key:NAME}`
    Key(&'a str),
}

/// Splits a value into text and placeholders. A name there has no space, quote, comma or brace, so that JSON and code
/// stay text; a backslash before `{key:` makes any text.
pub fn parts(mut value: &str) -> Vec<Part<'_>> {
    const OPEN: &str = "{key:";
    let mut parts = Vec::new();
    while let Some((before, after)) = value.split_once(OPEN) {
        let is_plain =
            |key: &str| !key.is_empty() && !key.contains(|it: char| it.is_whitespace() || "\"',{".contains(it));
        value = match (before.strip_suffix('\\'), crate::io::split_placeholder(after).filter(|(key, _)| is_plain(key)))
        {
            (None, Some((key, rest))) => {
                parts.extend([Part::Text(before), Part::Key(key)]);
                rest
            }
            (escaped, _) => {
                parts.extend([Part::Text(escaped.unwrap_or(before)), Part::Text(OPEN)]);
                after
            }
        };
    }
    parts.push(Part::Text(value));
    parts
}
