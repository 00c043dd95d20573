//! Masks secrets in what a program says about itself, before that enters the log as an event or an exit message.
//!
//! It finds a value as it was given, and each of its lines. A value that the program has encoded is not found.

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::TemplateInputs;
use cairn_model::rules::publish::SERVICES;
use serde::{Deserialize, Serialize};

const MASK: &str = "***";
/// Shorter values are not masked: they occur in any text, and their masks would give them away.
const BYTES_MIN: usize = 4;
/// No message is longer, so the end of a longer line is enough to recognise it.
const LINE_BYTES_MAX: usize = cairn_model::limits::EXIT_MESSAGE_BYTES_MAX;
/// All lines together. They reach the shim as one variable, which Linux limits to 128 KiB.
const BYTES_MAX: usize = 64 * 1024;

/// The texts to mask.
#[derive(Default, Serialize, Deserialize)]
pub struct Masks(Vec<String>);

impl Masks {
    /// Of an attempt's secrets, its token, and what its templates read.
    pub fn of(request: &LaunchRequest) -> Self {
        let secrets = request.launch.secrets.iter().map(|(_, value)| &**value);
        Self::of_values(secrets.chain(values(request.inputs.as_ref())))
    }

    pub(crate) fn of_inputs(inputs: Option<&TemplateInputs>) -> Self {
        Self::of_values(values(inputs))
    }

    fn of_values<'a>(values: impl Iterator<Item = &'a str>) -> Self {
        let lines = values.flat_map(|value| value.split(char::is_control)).map(str::trim);
        let ends = lines.map(|line| &line[line.ceil_char_boundary(line.len().saturating_sub(LINE_BYTES_MAX))..]);
        let mut bytes = 0;
        let fits = |line: &&str| {
            // As JSON.
            bytes += line.len() + line.matches(['"', '\\']).count() + 3;
            bytes <= BYTES_MAX
        };
        Self(ends.filter(|line| line.len() >= BYTES_MIN).take_while(fits).map(String::from).collect())
    }

    /// Masks a text, which may be the tail of a longer one, and so begin in the middle of a value.
    pub fn apply(&self, text: &str) -> String {
        let mut is_secret = vec![false; text.len()];
        for line in &self.0 {
            // Occurrences may overlap.
            for (at, _) in text.char_indices().filter(|(at, _)| text[*at..].starts_with(line)) {
                is_secret[at..at + line.len()].fill(true);
            }
            let mut ends = line.char_indices().map(|(at, _)| &line[at..]).filter(|end| end.len() >= BYTES_MIN);
            let start = text.len() - text.trim_start_matches(char::REPLACEMENT_CHARACTER).len();
            if let Some(end) = ends.find(|end| text[start..].starts_with(end)) {
                is_secret[..start + end.len()].fill(true);
            }
        }
        let mut masked = String::new();
        for (at, letter) in text.char_indices() {
            match is_secret[at] {
                false => masked.push(letter),
                true if at == 0 || !is_secret[at - 1] => masked.push_str(MASK),
                true => {}
            }
        }
        masked
    }
}

/// Published addresses are no secrets.
fn values(inputs: Option<&TemplateInputs>) -> impl Iterator<Item = &str> {
    let keys = inputs.into_iter().flat_map(|inputs| &inputs.keys).filter(|key| !key.name.starts_with(SERVICES));
    let secrets = inputs.into_iter().flat_map(|inputs| &inputs.secrets);
    secrets.flat_map(|secret| secret.value.utf8_chunks().map(|chunk| chunk.valid())).chain(keys.map(|key| &*key.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_part_of_a_value_is_left() {
        let masks = Masks::of_values(["hunter2\n", "abab", "first line\r\nsecond é line", "on"].into_iter());
        for (text, masked) in [
            ("cannot log on with hunter2, hunter2", "cannot log on with ***, ***"),
            ("pg://ann:hunter2@db", "pg://ann:***@db"),
            ("ababab!", "***!"),
            ("bad key: second é line", "bad key: ***"),
            ("nter2 is wrong", "*** is wrong"),
            ("\u{fffd} line is wrong", "*** is wrong"),
        ] {
            assert_eq!(masks.apply(text), masked);
        }
        let long = "k".repeat(5_000) + "end";
        assert_eq!(Masks::of_values([&*long].into_iter()).apply(&format!("{} failed", &long[4_700..])), "*** failed");
    }
}
