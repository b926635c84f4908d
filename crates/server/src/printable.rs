//! Which characters the audit log and the command line must escape.

/// Returns whether a character controls a terminal, has no glyph, or changes the text direction.
#[must_use]
pub fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}'
                | '\u{34f}'
                | '\u{61c}'
                | '\u{115f}'..='\u{1160}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{3164}'
                | '\u{feff}'
                | '\u{ffa0}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Returns each character, and whether it can be shown without misleading the reader.
pub fn printable_chars(text: &str) -> impl Iterator<Item = (char, bool)> {
    text.chars().scan(' ', |previous, c| {
        // Emoji and several scripts are spelled with joiners, but ASCII text never is.
        let is_spelling = matches!(c, '\u{200c}' | '\u{200d}')
            && !previous.is_ascii()
            && !is_invisible(*previous);
        *previous = c;
        Some((c, is_spelling || !is_invisible(c)))
    })
}
