//! Request counts by the client's reported API version, for finding outdated clients.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{head, sample};

/// Versions are client-controlled, so their number and length are limited.
const VERSIONS_MAX: usize = 32;
const VERSION_BYTES_MAX: usize = 24;

/// The label for missing, invalid and excess versions.
const UNKNOWN: &str = "unknown";

/// Unary and streaming request counts per version.
#[derive(Debug, Default)]
pub(crate) struct ClientVersions(RwLock<BTreeMap<String, [AtomicU64; 2]>>);

impl ClientVersions {
    pub(crate) fn count(&self, version: Option<&str>, is_stream: bool) {
        let version = version.filter(|version| is_version(version)).unwrap_or(UNKNOWN);
        let count = |counts: &[AtomicU64; 2]| {
            counts[usize::from(is_stream)].fetch_add(1, Ordering::Relaxed);
        };
        if let Some(counts) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(version) {
            return count(counts);
        }
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let version = if all.len() < VERSIONS_MAX { version } else { UNKNOWN };
        count(all.entry(version.to_owned()).or_default());
    }

    pub(super) fn write(&self, out: &mut String) -> fmt::Result {
        let name = "etcd_server_client_requests_total";
        head(out, name, "counter", "The total number of client requests per client version.")?;
        for (version, counts) in &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            for (kind, count) in ["unary", "stream"].into_iter().zip(counts) {
                let count = count.load(Ordering::Relaxed);
                if 0 < count {
                    let labels = format!("client_api_version=\"{version}\",type=\"{kind}\"");
                    sample(out, name, &labels, count)?;
                }
            }
        }
        Ok(())
    }
}

/// Accepts versions such as `3.6` or `3.7.0-rc.1`, which need no escaping in a label.
fn is_version(text: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '+');
    text.starts_with(|c: char| c.is_ascii_digit())
        && text.len() <= VERSION_BYTES_MAX
        && text.chars().all(is_part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_versions_are_recorded_with_bounded_cardinality() {
        let versions = ClientVersions::default();
        for reported in [Some("3.7"), Some("3.7"), None, Some("3\"} 1"), Some("")] {
            versions.count(reported, false);
        }
        versions.count(Some("3.5"), true);
        let shown = || {
            let mut out = String::new();
            versions.write(&mut out).unwrap();
            out.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>()
        };
        let line = |version, kind, count| {
            let name = "etcd_server_client_requests_total";
            format!("{name}{{client_api_version=\"{version}\",type=\"{kind}\"}} {count}")
        };
        let wanted =
            [line("3.5", "stream", 1), line("3.7", "unary", 2), line("unknown", "unary", 3)];
        assert_eq!(shown(), wanted);
        for made_up in 0..1000 {
            versions.count(Some(&format!("4.{made_up}")), false);
        }
        assert_eq!(shown().len(), VERSIONS_MAX);
        assert!(shown().contains(&line("unknown", "unary", 3 + 1000 - 29)), "{:?}", shown());
    }
}
