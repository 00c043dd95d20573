//! Keeps users' text from controlling a terminal.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Whether a terminal would act on a character, or reorder the text around it. Newlines and tabs are harmless.
pub fn is_command(letter: char) -> bool {
    let is_bidirectional = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    is_bidirectional || letter.is_control() && !matches!(letter, '\n' | '\t')
}

/// Replaces each such character by its escape, such as `\r` or `\u001b`. These are JSON's, so JSON keeps its meaning.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains(is_command) {
        return text.into();
    }
    let mut escaped = String::new();
    for letter in text.chars() {
        match letter {
            '\r' => escaped.push_str(r"\r"),
            _ if is_command(letter) => {
                write!(escaped, r"\u{:04x}", u32::from(letter)).expect("a string takes any text")
            }
            _ => escaped.push(letter),
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_are_escaped() {
        assert_eq!(escape("fix\r\x1b[1A\u{9b}2K\u{202e}\x07"), r"fix\r\u001b[1A\u009b2K\u202e\u0007");
        assert_eq!(escape("é\t\\\n👩‍🔧"), "é\t\\\n👩‍🔧");
    }
}
