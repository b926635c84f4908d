//! Formats the user's values, and the differences between them, for failure reports.

use std::{collections::BTreeMap, fmt};

use similar::{Algorithm, ChangeTag, utils::diff_lines};

/// Longer values are truncated in messages.
const SHOWN_CHARS_MAX: usize = 2_000;

const DIFF_LINES_MAX: usize = 60;

/// The number of unchanged lines before and after each change.
const CONTEXT_LINES: usize = 2;

pub(super) fn shown(value: &(impl fmt::Debug + ?Sized)) -> String {
    truncated(format!("{value:?}"))
}

pub(super) fn truncated(text: String) -> String {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Returns a line diff of the pretty-printed values. Each line starts with a line break.
pub(super) fn diff(expected: &dyn fmt::Debug, found: &dyn fmt::Debug) -> String {
    let (expected, found) = (format!("{expected:#?}\n"), format!("{found:#?}\n"));
    if expected == found {
        return "\n    the values are not equal, but have the same `Debug` output".to_owned();
    }
    let lines = changes(&expected, &found);
    let is_near_change = |at: usize| {
        let near = lines.iter().take(at + CONTEXT_LINES + 1).skip(at.saturating_sub(CONTEXT_LINES));
        near.into_iter().any(|(tag, _)| *tag != ChangeTag::Equal)
    };
    let mut output = Vec::new();
    for (at, (tag, line)) in lines.iter().enumerate() {
        if is_near_change(at) {
            output.push(format!("\n  {tag} {}", truncated(line.trim_end().to_owned())));
        } else if at == 0 || is_near_change(at - 1) {
            output.push("\n    …".to_owned());
        }
    }
    if DIFF_LINES_MAX < output.len() {
        let omitted = output.drain(DIFF_LINES_MAX..).count();
        output.push(format!("\n    … and {omitted} more lines"));
    }
    output.concat()
}

/// Equal hash maps are printed in different orders, so a line that has only moved is not a change,
/// unless there is no other.
fn changes<'a>(expected: &'a str, found: &'a str) -> Vec<(ChangeTag, &'a str)> {
    let mut lines = diff_lines(Algorithm::Myers, expected, found);
    let mut surplus = BTreeMap::<&str, i64>::new();
    for &(tag, line) in &lines {
        *surplus.entry(line).or_default() +=
            i64::from(tag == ChangeTag::Insert) - i64::from(tag == ChangeTag::Delete);
    }
    if surplus.values().all(|count| *count == 0) {
        return lines;
    }
    lines.retain_mut(|(tag, line)| {
        let count = surplus.entry(line).or_default();
        match *tag {
            ChangeTag::Insert if 0 < *count => *count -= 1,
            ChangeTag::Delete if *count < 0 => *count += 1,
            ChangeTag::Delete => return false,
            ChangeTag::Insert | ChangeTag::Equal => *tag = ChangeTag::Equal,
        }
        true
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(diff: &str) -> Vec<String> {
        let changed = diff.lines().filter(|it| it.starts_with("  -") || it.starts_with("  +"));
        changed.map(|it| it.replace(' ', "")).collect()
    }

    #[test]
    fn a_diff_shows_only_the_changes_of_a_large_value() {
        let expected: Vec<u32> = (0..1_000).collect();
        let mut found = expected.clone();
        found[700] = 5_000;
        let text = diff(&expected, &found);
        assert_eq!(changed(&text), ["-700,", "+5000,"]);
        assert_eq!(text.trim().lines().count(), 8, "{text}");
        assert!(diff(&expected, &[0; 0]).ends_with("943 more lines"));
    }

    #[test]
    fn moved_lines_are_shown_only_if_nothing_else_differs() {
        assert_eq!(changed(&diff(&[1, 2, 3, 4], &[3, 2, 1])), ["-4,"]);
        assert_eq!(changed(&diff(&[1, 2], &[2, 1])).len(), 2);
    }
}
