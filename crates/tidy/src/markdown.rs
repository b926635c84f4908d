//! Extracts links and anchors from the subset of Markdown that the documentation uses.

use std::collections::BTreeSet;

/// Returns the numbered lines outside fenced code blocks.
fn prose(page: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(page.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        !is_fenced && !is_fence
    })
}

/// Returns the text between each occurrence of `open` and the next `close`.
fn between<'a>(line: &'a str, open: &'a str, close: char) -> impl Iterator<Item = &'a str> {
    line.split(open).skip(1).filter_map(move |rest| Some(rest.split_once(close)?.0))
}

/// Returns the line number and target of each link: inline links, images, reference definitions,
/// and HTML `href`, `src` and `data-src` attributes. Ignores code spans and code blocks.
#[must_use]
pub fn links(page: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (number, line) in prose(page) {
        let line: String = line.split('`').step_by(2).collect();
        let definition = line
            .strip_prefix('[')
            .and_then(|rest| rest.split_once(']'))
            .filter(|(label, _)| !label.starts_with('^'))
            .and_then(|(_, rest)| rest.strip_prefix(':'));
        let targets = between(&line, "](", ')')
            .chain(between(&line, " href=\"", '"'))
            .chain(between(&line, " src=\"", '"'))
            .chain(between(&line, " data-src=\"", '"'))
            .chain(definition);
        // A target may be followed by a title.
        let targets = targets.filter_map(|target| target.split_whitespace().next());
        found.extend(targets.map(|target| (number, target.to_owned())));
    }
    found
}

/// Returns the anchors of a page: HTML IDs, and heading slugs as GitHub and mdBook generate them.
#[must_use]
pub fn anchors(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, line) in prose(page) {
        found.extend(between(line, " id=\"", '"').map(str::to_owned));
        let heading = line.strip_prefix('#').map(|rest| rest.trim_start_matches('#'));
        let Some(title) = heading.and_then(|rest| rest.strip_prefix(' ')) else { continue };
        let mut slug = title.trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let (mut anchor, mut duplicates) = (slug.clone(), 0);
        while !found.insert(anchor) {
            duplicates += 1;
            anchor = format!("{slug}-{duplicates}");
        }
    }
    found
}
