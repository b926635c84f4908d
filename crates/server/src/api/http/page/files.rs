//! The web UI's static assets, embedded from `crates/server/page`.

use sha1::{Digest as _, Sha1};

/// One file of the live page.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PageFile {
    /// Its `Content-Type`.
    pub kind: &'static str,
    /// What is in it.
    pub text: &'static str,
}

impl PageFile {
    /// Hashes the content and the security policy, because browsers cache headers with the file.
    pub(super) fn etag(&self, policy: &str) -> String {
        let hash = Sha1::new().chain_update(self.text).chain_update(policy).finalize();
        let hex: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        format!("\"{hex}\"")
    }
}

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../../../page/", $name)))),*]
    };
}

const PAGE: &str = "index.html";

const FILES: &[(&str, &str)] = files![
    "index.html",
    "style.css",
    "icon.svg",
    "operations.md",
    "api.js",
    "bytes.js",
    "changes.js",
    "cluster.js",
    "dev.js",
    "diff.js",
    "dom.js",
    "figures.js",
    "glance.js",
    "judge.js",
    "keys.js",
    "login.js",
    "main.js",
    "markdown.js",
    "plot.js",
    "runbook.js",
    "shapes.js",
    "store.js",
    "story.js",
    "strip.js",
    "tree.js",
    "value.js",
];

/// The file of the live page at this path, which has no slash at its beginning. For whoever serves
/// the page at another address, as `kontiki dev` does.
#[must_use]
pub fn page_file(path: &str) -> Option<PageFile> {
    let name = if path.is_empty() { PAGE } else { path.strip_prefix("page/")? };
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let kind = match name.rsplit_once('.')?.1 {
        "html" if path.is_empty() => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        "md" => "text/markdown; charset=utf-8",
        _ => return None,
    };
    Some(PageFile { kind, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file missing from `FILES` would otherwise only fail in the browser.
    #[test]
    fn every_file_is_served() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/page");
        for entry in std::fs::read_dir(dir).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let path = if name == PAGE { String::new() } else { format!("page/{name}") };
            assert!(page_file(&path).is_some(), "{name}");
        }
        assert!(page_file("page/index.html").is_none());
        assert!(page_file("page/").is_none());
    }

    /// Each problem that the web UI reports links to its remedy.
    #[test]
    fn every_link_to_the_runbook_has_its_section() {
        let runbook = page_file("page/operations.md").unwrap().text;
        let headings: Vec<String> = runbook
            .lines()
            .filter_map(|line| line.strip_prefix("## "))
            .map(|line| line.to_lowercase().replace(' ', "-").replace(',', ""))
            .collect();
        let judge = page_file("page/judge.js").unwrap().text;
        let mut count = 0;
        for section in judge.split("section: '").skip(1).filter_map(|it| it.split('\'').next()) {
            assert!(headings.iter().any(|known| known == section), "{section}");
            count += 1;
        }
        assert!(7 < count, "{count} sections were looked for");
    }
}
