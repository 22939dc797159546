//! Sanitizer for texts received from peers (nicknames, addresses, container IDs), which appear in
//! terminals and logs.

use std::borrow::Cow;

/// Log target for events that anyone who can reach a port can trigger. The daemon rate-limits these
/// events.
pub const STRANGER: &str = "stranger";

/// Decodes UTF-8 and replaces every character that a terminal would interpret or hide by U+FFFD:
/// control characters, line and paragraph separators, bidirectional marks, invisible spaces.
/// Invalid bytes are replaced likewise.
#[must_use]
pub fn printable(bytes: &[u8]) -> Cow<'_, str> {
    let text = String::from_utf8_lossy(bytes);
    if !text.contains(is_hidden) {
        return text;
    }
    text.replace(is_hidden, "\u{fffd}").into()
}

/// Returns whether a terminal would interpret or hide a character.
#[must_use]
pub fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        for good in ["", "host-1", "Größe 漢字 🐇"] {
            assert!(matches!(printable(good.as_bytes()), Cow::Borrowed(text) if text == good));
        }

        let evil = "evil\x1b[31mRED\x1b[0m\nnext\r\u{9b}2J\u{202e}txt\u{7f}";
        let output = printable(evil.as_bytes());
        assert_eq!(
            output,
            "evil\u{fffd}[31mRED\u{fffd}[0m\u{fffd}next\u{fffd}\u{fffd}2J\u{fffd}txt\u{fffd}"
        );
        assert_eq!(printable(b"a\xffb\x00"), "a\u{fffd}b\u{fffd}");
    }
}
