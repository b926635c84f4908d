//! Applies a batch of committed commands, and enforces their guards.
//!
//! Store commands are collected and applied together. The batch is split wherever a decision
//! depends on earlier commands, so that results do not depend on how a member batches its log.

use std::{io, sync::Arc, time::Instant};

use kontiki::{Batch, Command, EntryId, ProposeError};
use kontiki_store::{ImportCommand, LeaseCommand, Outcome, Request, Store, StoreCommand};

use crate::{
    memory::{DataClaim, DeletionLimit, Extent},
    proto::kontikipb::ImportRequest,
    state::{
        archive::is_bookkeeping,
        auth::{AuthState, Guard, legacy},
        machine::{
            KvMachine, Reply,
            command::{LogCommand, Terms},
            import, is_no_space,
            restrictions::{self, Restrictions},
        },
        proposals::bulk_writes::BULK_BYTES_MIN,
    },
    status::Failure,
};

pub(crate) fn batch(
    machine: &KvMachine,
    batch: &Batch<'_>,
    respond: &mut dyn FnMut(Reply),
) -> io::Result<()> {
    if machine.archive.is_none() {
        return part(machine, batch, respond);
    }
    // Each term is dated separately, because only its leader has lower bounds for its times.
    let mut terms = batch.commands.chunk_by(|first, second| first.id.term == second.id.term);
    let last = terms.next_back().unwrap_or_default();
    for commands in terms {
        let upto = commands.last().expect("a chunk is not empty").id;
        part(machine, &Batch { commands, upto }, respond)?;
    }
    part(machine, &Batch { commands: last, upto: batch.upto }, respond)
}

fn part(machine: &KvMachine, batch: &Batch<'_>, respond: &mut dyn FnMut(Reply)) -> io::Result<()> {
    let bytes = batch.commands.iter().map(|command| command.data.len() as u64).sum();
    machine.memory.pace(&machine.env, bytes);
    let count = batch.commands.len();
    let mut applier = Applier {
        machine,
        auth: machine.auth.state(),
        restrictions: machine.restrictions.borrow().clone(),
        pending: Vec::with_capacity(count),
        replies: Vec::with_capacity(count),
        applied: None,
        deletion_limits: Vec::new(),
        growth_bytes_max: machine.memory.write_bytes_max(&machine.store),
        respond,
    };
    let upto = (batch.upto.index.get(), batch.upto.term.get());
    if let Some(archive) = &machine.archive {
        let first = batch.commands.first().map_or(batch.upto, |command| command.id);
        archive.before_batch(&machine.store, (first.term.get(), first.index.get()));
    }
    let mut has_small_write = false;
    let mut has_changes = false;
    for command in batch.commands {
        let decoded = LogCommand::decode(command.data).map_err(|error| {
            let text = format!("cannot decode the command in entry {}: {error}", command.id);
            io::Error::new(io::ErrorKind::InvalidData, text)
        })?;
        match &decoded {
            // No client waits for these, so large writes need not make way for them.
            LogCommand::Store { command, .. } if is_bookkeeping(command) => {}
            LogCommand::Store { command: it, .. } => {
                has_small_write |= command.data.len() < BULK_BYTES_MIN;
                has_changes |= !matches!(it, StoreCommand::Lease(LeaseCommand::Renew { .. }));
            }
            LogCommand::Auth(_) => has_changes = true,
            _ => {}
        }
        if let Terms::Limited(limit) = Terms::of(command.data) {
            applier.settle_limit(command.id, limit)?;
        }
        applier.push(command.id, decoded)?;
    }
    if has_small_write {
        machine.bulk_writes.note_small_write(machine.env.now());
    }
    if applier.applied != Some(upto) {
        applier.flush_to(upto)?;
    }
    if let Some(archive) = &machine.archive {
        archive.after_batch(&machine.store, has_changes);
    }
    Ok(())
}

/// Consumes commands after the store has failed or run out of memory. Their results are unknown to this member.
pub(super) fn skip(machine: &KvMachine, commands: &[Command<'_>], respond: &mut dyn FnMut(Reply)) {
    for command in commands {
        // Alarms and feature levels do not depend on the store, and the repair consults them.
        respond(match LogCommand::decode(command.data) {
            Ok(LogCommand::Announce { content, is_question }) => {
                machine.on_announcement(command.id, is_question, content);
                Reply::Done
            }
            _ => Reply::Rejected(Failure::from(ProposeError::Unknown { at: Some(command.id) }).0),
        });
    }
}

/// Whether a command may change the auth table.
pub(super) fn changes_auth(command: &StoreCommand) -> bool {
    (matches!(command, StoreCommand::Metadata(_)) && !is_bookkeeping(command))
        || legacy::is_affected_by(command)
}

struct Applier<'a> {
    machine: &'a KvMachine,
    auth: Arc<AuthState>,
    restrictions: Restrictions,
    /// Store commands that are not applied yet, with their index and term.
    pending: Vec<(u64, u64, StoreCommand)>,
    /// Unsent replies in log order. `None` stands for a pending command.
    replies: Vec<Option<Reply>>,
    /// The index and term of the last flush.
    applied: Option<(u64, u64)>,
    /// The limits that commands carry, by index.
    deletion_limits: Vec<(u64, u64)>,
    /// How much more the store may grow before its memory must be checked again.
    growth_bytes_max: u64,
    respond: &'a mut dyn FnMut(Reply),
}

impl Applier<'_> {
    fn push(&mut self, at: EntryId, command: LogCommand) -> io::Result<()> {
        let reply = match command {
            LogCommand::Announce { content, is_question } => {
                self.machine.on_announcement(at, is_question, content);
                Reply::Done
            }
            LogCommand::Disarm(content) => {
                self.machine.disarm(content);
                Reply::Done
            }
            LogCommand::Deadline(deadline) => {
                self.flush()?;
                self.machine.leases.on_term(at.term.get());
                self.machine.leases.on_deadline(at, &deadline);
                Reply::Done
            }
            LogCommand::Auth(change) if change.expected_version != self.auth.version => {
                Reply::Stale
            }
            LogCommand::Auth(change) => return self.apply_now(at, change.into_store_command()),
            LogCommand::Store { command, .. } if legacy::is_change(&command) => {
                if !self.auth.has_records {
                    return self.apply_now(at, command);
                }
                Reply::Stale // it was in flight while the table was migrated
            }
            LogCommand::Store { guards, command } => {
                if self.guards_hold(&guards)? {
                    return self.push_restricted(at, command);
                }
                Reply::Stale
            }
            LogCommand::Import { guards, request } => {
                if self.guards_hold(&guards)? {
                    return self.import(at, *request);
                }
                Reply::Stale
            }
            // An unfinished import must continue at the revisions of its source.
            LogCommand::Bump(_) if self.restrictions.is_importing() => Reply::Done,
            LogCommand::Bump(amount) => {
                self.flush()?;
                let mut command = ImportCommand::default();
                command.revision = self.machine.store.revision().saturating_add(amount);
                command.compacts = true;
                return self.apply_now(at, StoreCommand::Import(command));
            }
        };
        self.replies.push(Some(reply));
        Ok(())
    }

    /// Enqueues a command, unless an alarm or an import forbids it.
    fn push_restricted(&mut self, at: EntryId, command: StoreCommand) -> io::Result<()> {
        let mut allowed = self.restrictions.check_alarms(&command).map(|()| command);
        if self.restrictions.is_importing() {
            self.flush()?;
            allowed = allowed.and_then(|it| restrictions::during_import(&self.machine.store, it));
        }
        if let Some(archive) = &self.machine.archive
            && let Ok(StoreCommand::Request(Request::Compact(compact))) = &allowed
        {
            self.flush()?;
            archive.before_compaction(&self.machine.store, compact.revision);
        }
        match allowed {
            Ok(command @ StoreCommand::Metadata(_)) => return self.apply_now(at, command),
            Ok(command) => return self.enqueue(at, command),
            Err(Failure(status)) => self.replies.push(Some(Reply::Rejected(status))),
        }
        Ok(())
    }

    fn import(&mut self, at: EntryId, request: ImportRequest) -> io::Result<()> {
        self.flush()?;
        let store = &self.machine.store;
        let reply = match import::plan(store, &self.restrictions.import, request) {
            Ok(step) if step.resets => {
                let at = (at.index.get(), at.term.get());
                // The entry is committed, so failing on a full disk would recur at every restart.
                while let Err(error) = store.reset(at, &step.command.metadata) {
                    let error = io::Error::from(error);
                    if !(is_no_space(&error) && store.wait_for_space()) {
                        return Err(error);
                    }
                }
                self.reload_restrictions();
                Reply::Store(Ok(Outcome::Metadata { revision: 1 }))
            }
            Ok(step) => {
                let command = StoreCommand::Import(step.command);
                match self.restrictions.check_alarms(&command) {
                    Err(Failure(status)) if command.needs_space() => Reply::Rejected(status),
                    _ => return self.apply_now(at, command),
                }
            }
            Err(Failure(status)) => Reply::Rejected(status),
        };
        self.replies.push(Some(reply));
        Ok(())
    }

    fn reload_restrictions(&mut self) {
        self.machine.reload_restrictions();
        self.restrictions.clone_from(&self.machine.restrictions.borrow());
    }

    fn guards_hold(&mut self, guards: &[Guard]) -> io::Result<bool> {
        if guards.iter().any(Guard::reads_leases) {
            self.flush()?;
        }
        Ok(guards.iter().all(|guard| self.auth.allows(&self.machine.store, guard)))
    }

    fn enqueue(&mut self, at: EntryId, command: StoreCommand) -> io::Result<()> {
        let claim = self.make_room(at, &command)?;
        self.pending.push((at.index.get(), at.term.get(), command));
        self.replies.push(None);
        if claim.is_some() { self.flush() } else { Ok(()) }
    }

    /// Fails if this member lacks the memory for `command`. That never changes a command's result.
    fn make_room(&mut self, at: EntryId, command: &StoreCommand) -> io::Result<Option<DataClaim>> {
        let KvMachine { store, memory, .. } = self.machine;
        let growth = Store::memory_growth_bytes(command);
        if self.growth_bytes_max < growth {
            // The estimates for the pending commands are too high.
            self.flush()?;
            self.growth_bytes_max = self.machine.make_room_for_growth(growth)?;
        }
        self.growth_bytes_max -= growth;
        if !command.may_delete_many() {
            return Ok(None);
        }
        let limit = self.deletion_limit(at.index.get()).unwrap_or(u64::MAX);
        if memory.has_unused(store.deletable_bytes().min(limit)) {
            return Ok(None);
        }
        self.flush()?;
        self.machine.make_room_for_deletion(command, limit)
    }

    /// Determines the limit of the deletion `at`, which depends on all earlier commands.
    fn settle_limit(&mut self, at: EntryId, limit: DeletionLimit) -> io::Result<()> {
        self.flush()?;
        let index = at.index.get();
        let deletable_bytes = self.machine.store.deletable_bytes();
        let bytes = limit.bytes_at(Extent { applied_index: index - 1, deletable_bytes });
        self.deletion_limits.push((index, bytes));
        Ok(())
    }

    fn deletion_limit(&self, index: u64) -> Option<u64> {
        let found = self.deletion_limits.binary_search_by_key(&index, |(index, _)| *index);
        found.ok().map(|position| self.deletion_limits[position].1)
    }

    /// Applies a command that later decisions depend on.
    fn apply_now(&mut self, at: EntryId, command: StoreCommand) -> io::Result<()> {
        self.enqueue(at, command)?;
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        let Some(&(index, term, _)) = self.pending.last() else { return Ok(()) };
        self.flush_to((index, term))
    }

    /// Applies the pending commands, updates the views, and then sends the replies.
    fn flush_to(&mut self, upto: (u64, u64)) -> io::Result<()> {
        let KvMachine { store, leases, auth, applied, .. } = self.machine;
        for (_, _, command) in &self.pending {
            self.machine.signals.releases.on_command(command);
        }
        let began = Instant::now();
        let outcomes = store.apply_limited(&self.pending, upto, |index| self.deletion_limit(index));
        let outcomes = outcomes.map_err(io::Error::other)?;
        self.machine.memory.update(store);
        applied.note(&self.pending, &outcomes, began.elapsed());
        let may_restrict = |command: &StoreCommand| {
            matches!(command, StoreCommand::Metadata(_) | StoreCommand::Import(_))
        };
        // Such a command is always flushed immediately, so it is the last one.
        if self.pending.last().is_some_and(|(_, _, command)| may_restrict(command)) {
            self.reload_restrictions();
        }
        for (_, term, command) in self.pending.drain(..) {
            if let StoreCommand::Lease(command) = &command {
                leases.on_term(term);
                leases.on_applied(store, command);
            } else if changes_auth(&command) {
                if let Some(archive) = &self.machine.archive {
                    archive.after_auth_change(store);
                }
                auth.reload();
                self.auth = auth.state();
                // Otherwise a crash could restore revoked access until a quorum returns.
                if self.auth.table.is_enabled {
                    store.flush().map_err(io::Error::other)?;
                }
            }
        }
        leases.on_term(upto.1);
        let mut outcomes = outcomes.into_iter().map(Reply::Store);
        for reply in self.replies.drain(..) {
            (self.respond)(
                reply.or_else(|| outcomes.next()).expect("every command has an outcome"),
            );
        }
        self.applied = Some(upto);
        Ok(())
    }
}
