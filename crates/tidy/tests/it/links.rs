//! Links and references to documentation pages resolve.

use kontiki_tidy::{File, anchors, files, links, root, text_files};

const SUMMARY: &str = "docs/SUMMARY.md";

/// Resolves a link in the page `from` to a repository path and an anchor, which may be empty.
/// Returns `None` for an external link.
fn resolve<'a>(from: &str, link: &'a str) -> Option<(String, &'a str)> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    if path.contains(':') {
        return None;
    }
    if path.is_empty() {
        return Some((from.to_owned(), anchor));
    }
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in path.split('/') {
        match part {
            "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => _ = parts.pop(),
            _ => parts.push(part),
        }
    }
    Some((parts.join("/"), anchor))
}

fn check_target(path: &str, anchor: &str) -> Result<(), &'static str> {
    // The book's trace pages are generated, one per chapter. Their fragments are viewer settings.
    if let Some(page) = path.strip_prefix("docs/book/runs/") {
        let chapter = page.strip_suffix(".html").ok_or("not a trace page")?;
        let definition = format!("name: \"{chapter}\"");
        let sources = files("crates/sim/src/book", "rs");
        let exists = sources.iter().any(|file| file.text.contains(&definition));
        return exists.then_some(()).ok_or("no such chapter");
    }
    if path.starts_with("..") || path.starts_with('/') || !root().join(path).exists() {
        return Err("no such file");
    }
    if path.ends_with(".md") && !anchor.is_empty() {
        return anchors(&File::read(path).text)
            .contains(anchor)
            .then_some(())
            .ok_or("no such heading");
    }
    Ok(())
}

fn broken_links(page: &File) -> Vec<String> {
    let mut broken = Vec::new();
    for (line, link) in links(&page.text) {
        let Some((path, anchor)) = resolve(&page.path, &link) else { continue };
        let result = if page.path.starts_with("docs/") && !path.starts_with("docs/") {
            Err("the built book contains only docs/")
        } else {
            check_target(&path, anchor)
        };
        broken.extend(result.err().map(|why| format!("{}:{line}: {link}: {why}", page.path)));
    }
    broken
}

/// Returns each `docs/PAGE.md` path in `line` that is not part of a URL, with its anchor.
fn mentioned_pages(line: &str) -> Vec<(&str, &str)> {
    line.split(|c: char| !c.is_alphanumeric() && !"-_./#:".contains(c))
        .filter(|word| !word.contains("://"))
        .filter_map(|word| {
            let word = &word[word.find("docs/")?..];
            let (path, rest) = word.split_at(word.find(".md")? + ".md".len());
            Some((path, rest.strip_prefix('#').unwrap_or_default().trim_end_matches(['.', ':'])))
        })
        .collect()
}

#[test]
fn markdown_links_resolve() {
    let pages: Vec<File> = text_files().into_iter().filter(|it| it.path.ends_with(".md")).collect();
    assert!(pages.iter().any(|page| page.path == SUMMARY), "the pages were not found");
    let broken: Vec<String> = pages.iter().flat_map(broken_links).collect();
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn summary_lists_every_page() {
    let listed: Vec<String> = links(&File::read(SUMMARY).text)
        .iter()
        .filter_map(|(_, link)| Some(resolve(SUMMARY, link)?.0))
        .collect();
    let pages = files("docs", "md").into_iter().map(|page| page.path);
    let missing: Vec<String> = pages.filter(|it| it != SUMMARY && !listed.contains(it)).collect();
    assert!(missing.is_empty(), "{SUMMARY} does not list {missing:?}");
}

/// The web UI derives its URLs from these paths, and released alerts link to them.
#[test]
fn released_runbook_links_resolve() {
    for link in [
        "operations/audit-log.md",
        "operations/authentication.md",
        "operations/backup-and-restore.md",
        "operations/compaction.md",
        "operations/continuous-backup.md",
        "operations/deployment.md",
        "operations/helm.md",
        "operations/kubernetes.md",
        "operations/leases-and-locks.md",
        "operations/membership.md#replace-a-failed-member",
        "operations/monitoring.md",
        "operations/resource-limits.md",
        "operations/sizing.md",
        "operations/tls.md",
        "operations/two-sites.md#double-failures",
        "operations/two-sites.md#single-copy-writes",
        "operations/undo.md",
        "operations/upgrades.md",
        "operations/web-ui.md#tunnels-and-port-forwarding",
        "troubleshooting/corruption.md#failing-or-stalled-disk",
        "troubleshooting/corruption.md#recover-from-log-corruption",
        "troubleshooting/corruption.md#recover-from-store-corruption",
        "troubleshooting/corruption.md#state-divergence",
        "troubleshooting/disaster-recovery.md#symptoms",
        "troubleshooting/disk-full.md#free-disk-space",
        "troubleshooting/errors.md",
        "troubleshooting/network.md#a-member-is-unreachable-or-partitioned",
    ] {
        let (path, anchor) = resolve(SUMMARY, link).unwrap();
        assert_eq!(check_target(&path, anchor), Ok(()), "{link}");
    }
}

/// An unlisted guide is missing from the API documentation, and its code blocks are not tested.
#[test]
fn rustdoc_includes_every_library_guide() {
    let listed = File::read("crates/kontiki/src/guides.rs");
    for guide in files("docs/library", "md") {
        let file = guide.path.trim_start_matches("docs/library/");
        let row = format!(" {}: \"{file}\",", file.trim_end_matches(".md").replace('-', "_"));
        assert!(listed.text.contains(&row), "{} lacks{row}", listed.path);
    }
}

#[test]
fn mentioned_pages_exist() {
    let mut broken = Vec::new();
    for file in text_files().iter().filter(|file| file.path != file!()) {
        for (number, line) in (1..).zip(file.text.lines()) {
            for (path, anchor) in mentioned_pages(line) {
                if let Err(why) = check_target(path, anchor) {
                    broken.push(format!("{}:{number}: {path}: {why}", file.path));
                }
            }
        }
    }
    assert!(broken.is_empty(), "broken references:\n{}", broken.join("\n"));
}

#[test]
fn detects_broken_links() {
    let count = |text: &str| {
        broken_links(&File { path: "docs/book/page.md".to_owned(), text: text.to_owned() }).len()
    };
    for valid in [
        "[`a`](../internals/protocol.md#elections \"title\")",
        "[a](https://example.org/missing.md)",
        "<div data-src=\"runs/election.html#remark=3\">",
        "`[a](missing.md)`",
        "```\n[a](missing.md)\n```",
    ] {
        assert_eq!(count(valid), 0, "{valid}");
    }
    for broken in [
        "[a](missing.md)",
        "[a](../internals/protocol.md#missing)",
        "[a](../../README.md)",
        "<div data-src=\"runs/missing.html\">",
        "[a]: missing.md",
        "<img src=\"missing.png\">",
    ] {
        assert_eq!(count(broken), 1, "{broken}");
    }
}

#[test]
fn generates_heading_anchors() {
    let found = anchors("# `kontiki put`, again\n## A\n## A\n```sh\n# comment\n```\n<a id=\"x\">");
    assert_eq!(Vec::from_iter(found), ["a", "a-1", "kontiki-put-again", "x"]);
}

#[test]
fn finds_mentioned_pages() {
    let line = "see `../docs/a/b.md`, docs/c.md#d. https://example.org/docs/e.md docs/{f}.md";
    assert_eq!(mentioned_pages(line), [("docs/a/b.md", ""), ("docs/c.md", "d")]);
}
