//! Compares source fragments by their tokens, ignoring whitespace, comments and trailing commas.
//!
//! Fragments may have unbalanced delimiters, which `proc_macro2` cannot tokenize.

use std::ops::Range;

/// A byte offset and the text at it.
type Token<'a> = (usize, &'a str);

/// Returns the byte ranges of all occurrences of `pattern` in `source`.
pub(crate) fn find(source: &str, pattern: &str) -> Vec<Range<usize>> {
    let (source, pattern) = (tokenize(source), tokenize(pattern));
    (0..source.len()).filter_map(|start| match_prefix(&source[start..], &pattern)).collect()
}

/// Whether two fragments differ only in formatting.
pub(crate) fn equal(left: &str, right: &str) -> bool {
    let significant = |text| {
        let tokens = tokenize(text);
        let kept = (0..tokens.len()).filter(|at| !is_trailing_comma(&tokens[*at..]));
        kept.map(|at| tokens[at].1).collect::<Vec<_>>()
    };
    significant(left) == significant(right)
}

fn match_prefix(mut source: &[Token<'_>], mut pattern: &[Token<'_>]) -> Option<Range<usize>> {
    let start = source.first()?.0;
    let mut end = None;
    while let Some(&(_, expected)) = pattern.first() {
        let &(offset, found) = source.first()?;
        if found == expected {
            end = Some(offset + found.len());
            (source, pattern) = (&source[1..], &pattern[1..]);
        } else if end.is_some() && is_trailing_comma(source) {
            source = &source[1..];
        } else if end.is_some() && expected == "," && matches!(found, ")" | "]" | "}") {
            pattern = &pattern[1..];
        } else {
            return None;
        }
    }
    Some(start..end?)
}

fn is_trailing_comma(tokens: &[Token<'_>]) -> bool {
    matches!(tokens, [(_, ","), (_, ")" | "]" | "}"), ..])
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_len(rest).unwrap_or(rest.len()));
        if !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push((text.len() - rest.len(), token));
        }
        rest = after.trim_start();
    }
    tokens
}

/// Returns the length of the first token or comment, or `None` if it extends to the end.
fn token_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text.get(from..)?.find(end)? + end.len());
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br"))
        && let Some(content) = raw.trim_start_matches('#').strip_prefix('"')
    {
        let hashes = &raw[..raw.len() - content.len() - 1];
        return through(text.len() - content.len(), &format!("\"{hashes}"));
    }
    let mut chars = text.chars();
    match (chars.next()?, chars.next(), chars.next()) {
        ('/', Some('/'), _) => through(2, "\n"),
        ('/', Some('*'), _) => through(2, "*/"),
        ('\'', Some('\\'), _) => through(3, "'"),
        ('\'', _, Some('\'')) => through(1, "'"),
        ('"', ..) => {
            let mut at = 1;
            loop {
                match text.as_bytes().get(at)? {
                    b'"' => return Some(at + 1),
                    b'\\' => at += 2,
                    _ => at += 1,
                }
            }
        }
        (first, ..) if is_word(first) => text.find(|c| !is_word(c)),
        (first, ..) => Some(first.len_utf8()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_is_ignored() {
        let (wrapped, compact) = ("if f(\n a, // first\n /* second */ b,\n) {", "if f(a, b) {");
        for (source, pattern) in [(wrapped, compact), (compact, wrapped)] {
            assert_eq!(find(source, pattern).pop(), Some(0..source.len()));
            assert!(equal(source, pattern));
        }
    }

    #[test]
    fn only_whole_tokens_match() {
        let source = r##"terms; "\" term"; '"'; '\''; r#"" term"#; "http://"; &'a term // term"##;
        assert_eq!(find(source, "term").len(), 1);
        assert!(find(source, "").is_empty());
    }
}
