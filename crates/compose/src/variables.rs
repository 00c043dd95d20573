//! Compose's interpolation, and its dialect of `.env` files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use crate::Checkout;

/// A value after interpolation. A few lines that each repeat the one before could otherwise fill the memory.
const VALUE_BYTES_MAX: usize = 1 << 20;
const NESTING_MAX: usize = 32;
/// Follows the name of a variable that is set to nothing.
pub(crate) const EMPTY: char = '=';

#[derive(Default)]
pub(crate) struct Variables {
    pub(crate) values: BTreeMap<String, String>,
    /// Those that were used without a value or a default, and with [`EMPTY`] those whose value is empty.
    pub(crate) unset: RefCell<BTreeSet<String>>,
    /// For a variable of an environment file, the unset ones that its value was made of.
    pub(crate) incomplete: RefCell<BTreeMap<String, BTreeSet<String>>>,
}

/// Splits a text after the name at its start, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    let end = text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len());
    text.split_at(if text.starts_with(|it: char| it.is_ascii_digit()) { 0 } else { end })
}

/// Splits a text at the brace that closes an open one.
fn split_braced(text: &str) -> Option<(&str, &str)> {
    let mut depth = 0;
    for (at, char) in text.char_indices() {
        match char {
            '}' if depth == 0 => return Some((&text[..at], &text[at + 1..])),
            '}' => depth -= 1,
            '{' if depth == NESTING_MAX => break,
            '{' => depth += 1,
            _ => {}
        }
    }
    None
}

impl Variables {
    pub(crate) fn of(checkout: &dyn Checkout) -> Self {
        Self { values: checkout.variables(), ..Self::default() }
    }

    pub(crate) fn interpolate(&self, text: &str) -> Result<String, String> {
        self.expand(text, &BTreeMap::new())
    }

    /// Also returns the unset variables that `work` has used.
    pub(crate) fn noting_unset<T>(&self, work: impl FnOnce() -> T) -> (T, BTreeSet<String>) {
        let earlier = self.unset.take();
        let result = work();
        let unset = self.unset.replace(earlier);
        self.unset.borrow_mut().extend(unset.iter().cloned());
        (result, unset)
    }

    /// `more` has variables of a lower precedence.
    fn expand(&self, mut text: &str, more: &BTreeMap<String, String>) -> Result<String, String> {
        let mut result = String::new();
        while let Some((before, after)) = text.split_once('$') {
            let (expression, rest) = match after.strip_prefix('{') {
                Some(inner) => split_braced(inner)
                    .filter(|it| !it.0.is_empty())
                    .ok_or("${ has no name or no }; write $$ for a dollar sign")?,
                None => split_name(after),
            };
            result += before;
            text = rest;
            if expression.is_empty() {
                result.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
            } else {
                result += &self.evaluate(expression, more)?;
            }
            if result.len() > VALUE_BYTES_MAX {
                return Err(format!("with its variables it has more than {VALUE_BYTES_MAX} bytes"));
            }
        }
        Ok(result + text)
    }

    fn evaluate(&self, expression: &str, more: &BTreeMap<String, String>) -> Result<String, String> {
        let (name, operation) = split_name(expression);
        let invalid = || format!("${{{expression:.100}}} is no variable; write $$ for a dollar sign");
        let value = self.values.get(name).or(more.get(name)).filter(|it| !it.is_empty() || !operation.starts_with(':'));
        if let Some(parts) = self.incomplete.borrow().get(name) {
            self.unset.borrow_mut().extend(parts.iter().cloned());
        }
        match (operation.strip_prefix(':').unwrap_or(operation).split_at_checked(1), value) {
            _ if name.is_empty() => Err(invalid()),
            (None, value) if operation.is_empty() => {
                if value.is_none() {
                    self.unset.borrow_mut().insert(name.into());
                } else if self.values.get(name).is_some_and(String::is_empty) {
                    self.unset.borrow_mut().insert(format!("{name}{EMPTY}"));
                }
                Ok(value.cloned().unwrap_or_default())
            }
            (Some(("-" | "?", _)), Some(value)) => Ok(value.clone()),
            (Some(("-", other)), None) | (Some(("+", other)), Some(_)) => self.expand(other, more),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", why)), None) => Err(format!("the variable {name} needs a value: {}", self.expand(why, more)?)),
            _ => Err(invalid()),
        }
    }

    /// Adds the variables of an environment file to `found`. An error quotes no line, which may hold a secret.
    pub(crate) fn read_file(
        &self,
        whole: &str,
        is_raw: bool,
        found: &mut BTreeMap<String, String>,
    ) -> Result<(), String> {
        let mut text = whole.trim_start();
        while !text.is_empty() {
            let start = whole.len() - text.len();
            let at = |why: &str| format!("line {}: {why}", whole[..start].matches('\n').count() + 1);
            let (line, mut rest) = text.split_once('\n').unwrap_or((text, ""));
            let end = line.find(['=', ':']).unwrap_or(line.len());
            let name = line[..end].trim_start_matches("export ").trim();
            let expand = |value: &str| {
                let (value, unset) = self.noting_unset(|| self.expand(value, found));
                // A variable that is set already hides this one.
                if !self.values.contains_key(name) {
                    self.incomplete.borrow_mut().insert(name.into(), unset);
                }
                value.map_err(|why| at(&why))
            };
            let value = match line.get(end + 1..) {
                _ if line.starts_with('#') => None,
                _ if name.is_empty() || name.contains(char::is_whitespace) => return Err(at("write NAME=VALUE")),
                None => self.values.get(name).cloned(),
                Some(value) if is_raw => Some(value.into()),
                Some(value) if value.trim_start().starts_with(['"', '\'']) => {
                    let (value, after) =
                        unquote(text[end + 1..].trim_start()).ok_or_else(|| at("a quote is not closed"))?;
                    rest = after;
                    Some(expand(&value)?)
                }
                Some(value) => {
                    let value = value.trim_start().split(" #").next().unwrap_or_default().trim_end();
                    Some(expand(value)?)
                }
            };
            found.extend(value.map(|value| (name.into(), value)));
            text = rest.trim_start();
        }
        Ok(())
    }
}

/// Splits off a quoted value. In the result, a literal dollar sign is doubled.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut chars, mut value) = (text.chars(), String::new());
    let quote = chars.next()?;
    loop {
        match chars.next()? {
            char if char == quote => {
                return Some((if quote == '"' { value } else { value.replace('$', "$$") }, chars.as_str()));
            }
            '\\' => match (quote, chars.next()?) {
                ('"', 'n') => value.push('\n'),
                ('"', 'r') => value.push('\r'),
                ('"', 't') => value.push('\t'),
                ('"', '$') => value += "$$",
                ('"', char @ ('"' | '\\')) | ('\'', char @ '\'') => value.push(char),
                (_, char) => value.extend(['\\', char]),
            },
            char => value.push(char),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables() -> Variables {
        Variables {
            values: [("A", "a"), ("E", "")].map(|(name, value)| (name.into(), value.into())).into(),
            ..Variables::default()
        }
    }

    #[test]
    fn a_colon_makes_an_empty_variable_unset() {
        let it = variables();
        let text = "$A ${A}b $$A $1 ${E-x}|${E:-x}|${U:-${V-$A}}|${E+y}|${E:+y}|$W $";
        assert_eq!(it.interpolate(text).unwrap(), "a ab $A $1 |x|a|y|| $");
        assert_eq!(Vec::from_iter(it.unset.take()), ["W"]);
        for bad in ["${", "${}", "${A:}", "${A/x}", "${E:?why}", "${Aé}", &"${U-".repeat(100_000)] {
            assert!(it.interpolate(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_environment_file_has_quotes_comments_and_earlier_values() {
        let text = "# no\nexport B = two words # no\nC='$B\\'\n' # no\nD=\"$B\\n\\$A\"\nA\nU\nF=a#b\nG: 1";
        let mut found = BTreeMap::new();
        variables().read_file(text, false, &mut found).unwrap();
        assert_eq!(Vec::from_iter(found.values()), ["a", "two words", "$B'\n", "two words\n$A", "a#b", "1"]);
        assert_eq!(
            variables().read_file("\nX='secret", false, &mut found).unwrap_err(),
            "line 2: a quote is not closed"
        );
        assert!(variables().read_file(&"X=x$X$X\n".repeat(64), false, &mut found).is_err());
    }
}
