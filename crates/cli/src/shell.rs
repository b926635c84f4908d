//! Quoting for commands that are printed for the user to run.

use std::borrow::Cow;

/// Quotes a word for a POSIX shell, if necessary.
pub(crate) fn quote(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', "'\\''")).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        let words = ["--data-dir", "my data/n1", "it's", "a=b,c=d", ""].map(quote);
        assert_eq!(words.join(" "), r"--data-dir 'my data/n1' 'it'\''s' a=b,c=d ''");
    }
}
