//! Mutants of the server, which the server simulation must detect.

use super::Mutant;

pub(super) const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "authorize on a joining or repairing member before it has caught up (regression)",
        krate: "server",
        patches: &[(
            "authorize",
            "let access = permit.needs.access;",
            "let access = permit.needs.access;
             let is_range = permit.needs.needs_all_keys;
             if (access == Access::Change || (access == Access::Linearizable && is_range))
                 && !service.readiness.has_state()
                 && !service.auth.is_enabled()
             {
                 permit.needs.access = Access::Public;
             }",
        )],
    },
    Mutant {
        name: "apply a write after its permission was revoked (regression)",
        krate: "server",
        patches: &[("guards_hold", "self.auth.allows(&self.machine.store, guard)", "true")],
    },
    Mutant {
        name: "authorize a linearizable read before its barrier (regression)",
        krate: "server",
        patches: &[
            ("authorize", "if needs_barrier {", "if needs_barrier && access != Access::Linearizable {"),
            (
                "authorize",
                "result => result?",
                "result => {
                    let memory = result?;
                    if access == Access::Linearizable { service.read_barrier().await?; }
                    memory
                }",
            ),
            ("check_response", "self.recheck(service)", "Ok(())"),
        ],
    },
    Mutant {
        name: "issue a token for a password that changed during the login (regression)",
        krate: "server",
        patches: &[("authenticate", "*hash == stored", "!stored.is_empty() || hash.is_empty()")],
    },
    Mutant {
        name: "keep a watch whose recheck fails with another error than a denial (regression)",
        krate: "server",
        patches: &[(
            "cancel_unauthorized",
            "self.remove(watch_id);",
            "if failure.0.code() != tonic::Code::PermissionDenied { continue; }
             self.remove(watch_id);",
        )],
    },
    Mutant {
        name: "never recheck an observer (regression)",
        krate: "server",
        patches: &[
            ("revoked", "return failure;", ""),
            ("Observer::send", "self.permit.recheck(self.service)?;", ""),
        ],
    },
    Mutant {
        name: "cancel a watch with an expired token on any auth change (regression)",
        krate: "server",
        patches: &[(
            "Permit::check_user",
            "match self.identity.get()",
            "match self.identity.get().filter(|_| !matches!(self.needs.access, Access::Watch {..}))",
        )],
    },
    Mutant {
        name: "serve serializable reads while joining or repairing (regression)",
        krate: "server",
        patches: &[(
            "authorize",
            "access != Access::Diagnostic",
            "access != Access::Diagnostic && access != Access::Local",
        )],
    },
    Mutant {
        name: "start a watch while joining or repairing (regression)",
        krate: "server",
        patches: &[(
            "authorize",
            "access != Access::Diagnostic",
            "access != Access::Diagnostic && !matches!(access, Access::Watch { .. })",
        )],
    },
    Mutant {
        name: "let a waiter's cleanup delete the key unconditionally (regression)",
        krate: "server",
        patches: &[(
            "Waiter::cleanup",
            "let delete = delete_if_unchanged(&self.entry);",
            "let delete = delete_if_unchanged(&self.entry);
             return TxnRequest { compare: Vec::new(), ..delete };",
        )],
    },
    Mutant {
        name: "guard a waiter's cleanup by the create revision (regression)",
        krate: "server",
        patches: &[(
            "Waiter::cleanup",
            "let delete = delete_if_unchanged(&self.entry);",
            "let delete = delete_if_unchanged(&self.entry);
             let created = equals(&self.entry.key, CompareTarget::Create(create_revision));
             return TxnRequest { compare: vec![created], ..delete };",
        )],
    },
    Mutant {
        name: "count outages against leases (regression)",
        krate: "server",
        patches: &[("LeaseClock::lock", "(state, now)", "(state, self.env.now())")],
    },
    Mutant {
        name: "keep lease deadlines after an election (regression)",
        krate: "server",
        patches: &[("LeaseClock::on_term", "state.term < term", "state.term == u64::MAX")],
    },
    Mutant {
        name: "let a stalled renewal hold back later ones (regression)",
        krate: "server",
        patches: &[("renew", "timeout(wait,", "timeout(wait + Duration::from_secs(3_600),")],
    },
    Mutant {
        name: "count outages against leases on a member that gets no entries (regression)",
        krate: "server",
        patches: &[
            ("LeaseClock::sample", "|| is_silent", "|| (is_silent && false)"),
            // This rule covers the same outage, unless read barriers still succeed.
            ("LeaseClock::sample", "&& !is_lagging", ""),
        ],
    },
    Mutant {
        name: "never tick an idle log",
        krate: "server",
        patches: &[("track_availability", "service.leases.needs_tick()", "false")],
    },
    Mutant {
        name: "apply a client's write during an import",
        krate: "server",
        patches: &[("push_restricted", "if self.restrictions.is_importing() {", "if false {")],
    },
    Mutant {
        name: "serve a linearizable read during an import (regression)",
        krate: "server",
        patches: &[("authorize", "if permit.import.is_some_and(ImportEpoch::is_importing) {", "if false {")],
    },
    Mutant {
        name: "apply a delayed import step",
        krate: "server",
        patches: &[("plan", "if request.version != current.version {", "if false {")],
    },
    Mutant {
        name: "apply a put despite a manual NOSPACE alarm",
        krate: "server",
        patches: &[("check_alarms", "&& command.needs_space()", "&& false")],
    },
    Mutant {
        name: "reserve no space for the tombstones of live keys (regression)",
        krate: "store",
        patches: &[(
            "unallocated_bytes",
            "self.tail.bytes() as u64 + tombstones",
            "self.tail.bytes() as u64 + tombstones / u64::MAX",
        )],
    },
    Mutant {
        name: "accept any burst of writes between two samples of the free space (regression)",
        krate: "server",
        patches: &[
            ("propose_within_window", "UNLIMITED_BYTES <= window", "true"),
            (
                "is_reached",
                "usage.sample.filter(|_| !usage.is_full)",
                "usage.sample.filter(|_| false)",
            ),
        ],
    },
    Mutant {
        name: "release the write window of a write with an unknown outcome (regression)",
        krate: "server",
        patches: &[("propose_within_window", "if !matches!", "if true || !matches!")],
    },
    Mutant {
        name: "release the write window of a canceled write (regression)",
        krate: "server",
        patches: &[(
            "propose_within_window",
            "let result = self.submit(command).await;",
            "let held = admission.permit.take();
             let result = self.submit(command).await;
             admission.permit = held;",
        )],
    },
    Mutant {
        name: "invite a retry of an expired write (regression)",
        krate: "server",
        patches: &[("Retry::of", "is_repeatable(rpc)", "true")],
    },
    Mutant {
        name: "propose a write after its client's deadline (regression)",
        krate: "server",
        patches: &[(
            "Deadline::remaining",
            "self.0.map(|at| at.saturating_sub(env.now()))",
            "self.0.map(|at| (at + Duration::from_secs(60)).saturating_sub(env.now()))",
        )],
    },
    Mutant {
        name: "quarantine the only usable store (regression)",
        krate: "server",
        patches: &[("objection", "if peer.is_serving {", "if peer.is_voter {")],
    },
    Mutant {
        name: "exempt all store commands from two copies",
        krate: "server",
        patches: &[(
            "LogCommand::allows_single_copy",
            "|| crate::state::archive::is_bookkeeping(command)",
            "|| true",
        )],
    },
    Mutant {
        name: "count the tombstones of deleted keys toward the quota (regression)",
        krate: "store",
        patches: &[("Stats::update_sizes", "state.index.tombstone_bytes()", "0")],
    },
    Mutant {
        name: "scan the history for each resuming watcher, ahead of small reads (regression)",
        krate: "server",
        patches: &[
            ("read_missed", "Lane::Bulk", "Lane::Quick"),
            (
                "read_missed",
                "let revision = service.store.revision();",
                "let oldest = service.store.compact_revision();
                 drop(service.store.scan_events(oldest, &mut |_| std::ops::ControlFlow::Continue(())));
                 let revision = service.store.revision();",
            ),
        ],
    },
    Mutant {
        name: "count a silent follower as having space (regression)",
        krate: "raft",
        patches: &[("Space::of", ".any(is_full_voter)", ".any(is_full_voter) && false")],
    },
];
