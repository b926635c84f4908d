//! Renders a node's status as Prometheus gauges, under the names that the library gives a recorder.

use std::collections::BTreeSet;

use kontiki::{Status, Tolerance, db::DatabaseStatus, health::Health};

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(crate) fn render(status: &Status, database: Option<&DatabaseStatus>) -> String {
    let id = status.identity.id;
    let health = status.health.as_ref();
    let tolerance = match health.map(|health| health.tolerance) {
        Some(Tolerance::Failures(count)) => count.to_string(),
        Some(Tolerance::Unavailable) => "-1".to_owned(),
        _ => "NaN".to_owned(),
    };
    let gauges = [
        ("kontiki_term", status.soft_state.term.get().to_string()),
        ("kontiki_is_leader", flag(status.soft_state.leader == Some(id))),
        ("kontiki_commit_index", status.commit_index.get().to_string()),
        ("kontiki_applied_index", status.applied_index.get().to_string()),
        ("kontiki_log_bytes", status.log_bytes.to_string()),
        ("kontiki_is_storage_full", flag(status.is_storage_full)),
        ("kontiki_is_damaged", flag(status.damaged.is_some())),
        ("kontiki_needs_snapshot", flag(status.needs_snapshot.is_some())),
        ("kontiki_has_conflict", flag(status.conflict.is_some())),
        ("kontiki_has_disputed_peer", flag(status.disputed_peer.is_some())),
        ("kontiki_tolerated_failures", tolerance),
        ("kontiki_tolerated_failures_max", number(health.map(|health| health.full_tolerance))),
        ("kontiki_is_degraded", flag(status.redundancy.is_degraded)),
        ("kontiki_single_copy_entries", status.redundancy.single_copy_entries.to_string()),
    ];
    let database = database.map(|database| render_database(id.get(), database));
    render_gauges(id.get(), &gauges) + &render_members(status) + &database.unwrap_or_default()
}

fn render_members(status: &Status) -> String {
    const LIMITED_BY: &str = "kontiki_tolerance_limited_by";
    const LAG: &str = "kontiki_follower_lag_entries";
    let node = status.identity.id.get();
    let mut lines = vec![format!("# TYPE {LIMITED_BY} gauge\n")];
    if let Some((member, problem)) = status.health.as_ref().and_then(Health::limited_by) {
        let labels = format!("member=\"{}\",problem=\"{}\"", member.get(), problem.name());
        lines.push(format!("{LIMITED_BY}{{node=\"{node}\",{labels}}} 1\n"));
    }
    lines.push(format!("# TYPE {LAG} gauge\n"));
    let members = status.membership.members.iter().map(|member| member.id);
    lines.extend(members.filter(|peer| peer.get() != node).map(|peer| {
        format!("{LAG}{{node=\"{node}\",peer=\"{}\"}} {}\n", peer.get(), number(status.lag(peer)))
    }));
    lines.concat()
}

fn render_database(node: u64, status: &DatabaseStatus) -> String {
    const TABLE_DIFFERS: &str = "kontiki_database_table_differs";
    const WAITS_FOR: &str = "kontiki_database_migration_waits_for";
    let engines = || status.engine_versions.values();
    let gauges = [
        ("kontiki_database_version", status.version.to_string()),
        ("kontiki_database_migration_failed", flag(status.migration_failure.is_some())),
        ("kontiki_database_is_corrupt", flag(status.corruption.is_some())),
        ("kontiki_database_engines_differ", flag(engines().min() != engines().max())),
    ];
    // A series may occur only once, even if a table differs in both its schema and its rows.
    let tables: BTreeSet<_> =
        status.differences.iter().map(|found| (found.node.get(), escape(&found.table))).collect();
    let mut lines = vec![render_gauges(node, &gauges), format!("# TYPE {TABLE_DIFFERS} gauge\n")];
    lines.extend(tables.iter().map(|(member, table)| {
        format!("{TABLE_DIFFERS}{{node=\"{node}\",member=\"{member}\",table=\"{table}\"}} 1\n")
    }));
    lines.push(format!("# TYPE {WAITS_FOR} gauge\n"));
    lines.extend(
        status.migration_waits_for.iter().map(|member| {
            format!("{WAITS_FOR}{{node=\"{node}\",member=\"{}\"}} 1\n", member.get())
        }),
    );
    lines.concat()
}

fn render_gauges(node: u64, gauges: &[(&str, String)]) -> String {
    let render = |(name, value): &(&str, String)| {
        format!("# TYPE {name} gauge\n{name}{{node=\"{node}\"}} {value}\n")
    };
    gauges.iter().map(render).collect()
}

fn number(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "NaN".to_owned(), |value| value.to_string())
}

fn flag(is_set: bool) -> String {
    u8::from(is_set).to_string()
}

fn escape(label: &str) -> String {
    label.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use kontiki::NodeId;

    use super::*;

    #[test]
    fn each_member_that_a_migration_waits_for_has_a_series() {
        let mut status = DatabaseStatus::default();
        status.migration_waits_for = vec![NodeId(3)];
        let series = "kontiki_database_migration_waits_for{node=\"1\",member=\"3\"} 1\n";
        assert!(render_database(1, &status).ends_with(series));
    }
}
