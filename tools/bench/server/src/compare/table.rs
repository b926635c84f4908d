//! Renders the results of a comparison as Markdown.

use super::summary::{Row, Summary, grouped};

/// Above this share of the CPU, other programs distort the results. Kernel threads stay below it.
const OTHER_CPU_PERCENT_MAX: f64 = 12.0;

/// Returns a throughput table, a latency and CPU table, and any warnings.
pub(super) fn render(names: [&str; 2], rows: &[Row]) -> String {
    let [ours, theirs] = names;
    let mut throughput = format!(
        "| Workload | {ours} ops/s | min to max | {theirs} ops/s | min to max | Ratio |\n\
         | --- | ---: | ---: | ---: | ---: | ---: |\n"
    );
    let mut cost = format!(
        "| Workload | {ours} p50 / p99 / p99.9, ms | {theirs} p50 / p99 / p99.9, ms \
         | {ours} CPU µs/op | {theirs} CPU µs/op |\n\
         | --- | ---: | ---: | ---: | ---: |\n"
    );
    let rated: Vec<_> = rows.iter().filter(|row| row.has_throughput()).collect();
    for row in &rated {
        let cells = |cell: fn(&Summary) -> String| row.sides.each_ref().map(cell).join(" | ");
        let rates = cells(|it| {
            format!("{} | {} to {}", grouped(it.median), grouped(it.min), grouped(it.max))
        });
        throughput += &format!("| {} | {rates} | {} |\n", row.name, row.ratio());
        let latencies = cells(|it| it.latency_ms.map(three_digits).join(" / "));
        cost +=
            &format!("| {} | {latencies} | {} |\n", row.name, cells(|it| three_digits(it.cpu_us)));
    }
    let tables = if rated.is_empty() { String::new() } else { format!("{throughput}\n{cost}") };
    tables + &warnings(names, rows)
}

fn warnings(names: [&str; 2], rows: &[Row]) -> String {
    let mut warnings = String::new();
    for row in rows {
        for (system, side) in names.iter().zip(&row.sides).filter(|(_, it)| it.failures > 0) {
            let (name, count) = (row.name, side.failures);
            warnings += &format!("\nWarning: {count} operations of {name} failed on {system}.\n");
        }
    }
    let sides = rows.iter().flat_map(|row| &row.sides);
    let other = sides.map(|side| side.other_cpu_percent).fold(0.0, f64::max);
    if other > OTHER_CPU_PERCENT_MAX {
        warnings += &format!("\nWarning: other programs used up to {other:.0}% of the CPU.\n");
    }
    warnings
}

pub(super) fn three_digits(value: f64) -> String {
    match value {
        _ if !value.is_finite() => "n/a".into(),
        ..10.0 => format!("{value:.2}"),
        10.0..100.0 => format!("{value:.1}"),
        _ => grouped(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(failures: u64, other_cpu_percent: f64) -> String {
        let side = |median: f64, cpu_us| Summary {
            median,
            min: median - 1.0,
            max: median + 2.0,
            latency_ms: [0.5, 12.34, 250.0],
            cpu_us,
            ..Summary::default()
        };
        let sides =
            [side(6000.0, 25.0), Summary { failures, other_cpu_percent, ..side(1500.0, 1200.0) }];
        render(["Kontiki", "etcd"], &[Row { name: "put-1", sides }])
    }

    #[test]
    fn rows_show_kontiki_first() {
        let report = report(0, 1.0);
        assert!(
            report.contains("| put-1 | 6,000 | 5,999 to 6,002 | 1,500 | 1,499 to 1,502 | 4.00× |")
        );
        assert!(
            report.contains("| put-1 | 0.50 / 12.3 / 250 | 0.50 / 12.3 / 250 | 25.0 | 1,200 |")
        );
        assert!(!report.contains("Warning"));
    }

    #[test]
    fn failures_and_a_busy_machine_are_reported() {
        assert!(report(7, 1.0).contains("7 operations of put-1 failed on etcd"));
        assert!(report(0, 40.0).contains("up to 40% of the CPU"));
    }
}
