//! Which lines of `cairn top` are on the screen. The keys are those of `less`.

use std::ops::Range;

#[derive(Default)]
pub(super) struct Scroll {
    first: usize,
    /// The lines on the screen when it was last drawn.
    page: usize,
}

impl Scroll {
    /// Takes all keys that have arrived together. A terminal sends an arrow as `ESC [ A` or as `ESC O A`.
    pub(super) fn press(&mut self, mut typed: &[u8]) {
        while !typed.is_empty() {
            let len = match typed {
                [0x1b, b'[', b'0'..=b'9', b'~', ..] => 4,
                [0x1b, b'[' | b'O', _, ..] => 3,
                _ => 1,
            };
            let (key, rest) = typed.split_at(len);
            self.first = match key {
                b"j" | [0x1b, _, b'B'] => self.first.saturating_add(1),
                b"k" | [0x1b, _, b'A'] => self.first.saturating_sub(1),
                b" " | b"\x1b[6~" => self.first.saturating_add(self.page),
                b"b" | b"\x1b[5~" => self.first.saturating_sub(self.page),
                b"g" | [0x1b, _, b'H'] | b"\x1b[1~" => 0,
                b"G" | [0x1b, _, b'F'] | b"\x1b[4~" => usize::MAX,
                _ => self.first,
            };
            typed = rest;
        }
    }

    /// The lines to show, of `count`, on a screen with room for `page`.
    pub(super) fn window(&mut self, count: usize, page: usize) -> Range<usize> {
        self.page = page;
        self.first = self.first.min(count.saturating_sub(page));
        self.first..count.min(self.first + page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_move_the_window_within_the_lines() {
        let mut scroll = Scroll::default();
        assert_eq!(scroll.window(50, 20), 0..20);
        for (typed, shown) in
            [("\x1b[B\x1bOBj", 3..23), ("\x1b[6~ ", 30..50), ("k", 29..49), ("g", 0..20), ("G", 30..50)]
        {
            scroll.press(typed.as_bytes());
            assert_eq!(scroll.window(50, 20), shown, "{typed:?}");
        }
        assert_eq!(scroll.window(5, 20), 0..5);
    }
}
