//! Prints the JSON report of `kontiki bench kubernetes` as Markdown.

use serde_json::Value;

/// Prints the latency table and starts a list of remarks.
pub(super) fn print_benchmark(json: &[u8]) {
    let Ok(Value::Object(report)) = serde_json::from_slice(json) else {
        println!("- The benchmark produced no report.");
        return;
    };
    let rows = || report.iter().filter(|(_, row)| row["latency_us"].is_object());
    println!("| operation | count | /s | p50 ms | p99 ms | p99.9 ms | max ms | failed |");
    println!("| --- | --: | --: | --: | --: | --: | --: | --: |");
    for (name, row) in rows() {
        let latencies = ["p50", "p99", "p999", "max"]
            .map(|quantile| format!("{:.1}", number(&row["latency_us"][quantile]) / 1000.0));
        println!(
            "| {} | {} | {:.1} | {} | {} |",
            name.replace('_', " "),
            row["operations"],
            number(&row["rate"]),
            latencies.join(" | "),
            counts(&row["errors"]).map(|(_, count)| count).sum::<u64>()
        );
    }
    let verified = &report["verification"];
    println!(
        "\n- {} watchers received {} events and resumed {} times: {} missed, {} duplicated, {} \
         reordered.",
        report["watchers"],
        verified["events"],
        verified["resumed"],
        verified["missed"],
        verified["duplicated"],
        verified["reordered"]
    );
    println!("- Longest time without a node update: {} ms.", report["update"]["longest_gap_ms"]);
    println!("- Client CPU: {:.1} µs per node update.", number(&report["client_cpu_us"]));
    for (name, row) in rows() {
        for (error, count) in counts(&row["errors"]) {
            println!("- Failed ({}): {count} × {error}", name.replace('_', " "));
        }
    }
    for (error, count) in counts(&report["retries"]) {
        println!("- Retried: {count} × {error}");
    }
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

fn counts(errors: &Value) -> impl Iterator<Item = (&String, u64)> {
    let errors = errors.as_object().into_iter().flatten();
    errors.map(|(error, count)| (error, count.as_u64().unwrap_or_default()))
}
