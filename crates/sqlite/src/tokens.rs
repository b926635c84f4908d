//! Splits the SQL of a schema into tokens, so that comments and strings are not taken for keywords.

/// Returns the words, quoted texts and other characters of `sql`, without comments and white space.
pub(crate) fn tokens(sql: &str) -> Vec<&str> {
    lazy_tokens(sql).collect()
}

/// Like [`tokens`], in constant memory.
pub(crate) fn lazy_tokens(mut sql: &str) -> impl Iterator<Item = &str> {
    let is_word = |character: char| {
        character.is_alphanumeric() || !character.is_ascii() || "_$".contains(character)
    };
    let next = move || loop {
        let first = sql.chars().next()?;
        let through = |start: usize, end: &str| {
            sql[start..].find(end).map_or(sql.len(), |at| start + at + end.len())
        };
        let (length, is_token) = match first {
            '-' if sql.starts_with("--") => (through(2, "\n"), false),
            '/' if sql.starts_with("/*") => (through(2, "*/"), false),
            // A doubled quote yields two adjacent tokens.
            '\'' | '"' | '`' => (through(1, &sql[..1]), true),
            '\u{feff}' => (first.len_utf8(), false),
            '[' => (through(1, "]"), true),
            _ if is_word(first) => (sql.find(|next| !is_word(next)).unwrap_or(sql.len()), true),
            _ => (1, !first.is_ascii_whitespace()),
        };
        let (token, rest) = sql.split_at(length);
        sql = rest;
        if is_token {
            return Some(token);
        }
    };
    std::iter::from_fn(next)
}

/// Returns the text of `sql` from the first to the last of `tokens`, which must be some of its own.
pub(crate) fn span<'a>(sql: &'a str, tokens: &[&str]) -> &'a str {
    tokens
        .first()
        .zip(tokens.last())
        .map_or("", |(first, last)| &sql[offset(sql, first)..offset(sql, last) + last.len()])
}

fn offset(sql: &str, token: &str) -> usize {
    token.as_ptr().addr() - sql.as_ptr().addr()
}

/// Like [`tokens`], with one token for a text that contains doubled quotes, and for each parameter.
pub(crate) fn whole_tokens(sql: &str) -> Vec<&str> {
    let mut whole: Vec<&str> = Vec::new();
    for token in lazy_tokens(sql) {
        let continues = |last: &str| match last.as_bytes()[0] {
            _ if offset(sql, last) + last.len() != offset(sql, token) => false,
            quote @ (b'\'' | b'"' | b'`') => token.as_bytes()[0] == quote,
            b'?' => last == "?" && token.bytes().all(|byte| byte.is_ascii_digit()),
            // SQLite takes `$1::text` for one name.
            b':' | b'@' | b'#' | b'$' => token.starts_with(|first: char| {
                first.is_alphanumeric() || !first.is_ascii() || "_$:".contains(first)
            }),
            _ => false,
        };
        match whole.last_mut() {
            Some(last) if continues(last) => *last = span(sql, &[*last, token]),
            _ => whole.push(token),
        }
    }
    whole
}

/// Returns a token without its quotes.
pub(crate) fn unquoted(token: &str) -> String {
    let inner = || token.get(1..token.len() - 1).unwrap_or_default();
    match token.get(..1) {
        Some("[") => inner().to_owned(),
        Some(quote @ ("'" | "\"" | "`")) => inner().replace(&quote.repeat(2), quote),
        _ => token.to_owned(),
    }
}

/// Returns `sql` with the [whole tokens](whole_tokens) for which `replace` returns another text replaced.
pub(crate) fn replaced(sql: &str, replace: impl Fn(&str) -> Option<String>) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for token in whole_tokens(sql) {
        if let Some(replacement) = replace(token) {
            result.extend([&sql[copied..offset(sql, token)], " ", &replacement, " "]);
            copied = offset(sql, token) + token.len();
        }
    }
    result + &sql[copied..]
}
