//! The names of secrets, and texts that refer to keys and secrets.

use super::namespace;
use super::task::cut;
use crate::error::Reject;
use crate::limits::{SECRET_BYTES_MAX, SECRET_NAME_BYTES_MAX};
use crate::proto::v1::change_secret::Verb;
use crate::proto::v1::{ChangeSecret, TaskOptions};
use crate::rules::invalid;

/// How the placeholder of a secret begins, and the same as plain text.
pub const SECRET_OPEN: &str = "{secret:";
#[doc(hidden)]
pub const SECRET_OPEN_ESCAPED: &str = "\\{secret:";

fn is_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_plain && name.starts_with(|first: char| first.is_ascii_alphanumeric()) && name.len() <= SECRET_NAME_BYTES_MAX
}

/// Checks a secret's name, without a namespace.
pub fn check_name(name: &str) -> Result<(), Reject> {
    if is_name(name) {
        return Ok(());
    }
    let rule = format!("1 to {SECRET_NAME_BYTES_MAX} letters, digits, or any of - _ . and a letter or a digit first");
    invalid("secret", format!("{:?}; its name has {rule}", cut(name, 2 * SECRET_NAME_BYTES_MAX)))
}

/// Checks a secret's name, which may begin with a namespace.
pub fn check_qualified(name: &str) -> Result<(), Reject> {
    let (within, name) = namespace::split(name);
    namespace::check_name(within).and_then(|()| check_name(name))
}

/// A warning for a value that begins with a byte order mark, which some editors add unseen.
pub fn value_warning(name: &str, value: &[u8]) -> Option<String> {
    let encoding = match value {
        [0xef, 0xbb, 0xbf, ..] => "UTF-8",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "UTF-16",
        _ => return None,
    };
    Some(format!(
        "the secret {name} begins with a byte order mark of {encoding}, which programs get as part of the value; if an \
         editor has added it, save the file as UTF-8 without one"
    ))
}

/// Checks the size of a value.
pub fn check_value(value: &[u8]) -> Result<(), Reject> {
    if value.len() > SECRET_BYTES_MAX {
        return invalid("secret", format!("its value has more than {SECRET_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Checks a command on its way to the log.
pub(super) fn check_change(change: &ChangeSecret) -> Result<(), Reject> {
    if !change.value.is_empty() {
        return invalid("secret", "its value is not sealed; send the command on its own".into());
    }
    if Verb::try_from(change.verb).is_err() {
        return invalid("verb", format!("{}, which is from a newer version than this member's", change.verb));
    }
    check_qualified(&change.name)
}

/// The secrets without which a task cannot start.
pub fn required(options: &TaskOptions) -> impl Iterator<Item = &String> {
    let of_variables = options.secrets.iter().map(|secret| &secret.name).filter(|name| !name.is_empty());
    of_variables.chain(options.templates.iter().flat_map(|template| &template.secrets))
}

/// All secrets that a task reads.
pub fn used(options: &TaskOptions) -> impl Iterator<Item = &String> {
    required(options).chain(options.templates.iter().flat_map(|template| &template.optional_secrets))
}

/// The keys without which a task cannot start.
pub fn required_keys(options: &TaskOptions) -> impl Iterator<Item = &String> {
    let of_variables = options.secrets.iter().filter(|secret| secret.name.is_empty()).map(|secret| &secret.key);
    of_variables.chain(options.templates.iter().flat_map(|template| &template.keys))
}

/// Whether a variable's text has placeholders of secrets. In any other text, which may be older than secrets,
/// `{secret:` means nothing.
pub fn has_secrets(options: &TaskOptions, variable: &str) -> bool {
    options.secrets.iter().any(|secret| secret.variable == variable && !secret.name.is_empty())
}

/// A part of a variable's value.
#[derive(Debug, PartialEq, Eq)]
pub enum Part<'a> {
    /// Literal text, in which nothing is substituted.
    Text(&'a str),
    /// `{key:NAME}`
    Key(&'a str),
    /// `{secret:NAME}`
    Secret(&'a str),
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

/// Like [`parts`], and also finds the placeholders of secrets. `${secret:1}` is left to the shell.
pub fn parts_with_secrets(value: &str) -> Vec<Part<'_>> {
    let mut found = Vec::new();
    for part in parts(value) {
        let Part::Text(mut text) = part else {
            found.push(part);
            continue;
        };
        while let Some((before, after)) = text.split_once(SECRET_OPEN) {
            match crate::io::split_placeholder(after) {
                Some((name, rest)) if is_name(name) && !before.ends_with(['\\', '$']) => {
                    found.extend([Part::Text(before), Part::Secret(name)]);
                    text = rest;
                }
                _ => {
                    found.extend([Part::Text(before.strip_suffix('\\').unwrap_or(before)), Part::Text(SECRET_OPEN)]);
                    text = after;
                }
            }
        }
        found.push(Part::Text(text));
    }
    found
}
