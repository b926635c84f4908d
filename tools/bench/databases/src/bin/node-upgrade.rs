//! Upgrades standalone nodes and hosts from a release under load, and rolls them back. `.ci/run upgrade`
//! builds this file against both libraries.

use std::{
    collections::BTreeMap,
    env,
    io::{self, BufRead as _, BufReader, Lines},
    path::Path,
    process::{self, Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use kontiki::{
    Application, Context, EntryId, Host, Raft, SessionError, StateMachine, Typed,
    session::SessionLimits,
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const NODE_PORT: u64 = 19_260;
const HOST_PORT: u64 = 19_270;
const GROUPS: [u64; 3] = [1, 2, 3];
const TIME_LIMIT: Duration = Duration::from_mins(1);
const PAUSE: Duration = Duration::from_millis(10);

/// Each step lasts until the restarted process has finished this many rounds of writes.
const STEP_ROUNDS: u64 = 30;

/// The process that each step restarts, and whether it then runs this tree.
const STEPS: [(u64, bool); 7] =
    [(1, true), (2, true), (2, false), (2, true), (3, true), (1, false), (1, true)];

/// How many commands of each process are applied.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counts(BTreeMap<u32, u64>);

impl Counts {
    fn add(&mut self, writer: u32) -> u64 {
        *self.0.entry(writer).and_modify(|count| *count += 1).or_insert(1)
    }
}

impl Application for Counts {
    type Command = u32;
    type Response = u64;

    fn apply(&mut self, writer: u32, _: &Context) -> u64 {
        self.add(writer)
    }
}

/// The same with commands of bytes. The release does not log the evictions of its sessions.
#[derive(Default)]
struct Plain(Counts);

impl StateMachine for Plain {
    type Response = u64;
    type Snapshot = Vec<u8>;

    fn apply(&mut self, command: kontiki::Command<'_>) -> u64 {
        self.0.add(serde_json::from_slice(command.data).expect("a process has encoded its ID"))
    }

    fn snapshot(&mut self) -> io::Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.0)?)
    }

    fn restore(&mut self, _: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0 = serde_json::from_reader(from)?;
        Ok(())
    }
}

fn main() -> Outcome {
    let args: Vec<String> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", id, dir] => {
            tokio::runtime::Runtime::new()?.block_on(serve(id.parse()?, Path::new(dir)))
        }
        [released, current] => upgrade(released, current),
        _ => Err("usage: node-upgrade RELEASED_BUILD CURRENT_BUILD".into()),
    }
}

fn peers(base: u64) -> [(u64, String); 3] {
    [1, 2, 3].map(|id| (id, format!("127.0.0.1:{}", base + id)))
}

/// Writes to the node and to each group, and prints their states after each round.
async fn serve(id: u64, dir: &Path) -> Outcome {
    let node = Raft::builder(id, Plain::default())
        .data_dir(dir.join("node"))
        .bootstrap(peers(NODE_PORT))
        .sessions()
        .session_limits(SessionLimits { session_count_max: 50, ..SessionLimits::default() })
        .start()
        .await?;
    let host = Host::builder(id).data_dir(dir.join("host")).peers(peers(HOST_PORT));
    let host = host.machines("counts", |_| Ok(Typed::new(Counts::default()))).start().await?;
    let mut groups: Vec<Raft<Typed<Counts>>> = Vec::new();
    for group in GROUPS {
        groups.push(timeout(TIME_LIMIT, open(&host, group, group == id)).await?);
    }
    for round in 1.. {
        let states = timeout(TIME_LIMIT, write(&node, &groups, round)).await??;
        println!("{}", serde_json::to_string(&states)?);
        if round % STEP_ROUNDS == STEP_ROUNDS / 2 {
            node.snapshot_now().await?;
            groups[0].snapshot_now().await?;
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn open(host: &Host, group: u64, creates: bool) -> Raft<Typed<Counts>> {
    loop {
        let opened = match host.open(group).await {
            Err(_) if creates => host.create(group, "counts", [1, 2, 3]).await,
            opened => opened,
        };
        match opened {
            Ok(raft) => return raft,
            Err(_) => sleep(PAUSE).await, // the other hosts are starting
        }
    }
}

/// Fails unless each command is applied exactly once.
async fn write(
    node: &Raft<Plain>,
    groups: &[Raft<Typed<Counts>>],
    round: u64,
) -> Outcome<Vec<Counts>> {
    let writer = process::id();
    // A session for each command makes the table evict the oldest ones.
    let mut state = loop {
        let result = node.session().await?.propose(writer.to_string()).await;
        let state = read(async || node.read(|plain| plain.0.clone()).await).await;
        match result {
            Err(SessionError::Expired) if state.0.get(&writer) < Some(&round) => {}
            Ok(_) | Err(SessionError::Expired) => break vec![state],
            Err(error) => return Err(error.into()),
        }
    };
    for group in groups {
        group.execute(writer).await?;
        state.push(read(async || group.read(|counts| Counts::clone(counts)).await).await);
    }
    match state.iter().map(|counts| counts.0.get(&writer)).find(|count| *count != Some(&round)) {
        Some(count) => Err(format!("{count:?} commands are applied in round {round}").into()),
        None => Ok(state),
    }
}

/// A read fails while there is no leader.
async fn read<E>(attempt: impl AsyncFn() -> Result<Counts, E>) -> Counts {
    loop {
        match attempt().await {
            Ok(counts) => return counts,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    rounds: u64,
}

impl Process {
    fn start(program: &str, id: u64, dir: &Path) -> Outcome<Self> {
        let mut command = Command::new(program);
        command.args(["serve", &id.to_string()]).arg(dir.join(id.to_string()));
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("it has no output")?).lines();
        Ok(Self { child, lines, rounds: 0 })
    }

    /// Returns its ID and its acknowledged rounds.
    fn kill(mut self) -> Outcome<(u32, u64)> {
        self.child.kill()?;
        Ok((self.child.id(), self.rounds + self.lines.by_ref().count() as u64))
    }

    /// Returns the first states in which the writer `newest` has finished a step.
    fn await_step(&mut self, newest: u32) -> Outcome<Vec<Counts>> {
        loop {
            let line = self.lines.next().ok_or("a process has exited")??;
            self.rounds += 1;
            let states: Vec<Counts> = serde_json::from_str(&line)?;
            if states.iter().all(|counts| Some(&STEP_ROUNDS) <= counts.0.get(&newest)) {
                return Ok(states);
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn upgrade(released: &str, current: &str) -> Outcome {
    let dir = tempfile::tempdir()?;
    let start = |id, program| Process::start(program, id, dir.path());
    let mut running = BTreeMap::new();
    for id in 1..=3 {
        running.insert(id, start(id, released)?);
    }
    let mut killed = Vec::new();
    check_step(&mut running, 3, &killed)?;
    for (id, is_current) in STEPS {
        killed.push(running.remove(&id).ok_or("there is no such process")?.kill()?);
        running.insert(id, start(id, if is_current { current } else { released })?);
        check_step(&mut running, id, &killed)?;
    }
    let rounds: u64 = killed.iter().map(|(_, rounds)| rounds).sum();
    println!("nodes and hosts have kept the {rounds} rounds of {} processes", killed.len());
    Ok(())
}

/// Checks that every copy has what the `killed` writers were acknowledged, and at most one more command.
fn check_step(running: &mut BTreeMap<u64, Process>, newest: u64, killed: &[(u32, u64)]) -> Outcome {
    let newest = running[&newest].child.id();
    for (id, process) in running {
        for counts in process.await_step(newest)? {
            for &(writer, rounds) in killed {
                let count = counts.0.get(&writer).copied().unwrap_or(0);
                if !(rounds..=rounds + 1).contains(&count) {
                    return Err(format!("process {id} has {count} of {rounds} commands").into());
                }
            }
        }
    }
    Ok(())
}
