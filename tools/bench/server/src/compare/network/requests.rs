//! Times single requests to an otherwise idle cluster. All results are milliseconds.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use crate::{
    Result,
    compare::{stopwatch::milliseconds_since, summary::median},
    protocol::{blocking::Client, etcd},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const SAMPLES_PER_SECOND: f64 = 2.0;
const WATCHES: usize = 100;

/// The user, password and role.
const ROOT: &[u8] = b"root";

/// Repeats a request, and returns its median latency.
#[derive(Clone, Copy)]
pub(in crate::compare) struct Sampler {
    /// The value of `--seconds`.
    pub(in crate::compare) seconds: f64,
    /// The time of one round trip and one sync.
    pub(in crate::compare) commit_time: Duration,
}

impl Sampler {
    pub(super) fn put(self, endpoint: SocketAddr) -> Result<f64> {
        let mut client = Client::connect(endpoint, TIMEOUT)?;
        self.repeat(|| self.time(|| put(&mut client, &random_bytes(256))))
    }

    pub(super) fn large_put(self, endpoint: SocketAddr) -> Result<f64> {
        let mut client = Client::connect(endpoint, TIMEOUT)?;
        // Lets adaptive flow control windows grow, as on a long-lived connection.
        for _ in 0..3 {
            put(&mut client, &random_bytes(1_000_000))?;
        }
        self.repeat(|| {
            let value = random_bytes(1_000_000);
            self.time(|| put(&mut client, &value))
        })
    }

    pub(super) fn get(self, endpoint: SocketAddr) -> Result<f64> {
        let mut client = Client::connect(endpoint, TIMEOUT)?;
        let mut request = Vec::new();
        etcd::get(&mut request, b"key", false);
        self.repeat(|| self.time(|| client.request(etcd::RANGE, &request, |_| ())))
    }

    pub(super) fn time_to_live(self, endpoint: SocketAddr) -> Result<f64> {
        let mut session = Session::open(endpoint)?;
        self.repeat(|| self.time(|| session.time_to_live()))
    }

    pub(super) fn lock(self, endpoint: SocketAddr) -> Result<f64> {
        let mut session = Session::open(endpoint)?;
        self.repeat(|| self.time(|| session.lock(&lock_name())))
    }

    pub(super) fn unlock(self, endpoint: SocketAddr) -> Result<f64> {
        let mut session = Session::open(endpoint)?;
        self.repeat(|| {
            let key = session.lock(&lock_name())?;
            self.time(|| session.unlock(&key))
        })
    }

    /// Measures from the start of an unlock until a waiting client has the lock.
    pub(super) fn lock_handoff(self, endpoint: SocketAddr) -> Result<f64> {
        let mut holder = Session::open(endpoint)?;
        let mut waiter = Session::open(endpoint)?;
        self.repeat(|| {
            let name = lock_name();
            let key = holder.lock(&name)?;
            thread::scope(|scope| {
                let waiting = scope.spawn(|| waiter.lock(&name));
                // With the pause of `time`, this covers the waiter's write and reads.
                thread::sleep(4 * self.commit_time);
                self.time(|| {
                    holder.unlock(&key)?;
                    waiting.join().map_err(|_| "a lock thread panicked")?
                })
            })
        })
    }

    fn repeat(self, mut sample: impl FnMut() -> Result<f64>) -> Result<f64> {
        let mut samples = Vec::new();
        while (samples.len() as f64) < SAMPLES_PER_SECOND * self.seconds {
            samples.push(sample()?);
        }
        Ok(median(samples.into_iter()))
    }

    fn time<T>(self, request: impl FnOnce() -> Result<T>) -> Result<f64> {
        // Earlier messages must have arrived. The random part avoids a fixed phase to heartbeats.
        let quiet_time = self.commit_time.max(Duration::from_millis(10));
        thread::sleep(quiet_time.mul_f64(1.0 + fastrand::f64()));
        let start = Instant::now();
        request()?;
        Ok(milliseconds_since(start))
    }
}

/// A connection with a lease that outlasts the run.
struct Session {
    client: Client,
    lease: u64,
}

impl Session {
    fn open(endpoint: SocketAddr) -> Result<Self> {
        let mut client = Client::connect(endpoint, TIMEOUT)?;
        let mut request = Vec::new();
        etcd::lease_grant(&mut request, 3600);
        let (lease, _) = client.request(etcd::LEASE_GRANT, &request, etcd::lease)?;
        Ok(Self { client, lease })
    }

    fn time_to_live(&mut self) -> Result {
        let request = etcd::time_to_live_request(self.lease);
        let (_, ttl) = self.client.request(etcd::LEASE_TIME_TO_LIVE, &request, etcd::lease)?;
        // An unknown lease has a TTL of -1.
        if ttl.cast_signed() > 0 { Ok(()) } else { Err("the server lost a lease".into()) }
    }

    /// Returns the key that owns the lock.
    fn lock(&mut self, name: &str) -> Result<Vec<u8>> {
        self.client.request(etcd::LOCK, &etcd::lock_request(name, self.lease), etcd::key_or_token)
    }

    fn unlock(&mut self, key: &[u8]) -> Result {
        self.client.request(etcd::UNLOCK, &etcd::strings_request(&[key]), |_| ())
    }
}

fn lock_name() -> String {
    format!("lock/{:016x}", fastrand::u64(..))
}

fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::fill(&mut bytes);
    bytes
}

fn put(client: &mut Client, value: &[u8]) -> Result {
    let mut request = Vec::new();
    etcd::put(&mut request, b"put", value);
    client.request(etcd::PUT, &request, |_| ())
}

pub(super) fn enable_authentication(endpoint: SocketAddr) -> Result {
    let mut client = Client::connect(endpoint, TIMEOUT)?;
    client.request(etcd::USER_ADD, &etcd::strings_request(&[ROOT, ROOT]), |_| ())?;
    client.request(etcd::ROLE_ADD, &etcd::strings_request(&[ROOT]), |_| ())?;
    client.request(etcd::USER_GRANT_ROLE, &etcd::strings_request(&[ROOT, ROOT]), |_| ())?;
    client.request(etcd::AUTH_ENABLE, &[], |_| ())
}

/// Creates watches on one stream, as a client does when it starts, or from a revision when it resumes.
pub(super) fn create_watches(endpoint: SocketAddr, start_revision: u64) -> Result<f64> {
    let mut client = Client::connect(endpoint, TIMEOUT)?;
    client.authenticate(ROOT, ROOT)?;
    let keys: Vec<_> = (0..WATCHES).map(|number| format!("watch/{number}")).collect();
    let start = Instant::now();
    client.create_watches(&keys, start_revision)?;
    Ok(milliseconds_since(start))
}
