//! Waits for the founders of a new cluster to report their feature levels.

use std::time::Duration;

use crate::{
    state::{members::FounderReports, service::Service},
    status::Failure,
};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Bounds the wait if a connected quorum does not report. This happens when founders were restarted
/// with different tokens: they agree on member IDs only after the records are written.
const POLLS_MAX: usize = 1000;

impl Service {
    /// Returns once the initial feature level can be recorded, or at once if the cluster is not new.
    ///
    /// A quorum gives the remaining founders one election timeout to report, so that a lower
    /// `--feature-level-max` counts on any founder that starts with the others.
    pub(crate) async fn wait_for_founders(&self) -> Result<(), Failure> {
        let mut quorum_since = None;
        for _ in 0..POLLS_MAX {
            match self.registry.founder_reports() {
                FounderReports::Complete => break,
                FounderReports::Quorum => {
                    let now = self.env.now();
                    let waited = now - *quorum_since.get_or_insert(now);
                    if self.settings.timing.election_timeout <= waited {
                        break;
                    }
                }
                FounderReports::Minority => {
                    // Fails with a retryable error if no quorum is connected.
                    self.raft.read_barrier().await?;
                }
            }
            self.env.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
