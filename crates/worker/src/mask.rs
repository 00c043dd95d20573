//! Finds an attempt's secrets in a text, and masks them.
//!
//! It finds each line of a value, and any 16 bytes of a longer line, so a value of any size is found in a quote
//! of any part of it. It also finds the fields of a line, such as the password in a URL, in JSON or in an `.env` file.
//! A value that the program has encoded is not found.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairn_model::io::LaunchRequest;
use cairn_model::limits::TROUBLE_BYTES_MAX;
use cairn_model::rules::publish::SERVICES;
use serde::{Deserialize, Serialize};

const MASK: &str = "***";
/// Shorter values are not masked: they occur in any text, and their masks would give them away.
const BYTES_MIN: usize = 4;
/// A part of a value is masked from this length on, wherever it stands.
const WINDOW: usize = 16;
/// Shorter fields are mostly no secrets, such as `true` or a port.
const FIELD_BYTES_MIN: usize = 6;
/// The masks reach the shim as one variable, which Linux limits to 128 KiB.
const SHIM_BYTES_MAX: usize = 64 * 1024;

/// The lines of the values to mask.
#[derive(Default, Serialize, Deserialize)]
pub struct Masks(BTreeSet<String>);

/// An attempt's secrets, its token, and what its templates read. Published addresses are no secrets.
pub(crate) fn values(request: &LaunchRequest) -> impl Iterator<Item = &str> {
    let keys = request.inputs.iter().flat_map(|inputs| &inputs.keys).filter(|key| !key.name.starts_with(SERVICES));
    let secrets = request.inputs.iter().flat_map(|inputs| &inputs.secrets);
    let secrets = secrets.flat_map(|secret| secret.value.utf8_chunks().map(|chunk| chunk.valid()));
    let variables = request.launch.secrets.iter().map(|(_, value)| &**value);
    variables.chain(secrets).chain(keys.map(|key| &*key.value))
}

/// What follows each `=` and `:` of a line, where that is too short to be found as a window.
fn short_fields(line: &str) -> impl Iterator<Item = &str> {
    line.match_indices(['=', ':']).filter_map(|(at, _)| {
        let rest = line[at + 1..].trim_start_matches([' ', '"', '\'']);
        let start = &rest[..rest.floor_char_boundary(WINDOW)];
        let field = start.split([' ', '"', '\'', '@', ',', ';', '&', '}']).next()?;
        (FIELD_BYTES_MIN..WINDOW).contains(&field.len()).then_some(field)
    })
}

impl Masks {
    /// The masks for a new attempt's shim, as JSON. `None` if they are too large for it.
    pub fn for_shim(request: &LaunchRequest) -> Option<String> {
        let mut masks = Self::default();
        masks.add(values(request));
        serde_json::to_string(&masks).ok().filter(|json| json.len() <= SHIM_BYTES_MAX)
    }

    /// Returns the bytes that are new.
    pub(crate) fn add<'a>(&mut self, values: impl Iterator<Item = &'a str>) -> usize {
        let mut added = 0;
        for line in values.flat_map(|value| value.split(char::is_control)).map(str::trim) {
            // A shell collapses the spaces of an unquoted variable.
            let collapsed =
                if line.contains("  ") { Vec::from_iter(line.split_whitespace()).join(" ") } else { String::new() };
            for text in [line, &collapsed].into_iter().chain(short_fields(line)) {
                if text.len() >= BYTES_MIN && self.0.insert(text.into()) {
                    added += text.len();
                }
            }
        }
        added
    }

    /// Adds the masks of another attempt, and returns the bytes that are new.
    pub(crate) fn merge(&mut self, other: &Self) -> usize {
        other.0.iter().filter(|line| self.0.insert((*line).clone())).map(String::len).sum()
    }

    /// Masks a text. It may have been cut at either end, and masked before with fewer values.
    pub fn apply(&self, text: &str) -> String {
        let pieces = Vec::from_iter(text.split(MASK));
        let is_cut = text.len() + char::MAX_LEN_UTF8 > TROUBLE_BYTES_MAX;
        let mut found = self.short_lines(text);
        found.extend(self.windows(text));
        let mut start = 0;
        for (number, piece) in (1..).zip(&pieces) {
            let edges = self.edges(piece, number < pieces.len() || is_cut);
            found.extend(edges.into_iter().map(|range| start + range.start..start + range.end));
            start += piece.len() + MASK.len();
        }
        let mut is_secret = vec![false; text.len()];
        found.into_iter().for_each(|range| is_secret[range].fill(true));
        let mut masked = String::new();
        for (at, letter) in text.char_indices() {
            if !is_secret[at..at + letter.len_utf8()].contains(&true) {
                masked.push(letter);
            } else if !masked.ends_with(MASK) {
                masked.push_str(MASK);
            }
        }
        masked
    }

    fn short_lines(&self, text: &str) -> Vec<Range<usize>> {
        let ranges = (0..text.len()).flat_map(|at| (BYTES_MIN..WINDOW).map(move |len| at..at + len));
        ranges.filter(|range| text.get(range.clone()).is_some_and(|part| self.0.contains(part))).collect()
    }

    fn windows(&self, text: &str) -> Vec<Range<usize>> {
        let mut places = BTreeMap::<&[u8], Vec<usize>>::new();
        // The values may have megabytes. This spares most of their windows the search in `places`.
        let mut is_start = vec![false; 1 << 16];
        let start_of = |window: &[u8]| usize::from(u16::from_le_bytes([window[0], window[1]]));
        for (at, window) in text.as_bytes().windows(WINDOW).enumerate() {
            places.entry(window).or_default().push(at);
            is_start[start_of(window)] = true;
        }
        let mut found = Vec::new();
        for window in self.0.iter().flat_map(|line| line.as_bytes().windows(WINDOW)) {
            if is_start[start_of(window)] {
                found.extend(places.remove(window).into_iter().flatten().map(|at| at..at + WINDOW));
            }
        }
        found
    }

    /// The end of a value at the start of a piece, and if the piece `is_cut` the start of a value at its end.
    fn edges(&self, piece: &str, is_cut: bool) -> Vec<Range<usize>> {
        // A cut through a character leaves these.
        let start = piece.len() - piece.trim_start_matches(char::REPLACEMENT_CHARACTER).len();
        let (rest, end) = (&piece.as_bytes()[start..], piece.len());
        let mut found = Vec::new();
        for len in BYTES_MIN..WINDOW.min(rest.len() + 1) {
            if self.0.iter().any(|line| line.as_bytes().ends_with(&rest[..len])) {
                found.push(0..start + len);
            }
            if is_cut && self.0.iter().any(|line| line.as_bytes().starts_with(&rest[rest.len() - len..])) {
                found.push(end - len..end);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masks(values: &[&str]) -> Masks {
        let mut masks = Masks::default();
        masks.add(values.iter().copied());
        masks
    }

    #[test]
    fn no_part_of_a_value_is_left() {
        let masks = masks(&["hunter2\n", "abab", "first line\r\nsecond é line", "on", "a***b"]);
        for (text, masked) in [
            ("cannot log on with hunter2, hunter2", "cannot log on with ***, ***"),
            ("pg://ann:hunter2@db", "pg://ann:***@db"),
            ("ababab!", "***!"),
            ("bad key: second é line", "bad key: ***"),
            ("nter2 is wrong", "*** is wrong"),
            ("\u{fffd} line is wrong", "*** is wrong"),
            ("it is a***b", "it is ***"),
            ("the shim knew ***ter2", "the shim knew ***"),
        ] {
            assert_eq!(masks.apply(text), masked);
        }
        let padding = "-".repeat(TROUBLE_BYTES_MAX - 5);
        assert_eq!(masks.apply(&format!("{padding}hunte")), format!("{padding}***"));
    }

    #[test]
    fn a_field_of_a_value_is_found() {
        for value in [
            "USER=app\nPASSWORD=hunter 2",
            r#"{"user": "app", "password": "hunter"}"#,
            "pg://app:hunter@db",
            "hunter  2",
        ] {
            let masked = masks(&[value]).apply("app has the wrong password hunter 2");
            assert!(masked.starts_with("app has the wrong password ***"), "{value}: {masked}");
        }
    }

    #[test]
    fn any_part_of_a_large_value_is_found() {
        let large = String::from_iter((0..40_000).map(|number| format!("{number:x}é")));
        let masks = masks(&[&large]);
        for at in [0, 1_000, 100_000, large.len() - 40] {
            let part = &large[large.ceil_char_boundary(at)..large.floor_char_boundary(at + 40)];
            assert_eq!(masks.apply(&format!("bad token {part}, sorry")), "bad token ***, sorry");
        }
    }
}
