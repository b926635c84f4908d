//! Logs the changes of a database's status, and exports it as metrics.

use metrics::{Label, describe_gauge, gauge};

use crate::{db::DatabaseStatus, node_logic::status::NodeIdentity};

pub(super) struct Reporter {
    identity: NodeIdentity,
    reported: DatabaseStatus,
}

impl Reporter {
    pub(super) fn new(identity: NodeIdentity) -> Self {
        describe_gauge!("kontiki_database_version", "The cluster's application version.");
        describe_gauge!(
            "kontiki_database_migration_failed",
            "Whether the latest attempt to migrate has failed."
        );
        describe_gauge!(
            "kontiki_database_migration_waits_for",
            "Whether this node's next migration waits for this member."
        );
        describe_gauge!(
            "kontiki_database_is_corrupt",
            "Whether this node's copy is corrupt or outvoted."
        );
        describe_gauge!(
            "kontiki_database_table_differs",
            "Whether this table of this member differs from the other copies."
        );
        describe_gauge!(
            "kontiki_database_engines_differ",
            "Whether the members run different releases of the database."
        );
        Self { identity, reported: DatabaseStatus::default() }
    }

    pub(super) fn report(&mut self, status: DatabaseStatus) {
        if status != self.reported {
            self.log(&status);
            self.export(&status);
            self.reported = status;
        }
    }

    fn log(&self, status: &DatabaseStatus) {
        let before = &self.reported;
        let id = self.identity.id;
        if before.version != status.version || before.rules != status.rules {
            tracing::info!(%id, version = status.version, rules = %status.rules, "database version");
        }
        if before.migration_failure != status.migration_failure
            && let Some(failure) = &status.migration_failure
        {
            tracing::error!(
                %id, version = failure.version, member = failure.node.map(tracing::field::display),
                reason = failure.reason,
                "cannot migrate; the cluster stays at its version, and will try again",
            );
        }
        if before.migration_failure.is_some()
            && status.migration_failure.is_none()
            && before.version == status.version
        {
            tracing::info!(%id, "the migration no longer fails on this node");
        }
        if before.migration_waits_for != status.migration_waits_for
            && !status.migration_waits_for.is_empty()
        {
            let members: Vec<_> =
                status.migration_waits_for.iter().map(ToString::to_string).collect();
            tracing::info!(
                %id, version = status.version, members = members.join(", "),
                "a migration waits for members that lack it, hold it back or do not respond",
            );
        }
        for difference in
            status.differences.iter().filter(|found| !before.differences.contains(found))
        {
            tracing::error!(
                %id,
                "{difference}; remove the cause. Unless that node repairs itself, run `kontiki admin repair` for the node whose copy is wrong",
            );
        }
        if before.comparison != status.comparison {
            for (member, reason) in status.comparison.iter().flat_map(|latest| &latest.missing) {
                tracing::warn!(%id, %member, reason, "a member's database was not compared");
            }
        }
        if before.engine_versions != status.engine_versions && has_mixed_engines(status) {
            tracing::warn!(
                %id, versions = ?status.engine_versions,
                "the members run different releases of the database, so their copies can diverge; \
                 finish the upgrade, then call `compare_databases`",
            );
        }
        match (&before.corruption, &status.corruption) {
            (None, Some(evidence)) => tracing::error!(
                %id, evidence,
                "the database is corrupt; it will be replaced once another voter has an intact copy",
            ),
            (Some(_), None) => tracing::info!(%id, "the database is intact again"),
            _ => {}
        }
    }

    fn export(&self, status: &DatabaseStatus) {
        let labels = [
            Label::new("node", self.identity.id.get().to_string()),
            Label::new("cluster", format!("{:016x}", self.identity.cluster)),
        ];
        gauge!("kontiki_database_version", labels.iter()).set(status.version);
        gauge!("kontiki_database_migration_failed", labels.iter())
            .set(u8::from(status.migration_failure.is_some()));
        gauge!("kontiki_database_is_corrupt", labels.iter())
            .set(u8::from(status.corruption.is_some()));
        gauge!("kontiki_database_engines_differ", labels.iter())
            .set(u8::from(has_mixed_engines(status)));
        for member in self.reported.migration_waits_for.iter().chain(&status.migration_waits_for) {
            let mut labels = labels.to_vec();
            labels.push(Label::new("member", member.get().to_string()));
            gauge!("kontiki_database_migration_waits_for", labels)
                .set(u8::from(status.migration_waits_for.contains(member)));
        }
        let ended =
            self.reported.differences.iter().filter(|old| !status.differences.contains(old));
        let current = status.differences.iter().map(|difference| (difference, 1));
        for (difference, value) in ended.map(|difference| (difference, 0)).chain(current) {
            let mut labels = labels.to_vec();
            labels.push(Label::new("member", difference.node.get().to_string()));
            labels.push(Label::new("table", difference.table.clone()));
            gauge!("kontiki_database_table_differs", labels).set(value);
        }
    }
}

fn has_mixed_engines(status: &DatabaseStatus) -> bool {
    status.engine_versions.values().min() != status.engine_versions.values().max()
}

#[cfg(test)]
mod tests {
    use kontiki_raft::NodeId;

    use super::*;
    use crate::db::control::comparison::Comparisons;

    #[test]
    fn engines_differ_until_every_member_reports_the_same_release() {
        let mut comparisons = Comparisons::new();
        comparisons.on_members([1, 2].into());
        let mut report = |member, release: &str| {
            comparisons.on_engine(member, Some(release.to_owned()));
            assert_eq!(comparisons.engines()[&NodeId(member)], release);
            let engine_versions = comparisons.engines().clone();
            has_mixed_engines(&DatabaseStatus { engine_versions, ..DatabaseStatus::default() })
        };
        assert!(!report(1, "3.50.0"));
        assert!(report(2, "3.51.0"));
        assert!(!report(1, "3.51.0"));
    }
}
