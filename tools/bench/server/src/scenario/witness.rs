//! Compares two data nodes and a witness with three data nodes, and measures the witness's footprint.

use std::{process::Command, time::Duration};

use kontiki_test_support::servers::Servers;

use super::{
    Setup, pause,
    process::{Memory, allocated_bytes},
    writers,
};

/// The server that the witness replaces.
const REPLACED: usize = 2;

pub(crate) async fn measure(setup: &Setup, megabytes: usize) {
    let (full, mut servers) = (setup.cluster(&[]).await, setup.cluster(&[]).await);
    let witness = replace_with_witness(setup, &mut servers).await;
    let (endpoints, data_dir) = (servers.endpoints(), servers.data_dir(witness));
    let mut disk_peak = 0;
    let (mut baseline, mut rates) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        baseline.push(put_rate(setup, &full.endpoints()));
        rates.push(put_rate(setup, &endpoints[..REPLACED]));
        disk_peak = allocated_bytes(&data_dir).max(disk_peak);
    }
    let [baseline, rate] = [baseline, rates].map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[1]
    });
    println!(
        "puts per second: {rate:.0} with a witness, {baseline:.0} with three data nodes ({:.0}%)",
        100.0 * rate / baseline
    );
    drop(full);

    let sample = async {
        loop {
            disk_peak = allocated_bytes(&data_dir).max(disk_peak);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = writers::fill(&servers, REPLACED, megabytes) => {}
        () = sample => {}
    }
    let memory_peak = Memory::of(servers.process(witness)).peak;
    println!(
        "with {megabytes} MB stored, the witness has used at most {memory_peak} MiB of memory and \
         {} MiB of disk",
        disk_peak.div_ceil(1 << 20)
    );
}

async fn replace_with_witness(setup: &Setup, servers: &mut Servers) -> usize {
    let endpoints = [servers.endpoint(0)];
    run(setup, &endpoints, &["members", "remove", servers.name(REPLACED)]);
    servers.mark_removed(REPLACED);
    let witness = servers.make_joiner();
    let (name, url) = (servers.name(witness), servers.peer_url(witness));
    run(setup, &endpoints, &["members", "add", name, "--witness", "--peer-urls", &url]);
    servers.set_program(witness, &setup.server.path);
    servers.set_env(witness, "KONTIKI_WITNESS", "true".to_owned());
    servers.start(witness);
    pause(3).await; // it is promoted after an election timeout
    print!("{}", run(setup, &endpoints, &["members"]));
    witness
}

fn put_rate(setup: &Setup, endpoints: &[String]) -> f64 {
    let output = run(
        setup,
        endpoints,
        &["bench", "put", "--clients=256", "--conns=6", "--duration=4s", "--json"],
    );
    serde_json::from_str::<serde_json::Value>(&output).unwrap()["rate"].as_f64().unwrap()
}

fn run(setup: &Setup, endpoints: &[String], args: &[&str]) -> String {
    let mut command = Command::new(&setup.server.path);
    let output = command.args(args).env("KONTIKI_ENDPOINTS", endpoints.join(",")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
