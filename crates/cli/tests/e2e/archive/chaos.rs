//! Continuous backup under load and faults.
//!
//! `E2E_WEED` names the binary of SeaweedFS, and `E2E_AZURITE` the `node_modules` with Azurite, as in
//! `.ci/run archive`. Without either, the archive is a directory and has no outages.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    env, fs,
    io::Write as _,
    process::{Command, Stdio},
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use etcd_client::{Client, CompactionOptions, DeleteOptions, PutOptions, Txn, TxnOp};
use kontiki_server::tls::make_certificates;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time,
};

use super::{azurite, json, restore_into, restored, state, timelines, until_archived};
use crate::servers::{Process, Servers, alone, free_ports, run, until};
use crate::shim::WallClock;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Reset,
    Stall,
    LoseResponses,
}

struct Destination {
    env: Vec<(&'static str, String)>,
    fault: tokio::sync::watch::Sender<Fault>,
    _server: Option<Process>,
}

impl Destination {
    async fn start(servers: &mut Servers) -> Self {
        let (dir, fault) =
            (servers.dir.path().join("archive"), tokio::sync::watch::Sender::new(Fault::None));
        fs::create_dir(&dir).unwrap();
        let (mut env, mut server) =
            (vec![("KONTIKI_ARCHIVE_URL", dir.display().to_string())], None);
        if let Some(weed) = env::var_os("E2E_WEED") {
            let ports = free_ports(9);
            let tls = make_certificates(servers.dir.path(), vec!["127.0.0.1".into()]).unwrap();
            env = [
                ("KONTIKI_ARCHIVE_URL", "s3://backups/a/b"),
                ("AWS_ACCESS_KEY_ID", "test"),
                ("AWS_SECRET_ACCESS_KEY", "test-secret"),
                ("SSL_CERT_FILE", tls.ca_file.to_str().unwrap()),
                ("AWS_ENDPOINT_URL_S3", &format!("https://127.0.0.1:{}", ports[8])),
            ]
            .map(|(name, value)| (name, value.to_owned()))
            .into();
            let mut command = Command::new(&weed);
            command.args([
                "server",
                "-s3",
                "-dir=.",
                "-ip=127.0.0.1",
                "-s3.port.iceberg=0",
                "-master.telemetry=false",
                "-master.peers=none",
                "-volume.max=50",
            ]);
            command.arg(format!("-s3.cert.file={}", tls.cert_file.display()));
            command.arg(format!("-s3.key.file={}", tls.key_file.display()));
            for (service, ports) in ["master", "volume", "filer", "s3"].iter().zip(ports.chunks(2))
            {
                command.args([
                    format!("-{service}.port={}", ports[0]),
                    format!("-{service}.port.grpc={}", ports[1]),
                ]);
            }
            server = Some(Process::silent(command.current_dir(dir).envs(env.clone())));
            until("SeaweedFS listens", async || {
                TcpStream::connect(("127.0.0.1", ports[6])).await.ok()
            })
            .await;
            let addresses = [
                format!("-master=127.0.0.1:{}.{}", ports[0], ports[1]),
                format!("-filer=127.0.0.1:{}.{}", ports[4], ports[5]),
            ];
            let mut shell = Command::new(weed)
                .arg("shell")
                .args(addresses)
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()
                .unwrap();
            shell.stdin.take().unwrap().write_all(b"s3.bucket.create -name backups\n").unwrap();
            assert!(shell.wait().unwrap().success());
            start_proxy(ports[8], ports[6], fault.subscribe());
        } else if let Some(modules) = env::var_os("E2E_AZURITE") {
            let ports = free_ports(2);
            server = Some(azurite::start(modules.as_ref(), &dir, ports[0]).await);
            env = azurite::variables(ports[1]);
            start_proxy(ports[1], ports[0], fault.subscribe());
        }
        let destination = Self { env, fault, _server: server };
        (0..3).for_each(|index| destination.configure(servers, index));
        servers.start_all().await;
        until_archived(servers).await;
        destination
    }

    fn configure(&self, servers: &mut Servers, index: usize) {
        self.env.iter().for_each(|(name, value)| servers.set_env(index, name, value.clone()));
    }
}

fn start_proxy(from: u16, to: u16, fault: tokio::sync::watch::Receiver<Fault>) {
    std::thread::spawn(move || run(proxy(from, to, fault)));
}

async fn proxy(from: u16, to: u16, fault: tokio::sync::watch::Receiver<Fault>) {
    let listener = TcpListener::bind(("127.0.0.1", from)).await.unwrap();
    while let Ok((mut client, _)) = listener.accept().await {
        let mut fault = fault.clone();
        tokio::task::spawn_local(async move {
            let mut server = TcpStream::connect(("127.0.0.1", to)).await.ok()?;
            client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
            let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
            loop {
                let (read, is_response) = tokio::select! {
                    read = client.read(&mut request) => (read.ok()?, false),
                    read = server.read(&mut response) => (read.ok()?, true),
                };
                let fault = *fault.wait_for(|it| *it != Fault::Stall).await.ok()?;
                if read == 0
                    || fault == Fault::Reset
                    || (fault == Fault::LoseResponses && is_response)
                {
                    return Some(());
                }
                let (to, bytes) =
                    if is_response { (&mut client, &response) } else { (&mut server, &request) };
                to.write_all(&bytes[..read]).await.ok()?;
            }
        });
    }
}

/// Performs a random write, and returns its revision.
async fn write(client: &mut Client, rng: &mut fastrand::Rng, lease: &Cell<i64>) -> Option<i64> {
    let (key, value) =
        (format!("{:03}", rng.u8(..)), rng.u32(..).to_string().repeat(rng.usize(..200)));
    let header = match rng.u8(..100) {
        0 => {
            lease.set(client.lease_grant(3600, None).await.ok()?.id());
            return None;
        }
        1 => client.lease_revoke(lease.get()).await.ok()?.take_header(),
        2..4 => client
            .delete(&key[..2], Some(DeleteOptions::new().with_prefix()))
            .await
            .ok()?
            .take_header(),
        4..20 => client
            .put(key, value, Some(PutOptions::new().with_lease(lease.get())))
            .await
            .ok()?
            .take_header(),
        20..40 => client
            .txn(Txn::new().and_then([TxnOp::put(key, value, None), TxnOp::put("last", "", None)]))
            .await
            .ok()?
            .take_header(),
        _ => client.put(key, value, None).await.ok()?.take_header(),
    };
    Some(header?.revision())
}

/// When each revision was acknowledged.
type Acknowledged = Rc<RefCell<BTreeMap<i64, Instant>>>;

async fn start_load(servers: &Servers) -> (JoinSet<()>, Acknowledged) {
    let (mut tasks, acknowledged) = (JoinSet::new(), Acknowledged::default());
    for number in 0..6 {
        let (mut client, acknowledged) =
            (servers.client(number % 3).await, Rc::clone(&acknowledged));
        tasks.spawn_local(async move {
            let (mut rng, lease) = (fastrand::Rng::with_seed(number as u64), Cell::new(0));
            loop {
                if let Some(revision) = Box::pin(write(&mut client, &mut rng, &lease)).await {
                    acknowledged.borrow_mut().entry(revision).or_insert_with(Instant::now);
                }
                time::sleep(Duration::from_millis(5)).await;
            }
        });
    }
    (tasks, acknowledged)
}

#[test]
fn fifty_random_points_match_the_cluster_after_kills_compactions_and_outages() {
    let _alone = alone();
    run(async {
        let (mut servers, mut rng) = (Servers::unstarted(), fastrand::Rng::with_seed(1));
        ["--archive-interval=500ms", "--archive-snapshot-interval=8s"]
            .iter()
            .for_each(|flag| servers.set_flag(flag));
        let destination = Destination::start(&mut servers).await;
        let ((load, _), mut states) = (start_load(&servers).await, BTreeMap::new());
        for round in 0..18 {
            let outages = [Fault::Reset, Fault::Stall, Fault::LoseResponses];
            destination.fault.send_replace(if round % 3 == 1 {
                outages[round / 3 % 3]
            } else {
                Fault::None
            });
            for _ in 0..8 {
                time::sleep(Duration::from_millis(rng.u64(50..400))).await;
                let response = json(&servers, "get '' --prefix -w json");
                states.extend(
                    response
                        .map(|it| (it["header"]["revision"].as_i64().unwrap(), it["kvs"].clone())),
                );
            }
            let (leader, revision) = (servers.leader().await, *states.keys().next_back().unwrap());
            servers
                .client(leader)
                .await
                .compact(revision, Some(CompactionOptions::new().with_physical()))
                .await
                .unwrap();
            if round == 9 {
                let new = servers.make_joiner();
                destination.configure(&mut servers, new);
                servers.add_member(new).await;
                servers.remove_member(leader).await;
                servers.kill(leader);
            } else if round % 2 == 0 {
                servers.kill(leader);
                servers.start(leader);
                servers.until_ready(leader).await;
            }
        }
        drop(load);
        servers.command("put end 1").unwrap();
        until_archived(&servers).await;
        eprintln!("{}", servers.command("archive verify").unwrap());
        let [(_, ranges)] = &timelines(&servers)[..] else {
            panic!("the timeline was not continued")
        };
        let sampled = states.len();
        // A member that restarts after a compaction lacks its history, which may cause a gap.
        states.retain(|revision, _| {
            ranges.iter().any(|[first, last]| (first..=last).contains(&revision))
        });
        assert!(
            50.max(sampled * 2 / 3) <= states.len(),
            "only {} of {sampled} points are restorable",
            states.len()
        );
        for (revision, keys) in rng.choose_multiple(states, 50) {
            let copy = restored(
                &servers,
                &format!("archive restore --revision {revision} --bump-revision 0"),
            )
            .await;
            assert!(state(&copy, "") == (revision, keys), "revision {revision} differs");
        }
    });
}

/// Returns the periods in which a clock was wrong.
async fn inject_faults(
    servers: &mut Servers,
    destination: &Destination,
    clocks: &[WallClock],
    rng: &mut fastrand::Rng,
) -> Vec<std::ops::Range<Instant>> {
    let mut steps = Vec::new();
    for round in 0..16 {
        // Each outage spans two rounds.
        let outages = [Fault::Reset, Fault::Stall, Fault::LoseResponses, Fault::Reset];
        destination.fault.send_replace(if round % 4 < 2 {
            outages[round / 4]
        } else {
            Fault::None
        });
        let (leader, step_began) = (servers.leader().await, Instant::now());
        let error = [(1, 365 * 86_400), (6, -30), (11, -30 * 86_400), (14, 40)]
            .iter()
            .find(|it| it.0 == round)
            .map(|it| it.1);
        clocks[leader].set(error.unwrap_or(0));
        time::sleep(Duration::from_millis(rng.u64(3_000..6_000))).await;
        let victims = match round {
            4 | 12 => vec![0, 1, 2],
            _ if round % 3 == 0 => vec![leader],
            _ => vec![(leader + 1) % 3],
        };
        victims.iter().for_each(|index| servers.kill(*index));
        victims.iter().for_each(|index| servers.start(*index));
        for index in victims {
            servers.until_ready(index).await;
        }
        clocks[leader].set(0);
        steps.extend(error.map(|_| step_began..Instant::now()));
    }
    steps
}

#[test]
fn fifty_times_select_a_recent_state_after_kills_outages_and_clock_steps() {
    const TOLERANCE: Duration = Duration::from_secs(5);
    let _alone = alone();
    run(async {
        let (mut servers, mut rng) = (Servers::unstarted(), fastrand::Rng::with_seed(2));
        servers.set_flag("--archive-snapshot-interval=15s");
        let clocks = Vec::from_iter((0..3).map(|index| WallClock::of(&mut servers, index)));
        assert_eq!(clocks.len(), 3, "this test needs a C compiler");
        let destination = Destination::start(&mut servers).await;
        let (load, acknowledged) = start_load(&servers).await;
        let (began, began_on_wall) = (Instant::now(), SystemTime::now());
        let steps = inject_faults(&mut servers, &destination, &clocks, &mut rng).await;
        drop(load);
        let span = began.elapsed();
        servers.command("put end 1").unwrap();
        until_archived(&servers).await;
        let (mut outside, mut refused) = (0, 0);
        for number in 0..50 {
            let offset = span.mul_f64((f64::from(number) + rng.f64()) / 50.0);
            let (at, time) =
                (began + offset, chrono::DateTime::<chrono::Utc>::from(began_on_wall + offset));
            let is_outside = !steps.iter().any(|step| step.contains(&at));
            outside += u32::from(is_outside);
            let command = format!("archive restore --bump-revision 0 --time {}", time.to_rfc3339());
            if let Err(error) =
                servers.command(&format!("archive export out --time {}", time.to_rfc3339()))
            {
                assert!(!is_outside && error.contains("candidates"), "{offset:?}: {error}");
                refused += 1;
                continue;
            }
            let (revision, keys) = state(&restored(&servers, &command).await, "");
            assert!(
                keys == state(&servers, &format!("--rev {revision}")).1,
                "revision {revision} differs"
            );
            let acknowledged = acknowledged.borrow();
            let missed = acknowledged.range(revision + 1..).map(|(_, at)| *at).min();
            assert!(
                missed.is_none_or(|it| at < it + TOLERANCE),
                "{offset:?}: revision {revision} is too old"
            );
            // Each client has a write in flight, and may have lost the response to another.
            let last = acknowledged
                .iter()
                .filter(|(_, it)| **it <= at)
                .map(|(revision, _)| *revision)
                .max();
            assert!(
                revision <= last.unwrap_or(1) + 12,
                "{offset:?}: revision {revision} is after {last:?}"
            );
        }
        eprintln!("{outside} of 50 times are outside the clock steps, and {refused} were refused");
        assert!(30 <= outside);
    });
}

#[test]
fn destroying_all_members_loses_at_most_ten_seconds_with_default_settings() {
    let _alone = alone();
    run(async {
        let mut servers = Servers::unstarted();
        let _destination = Destination::start(&mut servers).await;
        let (load, acknowledged) = start_load(&servers).await;
        time::sleep(Duration::from_millis(14_700)).await;
        (0..3).for_each(|index| servers.kill(index));
        let destroyed_at = Instant::now();
        drop(load);
        (0..3).for_each(|index| fs::remove_dir_all(servers.data_dir(index)).unwrap());

        restore_into(&servers, &servers, "archive restore");
        servers.start_all().await;
        let revision = state(&servers, "").0 - 1_000_000_000;
        let lost =
            acknowledged.borrow().range(revision + 1..).map(|(_, at)| destroyed_at - *at).max();
        eprintln!("restored {revision} revisions, and lost the last {lost:?}");
        assert!(100 < revision && lost < Some(Duration::from_secs(10)));
        until_archived(&servers).await;
        assert_eq!(timelines(&servers).len(), 2);
    });
}
