//! Measures the cost of continuous backup and of the audit log.

use std::fs;

use kontiki_test_support::servers::Servers;

use super::Setup;

/// The flags of an encrypted archive on the servers' disk.
fn archive_flags(servers: &Servers) -> [String; 2] {
    let dir = servers.dir.path();
    fs::write(dir.join("key"), "0123456789abcdef".repeat(4)).unwrap();
    [
        format!("--archive-url={}/archive", dir.display()),
        format!("--archive-key-file={}/key", dir.display()),
    ]
}

pub(crate) async fn measure_throughput(setup: &Setup, rounds: usize) {
    const VARIANTS: [&str; 3] = ["neither", "continuous backup", "audit log"];
    let mut rates = vec![[0.0; 3]; rounds];
    for (round, rates) in rates.iter_mut().enumerate() {
        for variant in (round..round + 3).map(|it| it % 3) {
            let mut servers = setup.unstarted(3, &[]);
            if variant == 1 {
                archive_flags(&servers).iter().for_each(|flag| servers.set_flag(flag));
            }
            for index in (0..3).filter(|_| variant == 2) {
                servers.set_env(
                    index,
                    "KONTIKI_AUDIT_LOG",
                    format!("{}.audit", servers.data_dir(index).display()),
                );
            }
            servers.start_all().await;
            let output =
                servers.command("bench put --clients=256 --conns=6 --duration=6s --json").unwrap();
            rates[variant] = serde_json::from_str::<serde_json::Value>(&output).unwrap()["rate"]
                .as_f64()
                .unwrap();
        }
    }
    println!(
        "\n| Enabled | Puts/s | Ratio within a round | min to max | 95% confidence interval |"
    );
    println!("| --- | ---: | ---: | ---: | ---: |");
    for (variant, name) in VARIANTS.iter().enumerate() {
        let (mut own, mut ratios): (Vec<_>, Vec<_>) =
            rates.iter().map(|it| (it[variant], it[variant] / it[0])).unzip();
        own.sort_by(f64::total_cmp);
        ratios.sort_by(f64::total_cmp);
        let (median, min, max) = (ratios[rounds / 2], ratios[0], ratios[rounds - 1]);
        let interval = median_interval(&ratios).map(|(low, high)| format!("{low:.2} to {high:.2}"));
        println!(
            "| {name} | {:.0} | {median:.2} | {min:.2} to {max:.2} | {} |",
            own[rounds / 2],
            interval.unwrap_or_default()
        );
    }
}

/// A 95% confidence interval of the median, for any distribution. It needs at least six samples.
fn median_interval(sorted: &[f64]) -> Option<(f64, f64)> {
    // The number of samples below the true median has a binomial distribution.
    let count = sorted.len();
    let (mut probability, mut tail, mut interval) = (0.5_f64.powf(count as f64), 0.0, None);
    for below in 0..count / 2 {
        tail += probability;
        if 0.025 < tail {
            break;
        }
        interval = Some((sorted[below], sorted[count - 1 - below]));
        probability *= (count - below) as f64 / (below + 1) as f64;
    }
    interval
}
