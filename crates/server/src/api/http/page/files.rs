//! The web UI's static assets, embedded from `crates/server/page`. Its `manual` directory has
//! symbolic links into `docs`, which `cargo package` follows.

use sha1::{Digest as _, Sha1};

/// A static asset of the web UI.
#[derive(Clone, Copy, Debug)]
#[doc(alias = "asset")]
#[non_exhaustive]
pub struct PageFile {
    /// The `Content-Type` header value.
    pub kind: &'static str,
    /// The file's content.
    pub text: &'static str,
}

impl PageFile {
    /// Hashes the content and the security policy, because browsers cache headers with the file.
    pub(super) fn etag(&self, policy: &str) -> String {
        let hash = Sha1::new().chain_update(self.text).chain_update(policy).finalize();
        format!("\"{}\"", data_encoding::HEXLOWER.encode(&hash[..8]))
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
    "operations.md", // the index of the runbook
    "manual/troubleshooting/errors.md",
    "manual/troubleshooting/disk-full.md",
    "manual/troubleshooting/corruption.md",
    "manual/troubleshooting/network.md",
    "manual/troubleshooting/disaster-recovery.md",
    "manual/operations/deployment.md",
    "manual/operations/two-sites.md",
    "manual/operations/helm.md",
    "manual/operations/kubernetes.md",
    "manual/operations/tls.md",
    "manual/operations/authentication.md",
    "manual/operations/membership.md",
    "manual/operations/backup-and-restore.md",
    "manual/operations/continuous-backup.md",
    "manual/operations/undo.md",
    "manual/operations/audit-log.md",
    "manual/operations/compaction.md",
    "manual/operations/monitoring.md",
    "manual/operations/web-ui.md",
    "manual/operations/upgrades.md",
    "manual/operations/leases-and-locks.md",
    "manual/operations/memory.md",
    "manual/operations/resource-limits.md",
    "manual/operations/sizing.md",
    "manual/operations/migrating-from-etcd.md",
    "alerts.js",
    "api.js",
    "bytes.js",
    "changes.js",
    "cluster.js",
    "code.js",
    "dev.js",
    "diff.js",
    "dom.js",
    "editor.js",
    "figures.js",
    "gateway.js",
    "glance.js",
    "json.js",
    "judge.js",
    "keys.js",
    "login.js",
    "main.js",
    "markdown.js",
    "plot.js",
    "runbook.js",
    "session.js",
    "shapes.js",
    "store.js",
    "story.js",
    "strip.js",
    "task.js",
    "tree.js",
    "value.js",
    "watch.js",
    "workspace.js",
];

/// Returns the web UI asset at `path`, which has no leading slash.
///
/// Use it to serve the web UI from another address, as `kontiki dev` does.
#[doc(alias = "web_ui", alias = "asset")]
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
