//! Starts an import: checks that the destination may be written to, and chooses whether revisions
//! are preserved.

use std::rc::Rc;

use kontiki_server::proto::{
    etcdserverpb as pb,
    kontikipb::{ImportAction, ImportResponse},
};
use tonic::Code;

use super::{Import, ImportArgs};
use crate::{
    client::ClientArgs,
    failure::Failure,
    key_range::prefix_end,
    migration::copy::{
        Copied, Copy, FENCE, Heartbeat, Leases, Protection, Scope, Side, UserCopier, Writer, below,
        exact::{self, Importer},
        is_alive,
    },
    progress::Progress,
};

/// The destination's import state, or the reason why revisions cannot be preserved.
type Support = Result<ImportResponse, String>;

impl Import {
    /// Connects to both clusters, and claims the destination.
    pub(super) async fn begin(
        args: ImportArgs,
        client: &ClientArgs,
        progress: Rc<Progress>,
    ) -> Result<(Self, UserCopier), Failure> {
        let source = args.source.client(client);
        let from = Side::connect("the source", "--from-", source, Rc::clone(&progress)).await?;
        let to =
            Side::connect("the destination", "--", client.clone(), Rc::clone(&progress)).await?;
        let prefix = args.prefix.clone().into_bytes();
        let source = from.header(&below(&prefix, FENCE)).await?.cluster_id;
        let key = args.source.from_key.as_deref();
        let protection = Protection::resume(&from, key, Rc::clone(&to)).await?;
        let (support, copied) = inspect(&args, &from, &to, source).await?;

        let heartbeat = Heartbeat::begin(&to).await?;
        let leases = Leases::new(Rc::clone(&from), Rc::clone(&to));
        let writer = Rc::new(Writer::new(Rc::clone(&to), Some(Rc::clone(&leases))));
        let scope = Scope { from: prefix.clone(), to: prefix };
        let copy = Copy { from, to, scope, writer, is_additive: false, importer: None, progress };
        let mut import =
            Self { args, copy, leases, heartbeat, protection, source, resume_from: None };
        if let Err(failure) = import.claim(support, &copied).await {
            import.heartbeat.end().await;
            return Err(failure);
        }
        Ok((import, UserCopier::resuming(copied)))
    }

    async fn claim(&mut self, support: Support, copied: &Copied) -> Result<(), Failure> {
        let Copy { from, to, progress, .. } = &self.copy;
        if self.heartbeat.is_visible_at(from).await? {
            return Err(Failure::usage("--from and --endpoints refer to the same cluster"));
        }
        let reason = match support {
            Ok(response) => {
                let (ids, state) =
                    ((self.heartbeat.id, self.source), response.state.unwrap_or_default());
                let importer = Importer::new(Rc::clone(to), Rc::clone(&self.leases), ids, state);
                match importer.begin(false).await {
                    Ok(resume_from) => {
                        // The source may have been restored from an older backup.
                        let newest = from.header(FENCE).await?.revision;
                        self.resume_from = resume_from.filter(|revision| *revision <= newest);
                        self.copy.importer = Some(importer);
                        return Ok(());
                    }
                    Err(status) if status.code() == Code::FailedPrecondition => {
                        status.message().to_owned()
                    }
                    Err(status) => return Err(to.failure(&status)),
                }
            }
            Err(reason) => reason,
        };
        if self.args.require_revisions {
            return Err(Failure::new(format!(
                "cannot preserve revisions, so nothing was changed: {reason}"
            )));
        }
        // Other clients may be using this destination, so the import must not enable it.
        if !self.args.allow_open_destination && Protection::would_expose(from, to).await? {
            return Err(Failure::new(
                "the source requires authentication, but any client of the destination could read \
                 its keys, so nothing was changed; enable authentication at the destination and pass \
                 --user, or pass --allow-open-destination",
            ));
        }
        progress.print_line(&format!("The keys get new revisions: {reason}"));
        self.save(copied).await
    }

    /// Stores the names of the copied users and roles at the destination.
    pub(super) async fn save(&self, copied: &Copied) -> Result<(), Failure> {
        let names = serde_json::to_vec(copied).map_err(Failure::new)?;
        if let Some(importer) = &self.copy.importer {
            return importer.save_notes(names.into()).await;
        }
        let value = [named(self.source), names, format!(" {}", self.heartbeat.id).into()].concat();
        self.copy.writer.put_fence(below(&self.copy.scope.to, FENCE).into(), value.into()).await
    }
}

/// Rejects an import that could destroy data. Also returns what an interrupted import has copied.
async fn inspect(
    args: &ImportArgs,
    from: &Side,
    to: &Side,
    source: u64,
) -> Result<(Support, Copied), Failure> {
    let prefix = args.prefix.as_bytes();
    let fence = below(prefix, FENCE);
    let support = if prefix.is_empty() {
        query(to).await?
    } else {
        Err("only a prefix is copied".to_owned())
    };
    let exact = support.as_ref().ok().and_then(|it| Some((it.state?, &it.notes[..])));
    let exact = exact.filter(|(state, _)| state.importer != 0);
    to.set_importing(exact.is_some());
    let found = read(to, prefix, &fence).await?;
    // The lease of an unfinished import, and its notes if it has the same source.
    let (lease, notes) = match (exact, found.fence.as_deref()) {
        (Some((state, notes)), _) => {
            (Some(state.importer), (state.source == source).then_some(notes))
        }
        (None, Some(fence)) => (lease_of(fence), fence.strip_prefix(&named(source)[..])),
        (None, None) => (None, None),
    };
    if !args.overwrite && notes.is_none() && 0 < found.keys {
        return Err(occupied(&found, lease.is_some(), &args.prefix));
    }
    if 0 < found.keys && read(from, prefix, &fence).await?.keys == 0 {
        return Err(nothing_to_copy(&found, &args.prefix));
    }
    if let Some(id) = lease
        && is_alive(to, id).await?
    {
        return Err(Failure::new(
            "another import into the destination is in progress, so nothing was changed; wait for \
             it to finish, or interrupt it and retry",
        ));
    }
    let copied = serde_json::Deserializer::from_slice(notes.unwrap_or_default()).into_iter().next();
    let is_occupied = exact.is_none() && (0 < found.keys || found.fence.is_some());
    let support = match support {
        Ok(_) if is_occupied => Err("the destination is not empty".to_owned()),
        other => other,
    };
    Ok((support, copied.and_then(Result::ok).unwrap_or_default()))
}

async fn query(to: &Side) -> Result<Support, Failure> {
    match exact::send(to, &exact::request(ImportAction::Get)).await {
        Ok(response) => Ok(Ok(response)),
        Err(status) => match status.code() {
            Code::Unimplemented => {
                Ok(Err("the destination is etcd, or an older Kontiki".to_owned()))
            }
            Code::PermissionDenied => Ok(Err("--user does not have the root role".to_owned())),
            Code::FailedPrecondition => Ok(Err(status.message().to_owned())),
            _ => Err(to.failure(&status)),
        },
    }
}

/// `import --abort`. Returns a description of the outcome.
pub(super) async fn abort(
    client: &ClientArgs,
    progress: Rc<Progress>,
) -> Result<&'static str, Failure> {
    let to = Side::connect("the destination", "--", client.clone(), progress).await?;
    let mut outcome = "No import that preserves revisions is in progress.";
    // A running import changes the version with every write.
    loop {
        let state = query(&to).await?.map_err(Failure::new)?.state.unwrap_or_default();
        if state.importer == 0 {
            Protection::delete_user(&to).await.map_err(|status| to.failure(&status))?;
            return Ok(outcome);
        }
        outcome =
            "The import was aborted. The cluster accepts writes, and its data may be incomplete.";
        let mut finish = exact::request(ImportAction::Finish);
        finish.version = state.version;
        match exact::send(&to, &finish).await {
            Err(status) if status.code() != Code::Aborted => return Err(to.failure(&status)),
            _ => {}
        }
    }
}

/// The prefix of the fence value. The [copied names](Copied) and the ID of the import's
/// [lease](Heartbeat) follow it.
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

fn occupied(found: &Found, is_unfinished: bool, prefix: &str) -> Failure {
    let (keys, which) = (found.keys, which(prefix));
    let whose = if is_unfinished { " from an unfinished import of another cluster" } else { "" };
    Failure::new(format!(
        "the destination already has {keys} keys{which}{whose}, so nothing was changed; use an \
         empty cluster or an unused --prefix, or pass --overwrite to replace these keys and \
         delete those that the source does not have"
    ))
}
