//! The `import` command: copies a live etcd or Kontiki cluster into this one.

use std::{collections::BTreeSet, io, path::PathBuf, rc::Rc};

use clap::Args;
use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::{self, LocalSet},
};

use super::copy::{
    Compared, Copy, FENCE, Follower, Heartbeat, Leases, OPS_MAX, Progress, Scope, Side, Stop, Task,
    Users, Writer, below, copy_users, is_alive,
};
use crate::{
    client::{
        ClientArgs, TlsArgs,
        commands::kv::prefix_end,
        output::{Answer, visible},
    },
    failure::Failure,
};

pub(in crate::client) const EXAMPLES: &str = "\
Copies keys, leases, users and roles from the source, then replicates new key changes continuously.
To cut over, stop all writers and press Ctrl-C. The import copies the remaining changes and verifies
every key. You can then point the clients at the new cluster.

To resume an interrupted import, rerun the same command.

Examples:
  kontiki import --from 10.0.0.1:2379,10.0.0.2:2379 --endpoints 10.0.1.1:2379
  kontiki import --from https://10.0.0.1:2379 --from-cacert ca.crt --from-user root
  kontiki import --from 10.0.0.1:2379 --prefix /app/     # copy only the keys under /app/
  kontiki import --from 10.0.0.1:2379 --once             # exit once the clusters match";

/// The limit on repair passes. Needing more means that another client writes to the destination.
const MENDINGS_MAX: u32 = 3;

/// The number of comparisons before reporting that clients still write to the source.
const COMPARISONS_MAX: u32 = 3;

#[derive(Args, Debug)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    source: SourceArgs,

    /// Copy only keys with this prefix, and no users or roles
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,

    /// Exit as soon as the clusters match, without waiting for Ctrl-C
    #[arg(long)]
    once: bool,

    /// Accept a non-empty destination, and delete keys that the source does not have
    #[arg(long)]
    overwrite: bool,
}

#[derive(Args, Debug)]
struct SourceArgs {
    /// Comma-separated endpoints of the source cluster
    #[arg(long, required = true, value_delimiter = ',', value_name = "HOST[:PORT]")]
    from: Vec<String>,

    /// CA certificate for verifying the source
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,

    /// Client certificate for the source
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,

    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,

    /// Skip certificate verification for the source
    #[arg(long)]
    from_insecure_skip_tls_verify: bool,

    /// User name for the source; must be root to copy users and roles
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,

    /// Password for --from-user
    #[arg(long, value_name = "PASSWORD", requires = "from_user")]
    from_password: Option<String>,
}

impl SourceArgs {
    fn client(&self, client: &ClientArgs) -> ClientArgs {
        let tls = TlsArgs::new(
            self.from_cacert.clone(),
            self.from_cert.clone(),
            self.from_key.clone(),
            self.from_insecure_skip_tls_verify,
        );
        client.for_cluster(
            self.from.clone(),
            self.from_user.clone(),
            self.from_password.clone(),
            tls,
        )
    }
}

pub(in crate::client) async fn import(
    args: ImportArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let interrupts = signal(SignalKind::interrupt())?;
    let progress = Rc::new(Progress::new());
    let work = Box::pin(async {
        let import = Import::begin(args, client, Rc::clone(&progress)).await?;
        let done = import.run(interrupts).await;
        import.heartbeat.end().await;
        done
    });
    let done = LocalSet::new().run_until(work).await;
    progress.end();
    let Done { header, compared, leases, users } = done?;
    let Compared { revision, keys, sums: [sum, _], .. } = compared;
    let mut words = format!(
        "The clusters match: {keys} keys and {leases} leases at revision {revision} of the \
         source\n\
         SHA-256 of keys, values and leases: {sum}"
    );
    words += &users.map(|users| what_users_need(&users)).unwrap_or_default();
    let answer = Answer::new(Some(header), words)
        .with("keys", &keys)
        .with("leases", &leases)
        .with("revision", &revision)
        .with("sha256", &sum)
        .with_line("Keys", keys)
        .with_line("Leases", leases)
        .with_line("Revision", revision)
        .with_line("SHA256", &sum);
    Ok(client.output(stdout).answer(&answer)?)
}

/// The manual steps that remain before authentication can be enabled at the destination.
fn what_users_need(users: &Users) -> String {
    let mut words = String::new();
    if !users.made.is_empty() {
        words += &format!(
            "\n\
             Passwords are not copied. Run `kontiki user passwd NAME` for each of these users: {}",
            users.made.iter().map(|name| visible(name)).collect::<Vec<_>>().join(", ")
        );
    }
    if users.is_without_root {
        words += "\nThe root user is not copied. Create it with `kontiki user add root`.";
    }
    if users.needs_auth_enabled {
        words += "\n\
             Authentication is enabled at the source. Run `kontiki auth enable` to enable it here.";
    }
    words
}

struct Done {
    /// Of the destination.
    header: pb::ResponseHeader,
    compared: Compared,
    leases: usize,
    users: Option<Users>,
}

struct Import {
    args: ImportArgs,
    copy: Copy,
    leases: Rc<Leases>,
    /// Excludes concurrent imports.
    heartbeat: Heartbeat,
    /// Whether this resumes an interrupted import.
    is_continued: bool,
}

impl Import {
    /// Connects to both clusters, and makes sure that the destination may be written to.
    async fn begin(
        args: ImportArgs,
        client: &ClientArgs,
        progress: Rc<Progress>,
    ) -> Result<Self, Failure> {
        let source = args.source.client(client);
        let from = Side::connect("the source", "--from-", source, Rc::clone(&progress)).await?;
        let to =
            Side::connect("the destination", "--", client.clone(), Rc::clone(&progress)).await?;
        let prefix = args.prefix.clone().into_bytes();
        let fence = below(&prefix, FENCE);
        let cluster = from.header(&fence).await?.cluster_id;
        let found = read(&to, &prefix, &fence).await?;
        let is_ours = found.fence.as_ref().is_some_and(|value| value.starts_with(&named(cluster)));
        if !args.overwrite && !is_ours && 0 < found.keys {
            return Err(occupied(&found, &args.prefix));
        }
        if 0 < found.keys && read(&from, &prefix, &fence).await?.keys == 0 {
            return Err(nothing_to_copy(&found, &args.prefix));
        }
        if let Some(id) = found.fence.as_deref().and_then(lease_of)
            && is_alive(&to, id).await?
        {
            return Err(Failure::new(
                "another import into the destination is in progress, so nothing was changed; wait \
                 for it to finish, or interrupt it and retry",
            ));
        }
        let heartbeat = Heartbeat::begin(&to).await?;
        let leases = Leases::new(Rc::clone(&from), Rc::clone(&to));
        let writer = Rc::new(Writer::new(Rc::clone(&to), Some(Rc::clone(&leases))));
        let value = [named(cluster), heartbeat.id.to_string().into()].concat();
        writer.put_fence(fence.clone().into(), value.clone().into()).await?;
        if read(&from, &prefix, &fence).await?.fence.is_some_and(|there| there == value) {
            writer.remove_fence().await?;
            heartbeat.end().await;
            return Err(Failure::usage("--from and --endpoints refer to the same cluster"));
        }
        let scope = Scope { from: prefix.clone(), to: prefix };
        let copy = Copy { from, to, scope, writer, is_additive: false, progress };
        Ok(Self { args, copy, leases, heartbeat, is_continued: is_ours })
    }

    async fn run(&self, mut interrupts: Signal) -> Result<Done, Failure> {
        let leases = Rc::clone(&self.leases);
        let keeper = task::spawn_local(async move { leases.keep().await });
        let mut made = BTreeSet::new();
        let mut mendings = 0;
        let compared = loop {
            let copied = unless_interrupted(&mut interrupts, self.copy_all(&mut made)).await;
            let revision = match copied {
                Err(Stop::Behind) => continue,
                Err(Stop::Failed(failure)) => return Err(failure),
                Ok(revision) => revision,
            };
            match self.follow(revision, &mut interrupts).await {
                Err(Stop::Behind) => {}
                Err(Stop::Failed(failure)) => return Err(failure),
                Ok(compared) if compared.different == 0 => break compared,
                Ok(compared) => {
                    mendings += 1;
                    self.mend(&compared, mendings)?;
                }
            }
        };
        let users = self.copy_users(&mut made).await?;
        self.leases.renew_all().await?;
        keeper.abort();
        self.copy.writer.remove_fence().await?;
        let header = self.copy.to.header(&below(&self.copy.scope.to, FENCE)).await?;
        Ok(Done { header, compared, leases: self.leases.count(), users })
    }

    /// Synchronizes the destination with one revision of the source, and returns that revision.
    async fn copy_all(&self, made: &mut BTreeSet<String>) -> Result<i64, Stop> {
        self.copy_users(made).await?;
        self.leases.follow(self.args.prefix.is_empty()).await?;
        self.leases.take_lost();
        let copied = self.copy.pass(0, Task::Copy, OPS_MAX).await?;
        let Compared { revision, keys, different, surplus, .. } = copied;
        let deleted = if surplus == 0 { String::new() } else { format!(", {surplus} deleted") };
        self.copy.progress.say(&format!(
            "{} of {keys} keys were copied{deleted}; the destination matches revision {revision} \
             of the source",
            different - surplus
        ));
        Ok(revision)
    }

    /// Replicates the source's writes until the cutover, then compares both clusters.
    async fn follow(&self, revision: i64, interrupts: &mut Signal) -> Result<Compared, Stop> {
        let mut follower = Follower::new(&self.copy, revision + 1, OPS_MAX);
        loop {
            if !self.args.once {
                self.copy
                    .progress
                    .say("Following the source. To cut over, stop all writers, then press Ctrl-C.");
                follower.follow(interrupts).await?;
            }
            let compared = self.compare(&mut follower);
            if let Some(compared) = unless_interrupted(interrupts, compared).await? {
                return Ok(compared);
            }
            self.copy
                .progress
                .say("The source changed during verification. Clients are still writing to it.");
        }
    }

    /// Compares both clusters at the source's latest revision. Returns `None` if the source keeps
    /// changing.
    async fn compare(&self, follower: &mut Follower<'_>) -> Result<Option<Compared>, Stop> {
        for _ in 0..COMPARISONS_MAX {
            let newest = self.newest().await?;
            follower.reach(newest).await?;
            let revision = follower.last().max(newest);
            let compared = self.copy.pass(revision, Task::Compare, 1).await?;
            if 0 < compared.different {
                return Ok(Some(compared));
            }
            let changes = follower.changes();
            follower.reach(self.newest().await?).await?;
            if follower.changes() == changes || self.args.once {
                self.leases.follow(self.args.prefix.is_empty()).await?;
                return if self.leases.take_lost() {
                    Err(Stop::Behind)
                } else {
                    Ok(Some(compared))
                };
            }
        }
        Ok(None)
    }

    /// The revision of the source.
    async fn newest(&self) -> Result<i64, Failure> {
        let key = below(&self.copy.scope.from, FENCE);
        Ok(self.copy.from.header(&key).await?.revision)
    }

    fn mend(&self, compared: &Compared, mendings: u32) -> Result<(), Failure> {
        let Compared { different, first, .. } = compared;
        let first = String::from_utf8_lossy(first.as_deref().unwrap_or_default()).into_owned();
        if MENDINGS_MAX < mendings {
            return Err(Failure::new(format!(
                "{different} keys still differ after repeated copies (first key: {first}); \
                 another client is writing to the destination; stop it and rerun the import"
            )));
        }
        self.copy
            .progress
            .say(&format!("{different} keys differ (first key: {first}); copying again"));
        Ok(())
    }

    /// Adds the created users to `made`.
    async fn copy_users(&self, made: &mut BTreeSet<String>) -> Result<Option<Users>, Failure> {
        if !self.args.prefix.is_empty() {
            return Ok(None);
        }
        let Some(users) = copy_users(&self.copy.from, &self.copy.to, self.is_continued).await?
        else {
            self.copy.progress.say(
                "Skipping users and roles: reading them requires root. Pass --from-user root to \
                 copy them.",
            );
            return Ok(None);
        };
        made.extend(users.made);
        Ok(Some(Users { made: made.clone(), ..users }))
    }
}

/// Runs work that an interrupt cancels.
async fn unless_interrupted<T>(
    interrupts: &mut Signal,
    work: impl Future<Output = Result<T, Stop>>,
) -> Result<T, Stop> {
    tokio::select! {
        done = work => done,
        _ = interrupts.recv() => Err(Stop::Failed(Failure::new(
            "interrupted before the copy was complete; rerun the same command to resume",
        ))),
    }
}

/// The prefix of the fence value. The ID of the import's [lease](Heartbeat) follows it.
fn named(cluster: u64) -> Vec<u8> {
    format!("copied from cluster {cluster:x}, by import ").into()
}

/// Parses the lease ID from a fence value.
fn lease_of(fence: &[u8]) -> Option<i64> {
    str::from_utf8(fence).ok()?.rsplit(' ').next()?.parse().ok()
}

struct Found {
    /// Excludes the fence.
    keys: i64,
    fence: Option<Vec<u8>>,
}

async fn read(side: &Side, prefix: &[u8], fence: &[u8]) -> Result<Found, Failure> {
    let first = if prefix.is_empty() { vec![0] } else { prefix.to_vec() };
    let all = pb::RangeRequest {
        key: first.into(),
        range_end: prefix_end(prefix).into(),
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let one = pb::RangeRequest { key: fence.to_vec().into(), ..pb::RangeRequest::default() };
    let [all, one] = [side.range(all).await?, side.range(one).await?];
    let fence = one.kvs.into_iter().next().map(|pair| pair.value.to_vec());
    Ok(Found { keys: all.count - i64::from(fence.is_some()), fence })
}

fn which(prefix: &str) -> String {
    if prefix.is_empty() { String::new() } else { format!(" under {prefix}") }
}

/// Guards against a mistyped address, which would delete all keys.
fn nothing_to_copy(found: &Found, prefix: &str) -> Failure {
    let (keys, which) = (found.keys, which(prefix));
    Failure::new(format!(
        "the source has no keys{which} but the destination has {keys}, so nothing was changed; \
         check --from, or delete the destination's keys first if it should be empty"
    ))
}

fn occupied(found: &Found, prefix: &str) -> Failure {
    let Found { keys, fence } = found;
    let which = which(prefix);
    let whose = match fence {
        Some(_) => " from an unfinished import of another cluster",
        None => "",
    };
    Failure::new(format!(
        "the destination already has {keys} keys{which}{whose}, so nothing was changed; use an \
         empty cluster or an unused --prefix, or pass --overwrite to replace these keys and \
         delete those that the source does not have"
    ))
}
