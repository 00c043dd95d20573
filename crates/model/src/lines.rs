//! Assembles the records of an attempt's output into lines.

/// A line, or a part of a long one. The log shipper stores unfinished ones.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Line {
    /// Whether it went to standard error.
    #[prost(bool, tag = "1")]
    pub is_error: bool,
    /// When it began, in seconds since the Unix epoch; 0 if that is not known.
    #[prost(uint32, tag = "2")]
    pub at_s: u32,
    /// With its newline, if it has one.
    #[prost(bytes = "vec", tag = "3")]
    pub bytes: Vec<u8>,
}

impl Line {
    /// Without its line end, and with invalid UTF-8 replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).trim_end_matches(['\n', '\r']).into()
    }
}

/// Adds a record to the `unfinished` lines, of which each stream has at most one, and returns those that it completes.
/// A line is broken before the first character beyond `bytes_max`.
pub fn assemble(unfinished: &mut Vec<Line>, record: &Line, bytes_max: usize) -> Vec<Line> {
    let new = || Line { bytes: Vec::new(), ..*record };
    let mut line = unfinished.extract_if(.., |it| it.is_error == record.is_error).last().unwrap_or_else(new);
    let mut complete = Vec::new();
    for &byte in &record.bytes {
        let continues = byte & 0xC0 == 0x80 && line.bytes.len() < bytes_max + 3;
        if line.bytes.len() >= bytes_max && !continues && byte != b'\n' {
            complete.push(std::mem::replace(&mut line, new()));
        }
        line.bytes.push(byte);
        if byte == b'\n' {
            complete.push(std::mem::replace(&mut line, new()));
        }
    }
    unfinished.extend(Some(line).filter(|line| !line.bytes.is_empty()));
    complete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_whole_however_they_were_written() {
        let (mut unfinished, mut lines) = (Vec::new(), Vec::new());
        for (at_s, (is_error, piece)) in (1..).zip([(false, "a\nb"), (true, "x\n"), (false, "c\n123é5")]) {
            lines.extend(assemble(&mut unfinished, &Line { is_error, at_s, bytes: piece.into() }, 4));
        }
        let lines: Vec<String> =
            lines.iter().chain(&unfinished).map(|it| format!("{} {}", it.at_s, it.text())).collect();
        assert_eq!(lines, ["1 a", "2 x", "1 bc", "3 123é", "3 5"]);
    }
}
