//! Natural order, in which `web-2` comes before `web-10`.

/// A key that sorts a text in natural order, ignoring ASCII case. Different texts have different keys.
pub fn key(text: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 * text.len() + 8);
    for part in text.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if part[0].is_ascii_digit() {
            let digits = &part[part.iter().take_while(|digit| **digit == b'0').count()..];
            key.extend([b'0', digits.len().try_into().unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(part.iter().map(u8::to_ascii_lowercase));
        }
    }
    key.push(0);
    key.extend(text.bytes());
    key
}

#[cfg(test)]
mod tests {
    #[test]
    fn numbers_are_compared_by_value() {
        let texts = ["", "9", "10", "a", "a-0", "a-02", "a-2", "a-2b", "a-10", "B", "b", "é"];
        assert!(texts.map(super::key).is_sorted_by(|a, b| a < b));
    }
}
