//! Checks that connection resets and one-way rejections do not depose a leader.
//!
//! Each peer port is behind a proxy. A closed proxy port refuses connections exactly like a process
//! that has exited. The leader's port and a follower's are never closed at the same time, so each link
//! works in at least one direction.

use std::{
    cell::RefCell,
    process::{Command, Stdio},
    rc::Rc,
    time::{Duration, Instant},
};

use kontiki_test_support::{Process, free_ports, servers::Servers};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::{JoinHandle, spawn_local},
    time::sleep,
};

use super::{Setup, writers::Writers};

/// Unlike `Links`, it does not look up who has connected. That takes longer than a peer may need to
/// reconnect, so the servers would conclude that the leader has exited.
struct Proxy {
    address: String,
    behind: u16,
    listener: Option<JoinHandle<()>>,
    connections: Rc<RefCell<Vec<JoinHandle<Option<()>>>>>,
}

impl Proxy {
    async fn set_open(&mut self, is_open: bool) {
        if let Some(listener) = self.listener.take_if(|_| !is_open) {
            listener.abort();
            drop(listener.await);
        }
        if is_open && self.listener.is_none() {
            let listener = TcpListener::bind(&self.address).await.unwrap();
            let (connections, behind) = (Rc::clone(&self.connections), self.behind);
            self.listener = Some(spawn_local(async move {
                while let Ok((incoming, _)) = listener.accept().await {
                    connections.borrow_mut().push(spawn_local(forward(incoming, behind)));
                }
            }));
        }
    }

    /// Resets each connection with the given probability. Returns their number.
    fn reset(&self, probability: f64) -> usize {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|it| !it.is_finished());
        let chosen = connections.iter().filter(|_| fastrand::f64() < probability);
        chosen.inspect(|it| it.abort()).count()
    }
}

async fn forward(mut incoming: TcpStream, behind: u16) -> Option<()> {
    let mut outgoing = TcpStream::connect(("127.0.0.1", behind)).await.ok()?;
    for stream in [&incoming, &outgoing] {
        stream.set_nodelay(true).and(stream.set_zero_linger()).ok()?;
    }
    copy_bidirectional(&mut incoming, &mut outgoing).await.map(drop).ok()
}

async fn term(servers: &Servers) -> u64 {
    servers.client(servers.leader().await).await.status().await.unwrap().raft_term()
}

pub(crate) async fn measure(setup: &Setup, seconds: usize) -> crate::Result {
    let (servers, mut proxies, mut children) = (setup.unstarted(3, &[]), Vec::new(), Vec::new());
    for (index, behind) in free_ports(3).into_iter().enumerate() {
        let address = servers.peer_url(index).replace("http://", "");
        let mut proxy = Proxy { address, behind, listener: None, connections: Rc::default() };
        proxy.set_open(true).await;
        proxies.push(proxy);
        let mut flags = servers.flags(index);
        flags.retain(|flag| !flag.starts_with("--listen-peer-urls"));
        flags.push(format!("--listen-peer-urls=http://127.0.0.1:{behind}"));
        // A server stops when its input closes.
        let mut command = Command::new(&setup.server.path);
        command.args(flags).stdin(Stdio::piped()).stderr(Stdio::null());
        children.push(Process::start(&mut command));
    }
    let (leader, first_term) = (servers.leader().await, term(&servers).await);
    let writers = Writers::start(&servers, 4).await;
    let (began, mut resets, mut rejections) = (Instant::now(), 0, 0);
    while began.elapsed().as_secs() < seconds as u64 {
        sleep(Duration::from_millis(fastrand::u64(100..600))).await;
        let (closes_leader, probability) = (fastrand::bool(), fastrand::f64() * 1.5);
        for (index, proxy) in proxies.iter_mut().enumerate() {
            let is_closed =
                if index == leader { closes_leader } else { !closes_leader && fastrand::bool() };
            proxy.set_open(!is_closed).await;
            rejections += usize::from(is_closed);
        }
        resets += proxies.iter().map(|proxy| proxy.reset(probability)).sum::<usize>();
    }
    let elections = term(&servers).await - first_term;
    println!(
        "{resets} resets and {rejections} one-way rejections in {seconds} s: {elections} elections, \
         {} writes",
        writers.count()
    );
    if elections == 0 { Ok(()) } else { Err("the resets caused an election".into()) }
}
