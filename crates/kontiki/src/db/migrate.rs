//! Applies the [control entries](super::control::record), each between two transactions.

use std::io;

use kontiki_raft::{EntryId, Index, NodeId};

use super::{
    Database, DatabaseError, Interrupt, Persistent, Rules, Step, Transactional,
    control::record::{Basis, Control, Note, Switch, Verdict, reason},
    digest::Scope,
    error::catch_engine_panic,
    machine::check_supported,
    migrations::Steps,
    rows::State,
    runner::Runner,
};
use crate::{Context, api::feature_levels::LevelStatement, typed::response::Outcome, with_causes};

impl<A: Transactional<D>, D: Database> Persistent<A, D> {
    pub(super) fn apply_control(&mut self, at: EntryId, control: Control) -> io::Result<()> {
        self.awaits_founder &= !matches!(control, Control::Note(_) | Control::Founding);
        match control {
            Control::Raise(_) if self.lacks_adopted_data() => {
                return Err(DatabaseError::NeedsCopy.into());
            }
            Control::Note(note) => return self.apply_note(at, note),
            Control::Switch(switch) if switch.only_at.is_none_or(|index| index == at.index) => {
                return self.migrate_to(at, self.state_after(at, switch), switch.basis);
            }
            Control::Raise(version) if self.state.rules == Rules::FIRST => {
                let switch = Switch::new(version, Rules::FIRST);
                return self.migrate_to(at, self.state_after(at, switch), switch.basis);
            }
            Control::Switch(_) | Control::Raise(_) => {}
            Control::Founding | Control::Statement => {
                self.shared.update(|coordinator| coordinator.upgrade.on_legacy_entry());
            }
        }
        Ok(())
    }

    fn apply_note(&mut self, at: EntryId, note: Note) -> io::Result<()> {
        let version = match &note {
            // The log up to here has decided nothing, so the sender's data comes from elsewhere.
            Note::Start { is_decided: true, .. } if !self.state.is_decided => {
                return Err(DatabaseError::NeedsCopy.into());
            }
            Note::Start { from, version, .. } => Some((*from, *version)),
            Note::Offer { from, offer, .. } => Some((*from, offer.version)),
            _ => None,
        };
        // This lets the error of a command name the members that lack its version.
        if let Some((from, version)) = version {
            let statement = LevelStatement::new(version.into(), Index::ZERO, false);
            self.versions.on_statement(at.index, NodeId(from), statement);
        }
        match note {
            Note::Compare { scope, verifies } => {
                let verifies = self.shared.update(|coordinator| {
                    coordinator.comparisons.on_compare(at.index, scope, verifies)
                });
                self.inspector.scan(&self.database, at.index, scope, verifies);
            }
            Note::Digest { round, from, tables, engine } => self.shared.update(|coordinator| {
                coordinator.comparisons.on_digest(round, from, tables);
                coordinator.comparisons.on_engine(from, engine);
            }),
            note => {
                // A switch that is proposed from now on must follow this entry.
                self.shared.on_commit(State { applied: at.index, ..self.state }, false);
                let trial =
                    self.shared.update(|coordinator| coordinator.upgrade.on_note(at.index, note));
                if let Some(target) = trial {
                    let verdict = self.try_migration(at, target);
                    self.shared.update(|coordinator| coordinator.upgrade.on_tried(verdict));
                }
            }
        }
        Ok(())
    }

    fn state_after(&self, at: EntryId, switch: Switch) -> State {
        State {
            applied: at.index,
            version: switch.version.max(self.state.version),
            rules: switch.rules.max(self.state.rules),
            is_decided: true,
        }
    }

    /// Nothing is committed, so even a local failure or a panic only fails the attempt.
    fn try_migration(&mut self, at: EntryId, target: Switch) -> Verdict {
        let state = self.state_after(at, target);
        let interrupt = self.interrupt.with_timeout(self.migration_timeout);
        let _excused = self.shared.excuse.begin(self.migration_timeout);
        self.database.set_rules(state.rules);
        let tried = catch_engine_panic(|| {
            self.database
                .rehearse(|tx| self.run_migrations(tx, at, state, target.basis, &interrupt))
        });
        self.database.set_rules(self.state.rules);
        let failure = tried.inspect_err(|error| self.shared.on_error(error)).err();
        let failure = failure.map(|error| match error.into() {
            _ if interrupt.is_set() => {
                "the migration has exceeded `Persistent::migration_timeout`".to_owned()
            }
            DatabaseError::Migration { reason, .. } => reason,
            DatabaseError::Panicked { message, .. } => format!("the migration panicked: {message}"),
            DatabaseError::Full(_) => "the migration does not fit on the disk".to_owned(),
            error => with_causes(&error),
        });
        Verdict { at: at.index.get(), failure: failure.map(reason) }
    }

    /// Commits the migrations that lead to `state`.
    pub(super) fn migrate_to(&mut self, at: EntryId, state: State, basis: Basis) -> io::Result<()> {
        check_supported(state, self.release)?;
        // A query must know the version of its view.
        self.shared.queries.views.revoke();
        self.database.set_rules(state.rules);
        self.database.write(|tx| {
            self.run_migrations(tx, at, state, basis, &self.interrupt)?;
            Ok(Some(vec![state.row()]))
        })?;
        self.rehearser.get::<A, D>().on_schema_change();
        let has_migrated = self.state.version < state.version;
        if has_migrated {
            self.shared.update(|coordinator| coordinator.comparisons.request(Scope::Schema));
            self.shared.queries.reset();
        }
        self.versions.on_raise(at.index, state.version);
        self.on_commit(state, has_migrated)
    }

    fn run_migrations(
        &self,
        tx: &D::Transaction,
        at: EntryId,
        to: State,
        basis: Basis,
        interrupt: &Interrupt,
    ) -> io::Result<()> {
        let runner = Runner { database: &self.database, tx, rules: to.rules, interrupt };
        let own = self.shared.with(|coordinator| coordinator.upgrade.fingerprint(to.version));
        if own.zip(basis.fingerprint).is_some_and(|(ours, theirs)| ours != theirs) {
            return Err(DatabaseError::EditedMigration(to.version).into());
        }
        for version in self.state.version + 1..=to.version {
            let stamp = basis.stamp.map(|stamp| stamp.derive(version));
            Self::run_migration(
                &runner,
                &self.steps,
                &Context::new(at, version).with_stamp(stamp),
            )?;
        }
        Ok(())
    }

    pub(super) fn run_migration(
        runner: &Runner<'_, D>,
        steps: &Steps,
        context: &Context,
    ) -> io::Result<()> {
        let version = context.version;
        // A trial has another position than the commit, which must not depend on it.
        let mut visible = context.with_rules(runner.rules);
        visible.at = EntryId::ZERO;
        let result = runner.run(Step::Migration, context, |tx| match steps.get::<D>(version) {
            Some(migrate) => migrate(tx, &visible),
            None => A::migrate(tx, version),
        })?;
        match result {
            Err(Outcome::Aborted(reason)) => {
                Err(DatabaseError::Migration { version, reason }.into())
            }
            _ => Ok(()),
        }
    }

    /// Whether migration 1 waits for an entry that gives it a time and a seed.
    pub(super) fn awaits_first_migration(&self) -> bool {
        self.shared.with(|coordinator| coordinator.upgrade.awaits_first_migration())
    }

    /// Whether the next command or raise shows that Kontiki 0.1.3 has founded the cluster on adopted
    /// files. In any other log, the entry of a founder comes first.
    pub(super) fn lacks_adopted_data(&self) -> bool {
        self.awaits_founder && !self.state.is_decided && 1 < self.membership.members.len()
    }
}
