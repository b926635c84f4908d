//! The `import` command: copies a live etcd or Kontiki cluster into this one.

mod start;

use std::{io, path::PathBuf, rc::Rc};

use bytes::Bytes;
use clap::Args;
use kontiki_server::proto::etcdserverpb as pb;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::{self, LocalSet},
};

use super::copy::{
    Compared, Copied, Copy, FENCE, Follower, Heartbeat, Leases, OPS_MAX, Protection, Stop, Task,
    UserCopier, Users, below,
};
use crate::{
    client::{ClientArgs, TlsArgs},
    failure::Failure,
    output::{Answer, visible},
    progress::Progress,
};

pub(crate) const EXAMPLES: &str = "\
Copies keys, leases, users and roles from the source, then replicates new key changes continuously.
To cut over, stop all writers and press Ctrl-C. The import copies the remaining changes and verifies
every key. You can then point the clients at the new cluster.

A full import into an empty Kontiki cluster preserves all revisions, and verifies the history too.
Until it ends, that cluster is not ready: it rejects other writes, watches, linearizable reads and
backups. If the source requires authentication, the import enables it there for good. Any other
import assigns new revisions in the original order of creation.

To resume an interrupted import, rerun the same command.

Examples:
  kontiki import --from 10.0.0.1:2379,10.0.0.2:2379 --endpoints 10.0.1.1:2379
  kontiki import --from https://10.0.0.1:2379 --from-cacert ca.crt --from-user root
  kontiki import --from 10.0.0.1:2379 --prefix /app/     # copy only the keys under /app/
  kontiki import --from 10.0.0.1:2379 --once             # exit once the clusters match";

/// The limit on repair passes. Needing more means that another client writes to the destination.
const REPAIRS_MAX: u32 = 3;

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

    /// Fail instead of assigning new revisions; use this for Kubernetes
    #[arg(long, conflicts_with = "prefix")]
    require_revisions: bool,

    /// Copy keys that require authentication even if the destination does not, and the import cannot enable it
    #[arg(long)]
    allow_open_destination: bool,

    /// Has no effect, because an import never disables authentication
    #[arg(long, hide = true)]
    keep_auth: bool,

    /// End an unfinished import, so that the destination accepts writes with its incomplete data
    #[arg(long, conflicts_with_all = ["from", "prefix", "once", "overwrite", "require_revisions"])]
    abort: bool,
}

#[derive(Args, Debug)]
struct SourceArgs {
    /// Comma-separated endpoints of the source cluster
    #[arg(
        long,
        required_unless_present = "abort",
        value_delimiter = ',',
        value_name = "HOST[:PORT]"
    )]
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

pub(crate) async fn import(
    args: ImportArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let progress = Rc::new(Progress::new());
    if args.abort {
        return Ok(writeln!(stdout, "{}", Box::pin(start::abort(client, progress)).await?)?);
    }
    let interrupts = signal(SignalKind::interrupt())?;
    let work = Box::pin(async {
        let (import, users) = Box::pin(Import::begin(args, client, Rc::clone(&progress))).await?;
        let done = Box::pin(import.run(users, interrupts)).await;
        import.heartbeat.end().await;
        let done = done?;
        import.end_protection().await.map(|()| done)
    });
    let done = LocalSet::new().run_until(work).await;
    progress.end();
    let Done { header, compared, leases, users, has_revisions } = done?;
    let Compared { revision, keys, sum, .. } = compared;
    let mut words = format!(
        "The clusters match: {keys} keys and {leases} leases at revision {revision} of the \
         source\n\
         SHA-256 of keys, values and leases: {sum}"
    );
    words += if has_revisions {
        "\nAll revisions were preserved."
    } else {
        "\nThe keys have new revisions. Restart the clients that store revisions."
    };
    words += &users.map(|users| remaining_auth_steps(&users, client)).unwrap_or_default();
    let answer = Answer::new(Some(header), words)
        .with("keys", keys)
        .with("leases", leases)
        .with("revision", revision)
        .with("sha256", sum.as_str())
        .with("revisions_preserved", has_revisions)
        .with_line("Keys", keys)
        .with_line("Leases", leases)
        .with_line("Revision", revision)
        .with_line("SHA256", &sum);
    Ok(client.output(stdout).answer(&answer)?)
}

/// The state of authentication at the destination, and the manual steps that remain.
/// The commands name the destination, because the default endpoints may be those of the source.
fn remaining_auth_steps(users: &Users, destination: &ClientArgs) -> String {
    let mut at = format!("--endpoints {}", destination.endpoints.join(","));
    let mut words = String::new();
    if users.is_auth_enabled {
        at += " --user root";
        words += "\nAuthentication is enabled at the destination.";
    }
    if !users.without_password.is_empty() {
        words += &format!(
            "\n\
             Passwords are not copied. Run `kontiki user passwd NAME {at}` for each of these \
             users: {}",
            users.without_password.iter().map(visible).collect::<Vec<_>>().join(", ")
        );
    }
    if users.is_without_root {
        words +=
            &format!("\nThe root user is not copied. Create it with `kontiki user add root {at}`.");
    }
    if users.needs_auth_enabled {
        words += &format!(
            "\nAuthentication is enabled at the source. Run `kontiki auth enable {at}` to enable \
             it at the destination."
        );
    }
    words
}

struct Done {
    /// The destination's response header.
    header: pb::ResponseHeader,
    compared: Compared,
    leases: usize,
    users: Option<Users>,
    has_revisions: bool,
}

struct Import {
    args: ImportArgs,
    copy: Copy,
    leases: Rc<Leases>,
    /// Excludes concurrent imports.
    heartbeat: Heartbeat,
    protection: Protection,
    /// The ID of the source cluster.
    source: u64,
    /// The revision from which an exact import resumes.
    resume_from: Option<i64>,
}

impl Import {
    async fn run(&self, mut users: UserCopier, mut interrupts: Signal) -> Result<Done, Failure> {
        let leases = Rc::clone(&self.leases);
        let keeper = task::spawn_local(async move { leases.keep().await });
        let (mut repairs, mut resume_from) = (0, self.resume_from);
        let compared = loop {
            let copied = Box::pin(self.copy_all(&mut users, resume_from.take()));
            let follower = match unless_interrupted(&mut interrupts, copied).await {
                Err(Stop::Behind(_)) => continue,
                Err(Stop::Failed(failure)) => return Err(failure),
                Ok(follower) => follower,
            };
            match Box::pin(self.follow(follower, &mut interrupts)).await {
                Err(Stop::Behind(cause)) => {
                    self.copy
                        .progress
                        .print_line(&format!("{cause}; copying again. Do not cut over yet."));
                }
                Err(Stop::Failed(failure)) => return Err(failure),
                Ok(compared) if compared.different == 0 => break compared,
                Ok(compared) => {
                    repairs += 1;
                    self.report_repair(&compared, repairs)?;
                }
            }
        };
        let users = self.copy_users(&mut users, true).await?;
        self.leases.renew_all().await?;
        match &self.copy.importer {
            Some(importer) => {
                importer.advance(compared.revision, false).await?;
                importer.finish().await?;
            }
            None => self.copy.writer.remove_fence().await?,
        }
        keeper.abort();
        let header = self.copy.to.header(&below(&self.copy.scope.to, FENCE)).await?;
        let has_revisions = self.copy.importer.is_some();
        Ok(Done { header, compared, leases: self.leases.count(), users, has_revisions })
    }

    /// Keeps the keys of a source with authentication from anonymous clients of the destination.
    /// `users` is `None` if the source has denied access to them, or only a prefix is copied.
    async fn protect(&self, users: Option<&Users>) -> Result<(), Failure> {
        let needs_auth = users.map_or(self.args.prefix.is_empty(), |it| it.needs_auth_enabled);
        let has_passwordless_root = users.is_some_and(|users| users.has_passwordless_root);
        if needs_auth
            && self.copy.importer.is_some()
            && self.protection.enable(has_passwordless_root).await?
        {
            self.copy.progress.print_line("Enabled authentication at the destination.");
        } else if users.is_some_and(|users| users.needs_auth_enabled) {
            // Other clients may be using this destination, and must not be locked out.
            self.copy.progress.print_line(
                "Warning: the source requires authentication, but any client of the destination \
                 can read the copied keys until you enable it there.",
            );
        }
        Ok(())
    }

    /// Deletes the import's own user, so this must be the last request.
    async fn end_protection(&self) -> Result<(), Failure> {
        let Copy { to, importer, .. } = &self.copy;
        if importer.is_some() {
            Protection::delete_user(to).await.map_err(|status| to.failure(&status))?;
        }
        Ok(())
    }

    /// Synchronizes the destination with one revision of the source, and returns a follower that
    /// continues from there.
    async fn copy_all(
        &self,
        users: &mut UserCopier,
        resume_from: Option<i64>,
    ) -> Result<Follower<'_>, Stop> {
        let users = self.copy_users(users, false).await?;
        Box::pin(self.protect(users.as_ref())).await?;
        if self.args.prefix.is_empty() {
            self.leases.adopt_all(self.heartbeat.id).await?;
        }
        self.leases.follow(self.args.prefix.is_empty()).await?;
        if self.copy.importer.is_none() {
            self.correct_ttls().await?;
        }
        self.copy.has_lost_keys();
        let Some(importer) = &self.copy.importer else { return self.copy_differences().await };
        if let Some(revision) = resume_from {
            self.copy.progress.print_line(&format!("Resuming the import at revision {revision}"));
            // That revision may be incomplete.
            return Ok(Follower::new(&self.copy, revision, OPS_MAX));
        }
        importer.begin(true).await.map_err(|status| self.copy.to.failure(&status))?;
        let (revision, keys) = self.copy.copy_base(importer).await?;
        let mut follower = Follower::new(&self.copy, revision, OPS_MAX);
        follower.reach(revision).await?;
        importer.advance(revision, true).await?;
        self.copy.progress.print_line(&format!(
            "{keys} keys were copied with their revisions; the destination matches revision \
             {revision} of the source"
        ));
        Ok(follower)
    }

    async fn copy_differences(&self) -> Result<Follower<'_>, Stop> {
        let copied = self.copy.pass(0, Task::Copy, OPS_MAX).await?;
        let Compared { revision, keys, different, surplus, .. } = copied;
        let deleted = if surplus == 0 { String::new() } else { format!(", {surplus} deleted") };
        self.copy.progress.print_line(&format!(
            "{} of {keys} keys were copied{deleted}; the destination matches revision {revision} \
             of the source",
            different - surplus
        ));
        Ok(Follower::new(&self.copy, revision + 1, OPS_MAX))
    }

    /// Replicates the source's writes until the cutover, then compares both clusters.
    async fn follow(
        &self,
        mut follower: Follower<'_>,
        interrupts: &mut Signal,
    ) -> Result<Compared, Stop> {
        loop {
            if !self.args.once {
                self.copy.progress.print_line(
                    "Following the source. To cut over, stop all writers, then press Ctrl-C.",
                );
                follower.follow(interrupts).await?;
                self.copy
                    .progress
                    .print_line("Verifying the copy. Pressing Ctrl-C now interrupts the import.");
            }
            let compared = self.compare(&mut follower);
            if let Some(compared) = Box::pin(unless_interrupted(interrupts, compared)).await? {
                return Ok(compared);
            }
            self.copy.progress.print_line(
                "The source changed during verification. Clients are still writing to it.",
            );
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
                follower.verify_history().await?;
                self.leases.follow(self.args.prefix.is_empty()).await?;
                self.correct_ttls().await?;
                return if self.copy.has_lost_keys() {
                    Err(Stop::LOST_KEYS)
                } else {
                    Ok(Some(compared))
                };
            }
        }
        Ok(None)
    }

    /// Replaces the leases that the source has granted again with another TTL. That deletes their
    /// keys, which an exact import can do only by starting over.
    async fn correct_ttls(&self) -> Result<(), Stop> {
        let is_exact = self.copy.importer.is_some();
        let is_copied = |key: &Bytes| !is_exact && key.starts_with(&self.copy.scope.to);
        for id in self.leases.correct_ttls(|keys| keys.iter().all(is_copied)).await? {
            if is_exact {
                return Err(Stop::CHANGED_TTL);
            }
            self.copy.progress.print_line(&format!(
                "Warning: lease {id:x} keeps another TTL than at the source, because it also has \
                 keys outside --prefix at the destination."
            ));
        }
        Ok(())
    }

    /// The revision of the source.
    async fn newest(&self) -> Result<i64, Failure> {
        let key = below(&self.copy.scope.from, FENCE);
        Ok(self.copy.from.header(&key).await?.revision)
    }

    fn report_repair(&self, compared: &Compared, repairs: u32) -> Result<(), Failure> {
        let Compared { different, first, .. } = compared;
        let first = visible(first.as_deref().unwrap_or_default());
        if REPAIRS_MAX < repairs {
            return Err(Failure::new(format!(
                "{different} keys still differ after repeated copies (first key: {first}); \
                 another client is writing to the destination; stop it and rerun the import"
            )));
        }
        self.copy
            .progress
            .print_line(&format!("{different} keys differ (first key: {first}); copying again"));
        Ok(())
    }

    async fn copy_users(
        &self,
        copier: &mut UserCopier,
        is_cutover: bool,
    ) -> Result<Option<Users>, Failure> {
        if !self.args.prefix.is_empty() {
            return Ok(None);
        }
        let save = async |copied: &Copied| self.save(copied).await;
        let users = Box::pin(copier.copy(&self.copy, is_cutover, save)).await?;
        if users.is_none() {
            self.copy.progress.print_line(
                "Skipping users and roles: reading them requires root. Pass --from-user root to \
                 copy them.",
            );
        }
        Ok(users)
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
