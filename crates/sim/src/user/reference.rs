//! Replays the log on both releases in lockstep, as it is committed.
//!
//! These checks depend only on the log. They find a bug at the command that triggers it, whichever
//! retries, snapshots and restarts the run happens to contain.

use std::sync::Arc;

use kontiki::Bytes;

use super::{
    diff::shown,
    instance::{Codec, Program, Value},
    replay::Replay,
    run::Plan,
    sessions::{Logged, Reply},
    unencoded::{Original, Unencoded},
};
use crate::world::Checked;

pub(super) struct Reference {
    /// The new release, and the previous one as long as a member may run it.
    sides: Vec<Side>,
    allows_rollback: bool,
    diagnoses: bool,
}

struct Side {
    /// The release's name in reports.
    name: &'static str,
    replay: Replay,
    unencoded: Option<Box<dyn Unencoded>>,
}

impl Reference {
    pub(super) fn new(plan: &Plan) -> Self {
        let side = |name, program: &Arc<dyn Program>| Side {
            name,
            replay: Replay::new(program),
            unencoded: program.create_unencoded(),
        };
        let previous = plan.previous.iter().map(|previous| side("previous", previous));
        let sides = [side("new", &plan.current)].into_iter().chain(previous).collect();
        Self { sides, allows_rollback: plan.allows_rollback, diagnoses: plan.diagnoses }
    }

    /// Runs all checks on a log whose original commands are no longer available.
    pub(super) fn check_log(plan: &Plan, log: &[Logged]) -> Checked {
        let mut reference = Self::new(plan);
        (1..=log.len()).try_for_each(|count| reference.commit(&log[..count], &mut None))?;
        reference.check_snapshots(log)
    }

    /// The replay on the new release.
    pub(super) fn current(&self) -> &Replay {
        &self.sides[0].replay
    }

    /// Returns each release's encoding of the last response, if that was cached.
    pub(super) fn cached(&self) -> impl Iterator<Item = &Bytes> {
        self.sides.iter().filter_map(|side| Some(side.cached()?.1))
    }

    /// Applies and checks the last entry of `log`.
    pub(super) fn commit(&mut self, log: &[Logged], original: &mut Original) -> Checked {
        let Some(entry) = log.last() else { return Ok(()) };
        self.sides.truncate(1 + usize::from(entry.is_mixed));
        let is_mixed = 1 < self.sides.len();
        let mut difference = None;
        for side in &mut self.sides {
            let name = side.name;
            let named = |why| if is_mixed { format!("{why}\n  release: {name}") } else { why };
            side.replay.advance(log, entry.id.index).map_err(named)?;
            difference = difference.or(side.check_encodings(entry, original).err().map(named));
        }
        let difference = difference.or_else(|| match &self.sides[..] {
            [new, old] => check_sessions(old, new, log).and(check_responses(old, new, entry)).err(),
            _ => None,
        });
        difference.map_or(Ok(()), |difference| Err(self.diagnose(log, difference)))
    }

    /// Checks that each release restores its own snapshot, and that of the other release.
    pub(super) fn check_snapshots(&mut self, log: &[Logged]) -> Checked {
        let Some(last) = log.last() else { return Ok(()) };
        let snapshots = self.sides.iter_mut().map(|side| side.replay.machine.snapshot());
        let snapshots = snapshots.collect::<Checked<Vec<_>>>();
        let snapshots = snapshots.map_err(|why| format!("{why}\n  after {last}"))?;
        let count = self.sides.len();
        for (reader, writer) in [(0, 0), (1, 1), (0, 1), (1, 0)] {
            if count <= reader.max(writer) {
                continue;
            }
            let Side { name, replay, .. } = &self.sides[reader];
            let is_rollback = writer < reader;
            let found = match replay.restore_difference(last.id, &snapshots[writer]) {
                Ok(None) => continue,
                Err(_) if is_rollback && !self.allows_rollback => continue,
                Err(why) if is_rollback => {
                    return Err(format!(
                        "the previous release refuses a snapshot of the new one; call \
                         `without_rollback` if this is intended\n  after {last}{why}"
                    ));
                }
                Ok(Some(found)) | Err(found) => found,
            };
            let what = if reader == writer {
                "the snapshot does not reproduce the state"
            } else {
                "the releases are incompatible: a snapshot of one does not restore to the state \
                 that the other computes from the same log"
            };
            let by = format!("\n  restored and replayed by: the {name} release");
            let by = if count == 1 { "" } else { &by };
            return Err(self.diagnose(log, format!("{what}\n  after {last}{by}{found}")));
        }
        Ok(())
    }

    /// Nondeterminism can cause any difference, so it is reported instead.
    fn diagnose(&self, log: &[Logged], difference: String) -> String {
        let mut sides = self.sides.iter().filter(|_| self.diagnoses);
        sides.find_map(|side| side.replay.find_nondeterminism(log)).unwrap_or(difference)
    }
}

impl Side {
    /// The last response and its encoding, if it was cached.
    fn cached(&self) -> Option<(&dyn Value, &Bytes)> {
        match self.replay.replies.last()? {
            Reply::Applied { response, cached, .. } => Some((&**response, cached.as_ref()?)),
            _ => None,
        }
    }

    fn codec(&self) -> Codec {
        self.replay.machine.codec()
    }

    /// Checks that the last command and its response survive their encodings.
    fn check_encodings(&mut self, entry: &Logged, original: &mut Original) -> Checked {
        let mut retried = None;
        if let Some((response, cached)) = self.cached() {
            retried = self.codec().decode(cached)?;
            if !is_same(retried.as_deref(), response) {
                return Err(format!(
                    "a response does not survive its encoding, so a retry would return another \
                     value\n  {entry}\n  response: {}\n  retried:  {}",
                    shown(response),
                    shown_decoded(retried.as_deref()),
                ));
            }
        }
        let (Some(Reply::Applied { command, .. }), Some(unencoded)) =
            (self.replay.replies.last(), &mut self.unencoded)
        else {
            return Ok(());
        };
        let machine = self.replay.machine.instance.state();
        unencoded.apply(entry, command, original, machine, retried)
    }
}

/// Both tables order their sessions by last use and evict in that order. They were equal before
/// this entry, so they are equal now if they have the same size.
fn check_sessions(old: &Side, new: &Side, log: &[Logged]) -> Checked {
    let (old, new) = (&old.replay.machine, &new.replay.machine);
    let Some(entry) = log.last().filter(|_| old.table.session_count() != new.table.session_count())
    else {
        return Ok(());
    };
    let mut message = format!(
        "the releases evict different client sessions, so one would apply commands that the other \
         rejects\n  {entry}"
    );
    for (name, machine) in [("previous", old), ("new", new)] {
        let (count, bytes) = (machine.table.session_count(), machine.table.answer_bytes());
        message += &format!("\n  {name} release: {count} sessions, {bytes} bytes of responses");
    }
    Err(message)
}

/// A retry may be served by either release, from a response that the other one cached. One release
/// may add to the response. The other must then read it as its own, and its own must survive being
/// read by the first.
fn check_responses(old: &Side, new: &Side, entry: &Logged) -> Checked {
    let (Some(from_old), Some(from_new)) = (old.cached(), new.cached()) else { return Ok(()) };
    let (old_reads, new_reads) = (old.codec().decode(from_new.1)?, new.codec().decode(from_old.1)?);
    for (base, response, reads, extended, extended_reads) in [
        (old, from_old.0, &old_reads, new, &new_reads),
        (new, from_new.0, &new_reads, old, &old_reads),
    ] {
        if let Some(converted) = extended_reads.as_deref()
            && is_same(reads.as_deref(), response)
        {
            let returned = base.codec().decode(&extended.codec().encode(converted)?)?;
            if is_same(returned.as_deref(), response) {
                return Ok(());
            }
        }
    }
    Err(format!(
        "the releases are incompatible: one cannot decode a response that the other has cached, or \
         decodes another value\n  {entry}\n  the previous release returns: {}\n    \
         which the new release reads as: {}\n  the new release returns: {}\n    \
         which the previous release reads as: {}",
        shown(from_old.0),
        shown_decoded(new_reads.as_deref()),
        shown(from_new.0),
        shown_decoded(old_reads.as_deref()),
    ))
}

fn is_same(decoded: Option<&dyn Value>, expected: &dyn Value) -> bool {
    decoded.is_some_and(|decoded| decoded.equals(expected))
}

fn shown_decoded(decoded: Option<&dyn Value>) -> String {
    decoded.map_or_else(|| "no response".to_owned(), shown)
}
