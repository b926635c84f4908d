//! Renders the measurements that only some workloads report, such as durations and memory.

use serde_json::Value;

use super::{
    summary::{median, ratio},
    table::three_digits,
};

/// The field of a result, its label, and whether a higher value is better.
const METRICS: [(&str, &str, bool); 14] = [
    ("write_amplification", "bytes written per payload byte", false),
    ("light_p99_ms", "light writer's p99, ms", false),
    ("bulk_mb_per_s", "bulk writers, MB/s", true),
    ("wall_ms", "wall time, ms", false),
    ("server_cpu_ms", "server CPU, ms", false),
    ("longest_put_ms", "longest concurrent put, ms", false),
    ("first_response_ms", "start to first response, ms", false),
    ("memory_mb", "resident memory, MB", false),
    ("file_mb", "file size, MB", false),
    ("updates_per_s", "successful updates/s", true),
    ("update_p50_ms", "update p50, ms", false),
    ("update_p99_ms", "update p99, ms", false),
    ("server_cores", "CPU of all members, cores", false),
    ("commands_per_s", "commands/s; the baseline is openraft", true),
];

/// Returns a table of medians, or nothing if no result has such a measurement.
pub(super) fn render<'a>(
    names: [&str; 2],
    results: impl Iterator<Item = (&'static str, &'a [Vec<Value>; 2])>,
) -> String {
    let mut rows = String::new();
    for (name, sides) in results {
        for (field, label, is_higher_better) in METRICS {
            let medians = sides.each_ref().map(|rounds| {
                rounds.first()?.get(field)?;
                Some(median(rounds.iter().map(|it| it[field].as_f64().unwrap_or(f64::NAN))))
            });
            let [Some(ours), Some(theirs)] = medians else { continue };
            let advantage =
                if is_higher_better { ratio(ours, theirs) } else { ratio(theirs, ours) };
            let cells = [three_digits(ours), three_digits(theirs), ratio(ours, theirs), advantage];
            rows += &format!("| {name} | {label} | {} |\n", cells.join(" | "));
        }
    }
    if rows.is_empty() {
        return rows;
    }
    let [ours, theirs] = names;
    format!(
        "| Workload | Measurement | {ours} | {theirs} | Ratio | Advantage |\n\
         | --- | --- | ---: | ---: | ---: | ---: |\n{rows}\n\
         The advantage is the ratio, inverted where a lower value is better.\n"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_advantage_of_the_medians_is_inverted_for_costs() {
        let round = |value| json!({"wall_ms": value, "bulk_mb_per_s": value});
        let sides = [[9, 1, 2], [8, 8, 1]].map(|side| side.map(round).to_vec());
        let table = render(["Kontiki", "etcd"], [("x", &sides)].into_iter());
        assert!(table.contains("wall time, ms | 2.00 | 8.00 | 0.25× | 4.00× |"));
        assert!(table.contains("MB/s | 2.00 | 8.00 | 0.25× | 0.25× |"));
        assert!(!table.contains("memory"));
    }
}
