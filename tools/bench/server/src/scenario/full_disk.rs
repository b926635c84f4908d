//! Fills real disks with a random workload, and recovers as `docs/troubleshooting/disk-full.md`
//! describes. Needs root, because it mounts a tmpfs for each member.
//!
//! Round `n` uses the seed `SEED + n`, so a failed round can be repeated alone.

use std::{
    cell::{Cell, RefCell},
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    time::{Duration, Instant},
};

use etcd_client::{Client, CompactionOptions, DeleteOptions, PutOptions, Txn, TxnOp};
use fastrand::Rng;
use kontiki_test_support::{incompressible, servers::Servers};
use tokio::{task, time};

use super::{Setup, process::allocated_bytes};

const PREFIX: &str = "k/";

/// Keeps requests below the default `--max-request-bytes`.
const REQUEST_BYTES_MAX: usize = 1_400_000;

const FILL_TIMEOUT: Duration = Duration::from_secs(1800);

/// The time for each step of the recovery, including retries.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The parameters of one round.
#[derive(Debug)]
struct Round {
    /// The disk capacity of each member.
    disks_mib: Vec<usize>,
    key_bytes_max: usize,
    value_bytes_max: usize,
    puts_max: usize,
    clients: usize,
    /// The keys are attached to a lease, and deleted by revoking it.
    uses_lease: bool,
    restart: Restart,
}

/// What happens to all members while their disks are full.
#[derive(Clone, Copy, Debug)]
enum Restart {
    None,
    Graceful,
    Kill,
}

impl Round {
    fn generate(rng: &mut Rng, min_mib: usize, max_mib: usize) -> Self {
        let mib = rng.usize(min_mib..=max_mib);
        let disks_mib = match rng.u8(..4) {
            0 => vec![mib; 3],
            1 => vec![4 * mib, mib, mib],
            _ => vec![mib],
        };
        let value_bytes_max = 1 << rng.u32(..=20);
        // Small values come in large transactions, or filling the disk would take too long.
        let puts_max = if value_bytes_max < 16 << 10 { 128 } else { 1 << rng.u32(..=4) };
        Self {
            disks_mib,
            key_bytes_max: 1 << rng.u32(5..=12),
            value_bytes_max,
            puts_max,
            clients: 1 << rng.u32(1..=7),
            uses_lease: rng.u8(..4) == 0,
            restart: [Restart::None, Restart::Graceful, Restart::Kill][rng.usize(..3)],
        }
    }

    /// Generates a transaction that creates keys, whose names start with `number`.
    fn request(&self, rng: &mut Rng, number: u64, lease: i64) -> Txn {
        let (mut puts, mut bytes) = (Vec::new(), 0);
        for index in 0..rng.usize(self.puts_max.div_ceil(2)..=self.puts_max) {
            let mut key = format!("{PREFIX}{number:x}/{index:x}/").into_bytes();
            key.resize(key.len().max(rng.usize(..=self.key_bytes_max)), b'k');
            let value = incompressible(rng.usize(self.value_bytes_max / 2..=self.value_bytes_max));
            bytes += key.len() + value.len();
            if REQUEST_BYTES_MAX < bytes {
                break;
            }
            puts.push(TxnOp::put(key, value, Some(PutOptions::new().with_lease(lease))));
        }
        Txn::new().and_then(puts)
    }
}

/// A tmpfs that is unmounted on drop.
struct Mount(PathBuf);

impl Mount {
    fn new(dir: PathBuf, mib: usize) -> Self {
        fs::create_dir_all(&dir).unwrap();
        let size = format!("size={mib}m");
        let status =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&dir).status();
        assert!(status.unwrap().success(), "cannot mount a tmpfs; run this as root");
        Self(dir)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Lazily, because the servers may still be running.
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

#[derive(clap::Args)]
pub(super) struct Options {
    #[arg(default_value = "30")]
    rounds: NonZeroUsize,
    /// The smallest disk
    #[arg(default_value = "128")]
    min_mib: NonZeroUsize,
    /// The largest disk
    #[arg(default_value_t = 1024)]
    max_mib: usize,
    /// The seed of the first round
    #[arg(default_value_t = 1)]
    seed: usize,
}

/// Fails if any round does not recover.
pub(super) async fn run(setup: &Setup, options: &Options) -> Result<(), String> {
    let &Options { max_mib, seed: first_seed, .. } = options;
    let rounds = options.rounds.get();
    let min_mib = options.min_mib.get();
    if max_mib < min_mib {
        return Err("MIN_MIB exceeds MAX_MIB".into());
    }
    let mut recovered = 0;
    for seed in first_seed..first_seed + rounds {
        let mut rng = Rng::with_seed(seed as u64);
        let round = Round::generate(&mut rng, min_mib, max_mib);
        println!("seed {seed}: {round:?}");
        let began = Instant::now();
        match Box::pin(run_round(setup, Rc::new(round), rng)).await {
            Ok(()) => {
                recovered += 1;
                println!("  recovered; the round took {:.0?}", began.elapsed());
            }
            Err(error) => println!("  FAILED: {error}"),
        }
    }
    println!("recovered in {recovered} of {rounds} rounds");
    if recovered == rounds { Ok(()) } else { Err("a round did not recover".into()) }
}

async fn run_round(setup: &Setup, round: Rc<Round>, rng: Rng) -> Result<(), String> {
    let mut servers = setup.unstarted(3, &[]);
    let members = 0..round.disks_mib.len();
    (members.end..3).for_each(|index| servers.mark_removed(index));
    let mount = |index| Mount::new(servers.data_dir(index), round.disks_mib[index]);
    let mounts: Vec<_> = members.clone().map(mount).collect();
    let usage = || mounts.iter().map(|it| usage(&it.0)).collect::<Vec<_>>().join("; ");
    members.clone().for_each(|index| servers.start(index));
    servers.until_ready(0).await;

    let mut client = servers.client(0).await;
    let mut lease = 0;
    if round.uses_lease {
        lease = retry("grant a lease", async || client.lease_grant(86_400, None).await).await?.id();
    }
    fill(&servers, &round, rng, lease).await?;
    println!("  full: {}", usage());

    if !matches!(round.restart, Restart::None) {
        for index in members.clone() {
            match round.restart {
                Restart::Kill => servers.kill(index),
                _ => servers.stop(index).await,
            }
        }
        members.clone().for_each(|index| servers.start(index));
    }
    let result = recover(&servers, members.end, lease).await;
    println!("  after the procedure: {}", usage());
    result
}

/// Writes through all members until each client has been rejected because the disks are full.
async fn fill(servers: &Servers, round: &Rc<Round>, rng: Rng, lease: i64) -> Result<(), String> {
    let (rng, next) = (Rc::new(RefCell::new(rng)), Rc::new(Cell::new(0)));
    let mut clients = task::JoinSet::new();
    for index in 0..round.clients {
        let mut client = servers.client(index % round.disks_mib.len()).await;
        let (round, rng, next) = (Rc::clone(round), Rc::clone(&rng), Rc::clone(&next));
        clients.spawn_local(async move {
            loop {
                let txn = round.request(&mut rng.borrow_mut(), next.replace(next.get() + 1), lease);
                match client.txn(txn).await {
                    Ok(_) => {}
                    Err(error) if error.to_string().contains("space exceeded") => return,
                    Err(_) => time::sleep(Duration::from_millis(100)).await,
                }
            }
        });
    }
    let filled = time::timeout(FILL_TIMEOUT, clients.join_all()).await;
    filled.map(drop).map_err(|_| "the cluster never reported a full disk".to_owned())
}

/// Deletes the keys and compacts. All alarms must clear, and every member must accept writes.
async fn recover(servers: &Servers, members: usize, lease: i64) -> Result<(), String> {
    let mut client = servers.client(0).await;
    if lease != 0 {
        let revoke = async || or_repeated(client.lease_revoke(lease).await, "lease not found");
        retry("revoke the lease", revoke).await?;
    }
    let prefix = || Some(DeleteOptions::new().with_prefix());
    let deleted = retry("delete the keys", async || client.delete(PREFIX, prefix()).await).await?;
    let revision = deleted.header().unwrap().revision();
    let physical = || Some(CompactionOptions::new().with_physical());
    let compact = async || or_repeated(client.compact(revision, physical()).await, "compacted");
    retry("compact", compact).await?;
    retry("clear the alarms", async || has_no_alarms(&mut client).await).await?;
    for index in 0..members {
        let mut client = servers.client(index).await;
        retry("put a key", async || client.put("again", incompressible(1 << 20), None).await)
            .await?;
    }
    Ok(())
}

/// Accepts the error that a request returns if an earlier attempt has taken effect.
fn or_repeated<T>(result: Result<T, etcd_client::Error>, message: &str) -> Result<(), String> {
    match result.map_err(|error| error.to_string()) {
        Err(error) if !error.contains(message) => Err(error),
        _ => Ok(()),
    }
}

async fn has_no_alarms(client: &mut Client) -> Result<(), String> {
    let status = client.status().await.map_err(|error| error.to_string())?;
    if status.errors().is_empty() { Ok(()) } else { Err(status.errors().join(", ")) }
}

/// Repeats a step until it succeeds. Returns its last error after [`STEP_TIMEOUT`].
async fn retry<T, E: ToString>(
    step: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, String> {
    let mut last_error = "no response".to_owned();
    let attempts = async {
        loop {
            match attempt().await {
                Ok(done) => return done,
                Err(error) => last_error = error.to_string(),
            }
            time::sleep(Duration::from_millis(200)).await;
        }
    };
    let result = time::timeout(STEP_TIMEOUT, attempts).await;
    result.map_err(|_| format!("cannot {step}: {last_error}"))
}

fn usage(data_dir: &Path) -> String {
    let mib = |name| allocated_bytes(&data_dir.join("member").join(name)) >> 20;
    format!("store {} MiB, log {} MiB", mib("store"), mib("raft"))
}
