//! The subcommands of `kontiki dev`, which control a running cluster from another terminal.

use std::{
    io::{self, Write as _},
    path::Path,
    time::{Duration, Instant},
};

use clap::Subcommand;
use kontiki_server::proto::{
    etcdserverpb::{
        Member, MemberAddRequest, MemberListRequest, MemberListResponse, MemberRemoveRequest,
    },
    kontikipb::MemberReplaceRequest,
};
use tokio::time;
use tonic::Status;

use super::{
    cluster::{Fault, ServerInfo, program_name},
    control::{ControlRequest, send_request},
    data_dir_flag,
    majority::{Shortage, Voters, responds},
};
use crate::{
    client::{self, Connection},
    failure::Failure,
};

/// The time limit for a server to catch up or to stop. It allows for copying a large store.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long `start` waits for a server to respond. The value is an estimate: most servers need less
/// than a second.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The time limit for a removed server to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Subcommand)]
pub(super) enum DevCommand {
    /// Add a server to the running cluster
    Add,
    /// Delete a server's data and replace it with a new member
    Replace {
        /// Server name, such as n1
        name: String,
    },
    /// Remove a server from the cluster
    Remove {
        /// Server name, such as n1
        name: String,
    },
    /// Kill a server with SIGKILL
    Kill {
        /// Server name, such as n1
        name: String,
        /// Proceed even if the cluster would lose quorum
        #[arg(long)]
        force: bool,
    },
    /// Stop a server gracefully
    Stop {
        /// Server name, such as n1
        name: String,
        /// Proceed even if the cluster would lose quorum
        #[arg(long)]
        force: bool,
    },
    /// Suspend a server with SIGSTOP
    Pause {
        /// Server name, such as n1
        name: String,
    },
    /// Partition a server from its peers; clients can still reach it
    CutOff {
        /// Server name, such as n1
        name: String,
    },
    /// Simulate a full disk on a server, without using disk space
    FillDisk {
        /// Server name, such as n1
        name: String,
    },
    /// Restart a killed or stopped server, or clear its injected faults
    Start {
        /// Server name, such as n1
        name: String,
    },
}

/// Runs a subcommand against the cluster in `data_dir`.
pub(super) async fn run(order: DevCommand, data_dir: &Path) -> Result<(), Failure> {
    let mut steps =
        Steps { data_dir, servers: send_request(data_dir, &ControlRequest::List).await? };
    match order {
        DevCommand::Add => steps.add().await,
        DevCommand::Replace { name } => steps.replace(&name).await,
        DevCommand::Remove { name } => steps.remove(&name).await,
        DevCommand::Kill { name, force } => {
            steps.check_can_stop(&name, force).await?;
            steps.order(ControlRequest::Kill(name.clone())).await?;
            print_line(&format!(
                "{name} was killed; restart it with: {}",
                steps.start_command(&name)
            ))
        }
        DevCommand::Stop { name, force } => {
            steps.check_can_stop(&name, force).await?;
            steps.order(ControlRequest::Stop(name.clone())).await?;
            steps.until_stopped(&name).await?;
            print_line(&format!(
                "{name} has stopped; restart it with: {}",
                steps.start_command(&name)
            ))
        }
        DevCommand::Pause { name } => steps.inject_fault(&name, Fault::Paused, "is paused").await,
        DevCommand::CutOff { name } => {
            steps.inject_fault(&name, Fault::CutOff, "is partitioned from its peers").await
        }
        DevCommand::FillDisk { name } => {
            steps.inject_fault(&name, Fault::DiskFull, "is simulating a full disk").await
        }
        DevCommand::Start { name } => {
            steps.order(ControlRequest::Start(name.clone())).await?;
            steps.until_started(&name).await
        }
    }
}

struct Steps<'a> {
    data_dir: &'a Path,
    servers: Vec<ServerInfo>,
}

impl Steps<'_> {
    async fn order(&mut self, order: ControlRequest) -> Result<(), Failure> {
        self.servers = send_request(self.data_dir, &order).await?;
        Ok(())
    }

    async fn inject_fault(&mut self, name: &str, fault: Fault, is: &str) -> Result<(), Failure> {
        self.order(ControlRequest::Fault(name.to_owned(), fault)).await?;
        print_line(&format!("{name} {is}; clear the fault with: {}", self.start_command(name)))
    }

    fn known(&self, name: &str) -> Result<&ServerInfo, Failure> {
        let info = self.servers.iter().find(|info| info.name == name);
        info.ok_or_else(|| {
            let known: Vec<&str> = self.servers.iter().map(|info| info.name.as_str()).collect();
            Failure::new(format!("unknown server {name}; expected one of {}", known.join(", ")))
        })
    }

    fn start_command(&self, name: &str) -> String {
        format!("{} dev start {name}{}", program_name(), data_dir_flag(self.data_dir))
    }

    /// Fails if a server is unknown or, unless forced, if stopping it would lose quorum.
    async fn check_can_stop(&self, name: &str, is_forced: bool) -> Result<(), Failure> {
        self.known(name)?;
        if is_forced {
            return Ok(());
        }
        let voters = Voters::query(&self.servers).await.with_dead(name);
        voters.check(name).map_err(|shortage| {
            let advice = self.advice(&shortage);
            Failure::new(format!(
                "stopping {name} would leave {shortage}; run {advice} first, or pass --force"
            ))
        })
    }

    fn advice(&self, shortage: &Shortage) -> String {
        format!("`{}`", shortage.advice(&data_dir_flag(self.data_dir)))
    }

    async fn add(&mut self) -> Result<(), Failure> {
        let voters = Voters::query(&self.servers).await;
        voters.check("").map_err(|shortage| {
            Failure::new(format!(
                "cannot add a server: {shortage}; run {} first",
                self.advice(&shortage)
            ))
        })?;
        let planned = send_request(self.data_dir, &ControlRequest::Plan).await?;
        let info = planned
            .first()
            .ok_or_else(|| Failure::new("no ports are available for another server"))?;
        let mut cluster = self.client(None).await?;
        let urls = vec![info.peer_url.clone()];
        let add = MemberAddRequest { peer_ur_ls: urls, is_learner: false };
        let added = cluster.member_add(add).await.map_err(rejected)?;
        let id = added.member.map_or(0, |member| member.id);
        print_line(&format!("added {} as a learner; starting it", info.name))?;
        self.order(ControlRequest::Join(info.name.clone())).await?;
        self.until_voter(&info.name, id).await
    }

    async fn replace(&mut self, name: &str) -> Result<(), Failure> {
        let (endpoint, url) = {
            let info = self.known(name)?;
            (info.endpoint.clone(), info.peer_url.clone())
        };
        let voters = Voters::query(&self.servers).await.with_dead(name);
        voters.check(name).map_err(|shortage| {
            let advice = self.advice(&shortage);
            Failure::new(format!("replacing {name} would leave {shortage}; run {advice} first"))
        })?;
        let list = self.members(Some(name)).await?;
        let old = id_at(&list, &url)
            .ok_or_else(|| Failure::new(format!("{name} is not a member of the cluster")))?;
        let asked = self.data_nodes().find(|info| info.is_running && info.endpoint != endpoint);
        let asked = asked.ok_or_else(|| Failure::new("no other server is running"))?;
        let asked = asked.endpoint.clone();
        self.order(ControlRequest::Kill(name.to_owned())).await?;
        let start = self.start_command(name);
        let id = replace(&asked, old).await.map_err(|failure| {
            Failure::new(format!(
                "{failure}; {name} was stopped and its data is intact; restart it with: {start}"
            ))
        })?;
        print_line(&format!(
            "killed {name}; starting its replacement with an empty data directory"
        ))?;
        self.order(ControlRequest::Join(name.to_owned())).await?;
        self.until_voter(name, id).await
    }

    async fn remove(&mut self, name: &str) -> Result<(), Failure> {
        let url = self.known(name)?.peer_url.clone();
        let voters = Voters::query(&self.servers).await;
        // Both configurations need a quorum: the old one to commit the change, and the new one to
        // continue.
        voters.check("").and_then(|()| voters.without(name).check(name)).map_err(|shortage| {
            let advice = self.advice(&shortage);
            Failure::new(format!("cannot remove {name}: {shortage}; run {advice} first"))
        })?;
        let list = self.members(Some(name)).await?;
        if let Some(id) = id_at(&list, &url) {
            let mut client = self.client(Some(name)).await?;
            client.member_remove(MemberRemoveRequest { id }).await.map_err(rejected)?;
            // The server transfers leadership and exits. If it does not, the next step kills it.
            drop(time::timeout(EXIT_TIMEOUT, self.until_stopped(name)).await);
        }
        self.order(ControlRequest::Forget(name.to_owned())).await?;
        print_line(&format!(
            "{name} was removed; its data remains in {}/{name}",
            self.data_dir.display()
        ))
    }

    fn data_nodes(&self) -> impl Iterator<Item = &ServerInfo> {
        self.servers.iter().filter(|info| !info.is_witness)
    }

    /// Connects to any reachable data node other than `except`.
    async fn client(&self, except: Option<&str>) -> Result<Connection, Failure> {
        let mut last = Failure::new("no other server is running");
        for info in self.data_nodes().filter(|info| Some(info.name.as_str()) != except) {
            match super::connect(&info.endpoint, DIAL_TIMEOUT).await {
                Ok(client) => return Ok(client),
                Err(failure) => last = failure,
            }
        }
        Err(last)
    }

    async fn members(&self, except: Option<&str>) -> Result<MemberListResponse, Failure> {
        let mut client = self.client(except).await?;
        client.member_list(MemberListRequest::default()).await.map_err(rejected)
    }

    async fn until_voter(&mut self, name: &str, id: u64) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            self.check_running(name).await?;
            if let Ok(list) = self.members(Some(name)).await
                && list.members.iter().any(|member| member.id == id && !member.is_learner)
            {
                return print_line(&format!("{name} has caught up and is now a voter"));
            }
            time::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new(format!(
            "{name} did not catch up within {TIMEOUT:?} and remains a learner until it does; see \
             {}/{name}.log",
            self.data_dir.display()
        )))
    }

    /// Waits until a started server responds or exits.
    async fn until_started(&mut self, name: &str) -> Result<(), Failure> {
        let endpoint = self.known(name)?.endpoint.clone();
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            self.check_running(name).await?;
            if responds(&endpoint).await {
                return print_line(&format!("{name} is ready"));
            }
            time::sleep(POLL_INTERVAL).await;
        }
        let log = self.data_dir.join(format!("{name}.log"));
        print_line(&format!("{name} is running but not ready yet; see {}", log.display()))
    }

    /// Fails with the server's last log message if it has exited.
    async fn check_running(&mut self, name: &str) -> Result<(), Failure> {
        self.order(ControlRequest::List).await?;
        let info = self.known(name)?;
        match &info.ended {
            Some(ended) => {
                Err(Failure::new(format!("{ended}; see {}/{name}.log", self.data_dir.display())))
            }
            None => Ok(()),
        }
    }

    async fn until_stopped(&mut self, name: &str) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        while self.known(name)?.is_running {
            if deadline < Instant::now() {
                return Err(Failure::new(format!("{name} did not stop within {TIMEOUT:?}")));
            }
            time::sleep(POLL_INTERVAL).await;
            self.order(ControlRequest::List).await?;
        }
        Ok(())
    }
}

fn id_at(list: &MemberListResponse, url: &str) -> Option<u64> {
    let has_url = |member: &&Member| member.peer_ur_ls.iter().any(|at| at == url);
    // If two members share the URL during a replacement, the first is the one being replaced.
    list.members.iter().find(has_url).map(|member| member.id)
}

/// Replaces the member `old` with a new one at the same URLs, and returns the new ID.
async fn replace(endpoint: &str, old: u64) -> Result<u64, Failure> {
    let mut client = super::connect(endpoint, DIAL_TIMEOUT).await?;
    let request = MemberReplaceRequest::new(old, Vec::new());
    let added = client.member_replace(request).await.map_err(rejected)?;
    Ok(added.member.map_or(0, |member| member.id))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn rejected(status: Status) -> Failure {
    Failure::new(client::describe(&status))
}

fn print_line(text: &str) -> Result<(), Failure> {
    Ok(writeln!(io::stdout(), "{text}")?)
}
