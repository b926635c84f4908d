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

/// Formats `NAME="VALUE"` for a POSIX shell or an environment file.
pub(crate) fn assignment(name: &str, value: &str) -> String {
    let mut line = format!("{name}=\"");
    for c in value.chars() {
        match c {
            '"' | '\\' | '$' | '`' => line.extend(['\\', c]),
            // Double quotes have no notation for these, but they must not reach a terminal.
            c if c.is_control() => line.extend(c.escape_default()),
            c => line.push(c),
        }
    }
    line + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        let words = ["--data-dir", "my data/n1", "it's", "a=b,c=d", ""].map(quote);
        assert_eq!(words.join(" "), r"--data-dir 'my data/n1' 'it'\''s' a=b,c=d ''");
    }

    #[test]
    fn a_shell_reads_the_value_of_an_assignment_unchanged() {
        for value in ["n1=http://a:2380", "cafe\u{301}", "नोड़", r#"$HOME `id` "it's" \"#] {
            assert_eq!(shlex::split(&assignment("A", value)), Some(vec![format!("A={value}")]));
        }
        assert_eq!(assignment("A", "$b `c` \x1b"), r#"A="\$b \`c\` \u{1b}""#);
    }
}
