//! Large puts on a limited disk, and their effect on a concurrent light writer.

use serde_json::{Value, json};

use super::summary::{number, throughput};
use crate::{
    Result,
    cluster::{Cluster, failures},
};

pub(super) const DISK_BYTES_PER_SECOND: u64 = 30_000_000;

/// Puts 16 KiB values. The run is long, so that preallocated files and buffers matter little.
pub(super) fn put_16k(cluster: &mut Cluster, values: &str, seconds: f64) -> Result<Value> {
    let mut result = cluster.run(&format!(
        "put --val-size 16384 --key-space 5000 --clients 64 --conns 16 \
         --values {values} --warmup {seconds} --duration {}",
        2.5 * seconds
    ))?;
    result["write_amplification"] = json!(write_amplification(&result));
    Ok(result)
}

/// Returns the bytes that the average server wrote per byte of keys and values.
fn write_amplification(result: &Value) -> f64 {
    let servers = result["servers"].as_array().map_or(&[][..], Vec::as_slice);
    let written: f64 = servers.iter().map(|it| number(&it["write_bytes_per_op"])).sum();
    written / servers.len() as f64 / (number(&result["key_size"]) + number(&result["val_size"]))
}

pub(super) fn light_writer(cluster: &mut Cluster, seconds: f64) -> Result<Value> {
    let seconds = 1.5 * seconds;
    // The bulk writers run longer, so that the last small puts also compete with them.
    let results = cluster.run_concurrently(&[
        &format!("put --rate 200 --clients 2048 --conns 6 --warmup 1 --duration {seconds}"),
        &format!(
            "put --prefix big/ --val-size 1000000 --key-space 100 --clients 8 --conns 8 \
             --warmup 1 --duration {}",
            seconds + 0.5
        ),
    ])?;
    let (light, bulk) = (&results[0], &results[1]);
    Ok(json!({
        "light_p99_ms": number(&light["latency_us"]["p99"]) / 1000.0,
        "bulk_mb_per_s": throughput(bulk),
        "errors": failures(light) + failures(bulk),
        "light": light,
        "bulk": bulk,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_amplification_is_per_server_and_includes_the_key() {
        let servers = [200, 400].map(|bytes| json!({"write_bytes_per_op": bytes}));
        let result = json!({"key_size": 10, "val_size": 90, "servers": servers});
        assert_eq!(write_amplification(&result), 3.0);
    }
}
