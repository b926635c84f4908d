//! Carries handshakes, messages, probes, claims and requests to join. The library's `lifecycle`
//! makes the decisions, as it does for the TCP transport.

use std::{sync::Arc, time::Duration};

use kontiki::{
    NodeId, StoreId,
    protocol::{Extension, Message},
    transport::{DiscoverError, Discovered, StoreCheck},
    unstable::lifecycle::{
        admission::{Greeting, Reaction, Refusal},
        dispute::{Rejection, Verdict},
        enroll::{Enrollment, Grant, JoinRequest},
        fence::{Contact, Place},
        history::{Comparison, History},
        lineage::{Lineage, hash},
        report::{Details, Invitation, Report, State},
    },
};
use kontiki_raft::Input;

use super::{
    checker::Provenance,
    member::{Changed, Member},
    network::{Respond, TIMEOUT},
    world::{Kind, Pid, Stage, World},
};

/// What a connection carries.
pub(super) enum Frame {
    Message(Message),
    Extension(Extension),
}

/// An outbound connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Dialing,
    Connected(Pid),
}

struct Hello {
    greeting: Greeting,
    store: StoreId,
    address: Arc<str>,
}

struct Welcome {
    server: Pid,
    store: StoreId,
    lineage: Lineage,
}

type Reply = Result<Welcome, Refusal>;

/// What precedes the messages on a connection.
#[derive(Clone, Copy)]
struct Preamble {
    from: NodeId,
    store: StoreId,
    lineage: Lineage,
    history: History,
}

impl World {
    /// Runs a decision about a member.
    fn consult<T>(
        &mut self,
        host: usize,
        decision: impl FnOnce(&mut Member, Place<'_>) -> Option<T>,
    ) -> Option<T> {
        let advertised = Arc::clone(&self.hosts[host].address);
        let member = self.member_mut(host)?;
        let membership = Arc::clone(&member.local.membership);
        let initial = Arc::clone(&member.initial);
        let place = Place {
            id: member.local.id,
            membership: &membership,
            initial: &initial,
            advertised: Some(&advertised),
        };
        decision(member, place)
    }

    fn dispute(&mut self, host: usize, peer: NodeId) {
        let now = self.now;
        if let Some(member) = self.member_mut(host) {
            member.node.on_dispute(now, peer);
        }
    }

    /// Adds what a peer knows. Returns `false` if it has another lineage.
    fn learn(&mut self, host: usize, peer: NodeId, lineage: Lineage) -> bool {
        if self.consult(host, |member, _| member.record.lineage.merge(lineage).err()).is_none() {
            return true;
        }
        self.note(host, "peer of another lineage rejected", "");
        self.dispute(host, peer);
        false
    }

    fn check_store(&mut self, host: usize, id: NodeId, found: StoreId) -> Result<(), Refusal> {
        let local = &self.member(host).expect("the member is serving").local;
        match local.check_peer(&local.membership, id, found) {
            StoreCheck::Same => {}
            StoreCheck::Changed { known } => {
                if local.membership.has_removed(id) {
                    self.note(host, "removed founder rejected", "");
                }
                self.dispute(host, id);
                return Err(Refusal::StoreChanged { id, known, found });
            }
            StoreCheck::Unrecorded => return Err(Refusal::Unrecorded),
        }
        self.handle(host, Input::PeerStore { id, store: found });
        Ok(())
    }

    /// Whether the process that last connected as `from` still has its connection to `pid`.
    fn has_inbound(&self, pid: Pid, from: NodeId) -> bool {
        let member = self.member(pid.host).expect("the member is serving");
        let Some(&(incarnation, _)) = member.senders.get(&from) else { return false };
        let is_sender = |&host: &usize| self.pid(host) == Some(Pid { host, incarnation });
        let sender = (0..self.hosts.len()).find(is_sender).and_then(|host| self.member(host));
        // The sender is still dialing while the reply to its handshake is in flight.
        let link = sender.and_then(|sender| sender.links.get(&member.local.id));
        link.is_some_and(|link| [Link::Dialing, Link::Connected(pid)].contains(link))
    }

    pub(super) fn dial_peers(&mut self, pid: Pid) {
        let member = self.member_mut(pid.host).expect("the member is serving");
        let listed =
            member.local.membership.members.iter().map(|it| (it.id, Arc::clone(&it.address)));
        let mut candidates: Vec<_> =
            listed.chain(member.announced.clone()).chain(member.fallbacks.clone()).collect();
        candidates.retain(|(id, _)| *id != member.local.id && !member.links.contains_key(id));
        for (to, address) in candidates {
            let own = Arc::clone(&self.hosts[pid.host].address);
            let has_inbound = self.has_inbound(pid, to);
            let member = self.member_mut(pid.host).expect("the member is serving");
            member.links.insert(to, Link::Dialing);
            // The transport forgets the address of a non-member with its last connection.
            let is_unlisted = member.local.membership.member(to).is_none();
            if is_unlisted && !has_inbound {
                member.announced.remove(&to);
            }
            let is_unlisted_leader =
                is_unlisted && member.node.status().soft_state.leader == Some(to);
            let local = &member.local;
            let incarnation = pid.incarnation;
            let greeting = Greeting { cluster: local.cluster, from: local.id, to, incarnation };
            let hello = Hello { greeting, store: local.store, address: own };
            let serve = move |world: &mut Self, server, respond: Respond<Reply>| {
                let reply = world.on_hello(server, hello);
                respond(world, reply);
            };
            self.call(pid, &address.clone(), TIMEOUT, serve, move |world, reply| {
                let links = &mut world.member_mut(pid.host).expect("the member is serving").links;
                links.retain(|id, link| *id != to || *link != Link::Dialing);
                match reply {
                    Some(reply) => world.on_reply(pid, to, &address, reply),
                    None if is_unlisted_leader => {
                        world.note(pid.host, "unlisted leader not reached", "");
                    }
                    None => {}
                }
            });
        }
    }

    /// Returns `None` if the process does not respond.
    fn on_hello(&mut self, server: Pid, hello: Hello) -> Option<Reply> {
        let Hello { greeting, store, address } = hello;
        let local = &self.member(server.host)?.local;
        let checked = greeting.check(local.cluster, local.id);
        let checked = checked.and_then(|()| self.check_store(server.host, greeting.from, store));
        let now = self.now;
        let member = self.member_mut(server.host)?;
        Some(checked.and_then(|()| {
            if let Some(&(incarnation, at)) = member.senders.get(&greeting.from) {
                greeting.check_beside(incarnation, Duration::from_nanos(now.get() - at.get()))?;
            }
            member.senders.insert(greeting.from, (greeting.incarnation, now));
            member.announced.insert(greeting.from, address);
            let lineage = Lineage::of_welcome(member.record.lineage.id);
            Ok(Welcome { server, store: member.local.store, lineage })
        }))
    }

    fn on_reply(&mut self, pid: Pid, peer: NodeId, address: &Arc<str>, reply: Reply) {
        let verified = reply.and_then(|welcome| {
            self.check_store(pid.host, peer, welcome.store)?;
            Ok(welcome)
        });
        let Welcome { server, lineage, .. } = match verified {
            Ok(welcome) => welcome,
            Err(refusal) => return self.on_refusal(pid, peer, address, &refusal),
        };
        if !self.learn(pid.host, peer, lineage) {
            return;
        }
        self.consult(pid.host, |member, place| {
            member.responses.on_accepted(place, peer);
            Some(())
        });
        if let Some(member) = self.member_mut(pid.host) {
            member.links.insert(peer, Link::Connected(server));
            member.confirmed.insert((peer, Arc::clone(address)));
        }
    }

    fn on_refusal(&mut self, pid: Pid, peer: NodeId, address: &str, refusal: &Refusal) {
        self.claim(pid, peer, address, refusal);
        let reaction = self.consult(pid.host, |member, place| {
            member.fallbacks.extend(refusal.next_address(place).map(|next| (peer, next.into())));
            Some(refusal.reaction(place, peer))
        });
        match reaction.unwrap_or(Reaction::Retry) {
            Reaction::Retry => {}
            Reaction::ProbeOwnAddress => self.check_own_address(pid),
            Reaction::Weigh { known } => {
                self.call_all(pid, &[address.to_owned()], Self::report, move |world, reports| {
                    world.weigh(pid.host, peer, known, reports.into_iter().flatten().next());
                });
            }
        }
    }

    fn weigh(&mut self, host: usize, peer: NodeId, known: StoreId, report: Option<Report>) {
        let now = self.now;
        let verdict = self.consult(host, |member, place| {
            let recorded = place.membership.member(peer).and_then(|member| member.store);
            let expected = recorded.or_else(|| member.local.known_stores.known(peer));
            let rejection = Rejection { peer, known, ours: member.local.store, expected, report };
            let summary = member.summary();
            Some(member.responses.weigh(now, &member.record, place, &summary, &rejection))
        });
        match verdict {
            None => {}
            Some(Verdict::Dispute) => self.dispute(host, peer),
            Some(Verdict::Stop(fault)) => self.on_stop(host, &fault),
            Some(Verdict::Fence(cause)) => self.fence_member(host, cause),
        }
    }

    fn check_own_address(&mut self, pid: Pid) {
        let recorded = self.consult(pid.host, |_, place| place.recorded().map(str::to_owned));
        self.call_all(pid, recorded.as_slice(), Self::report, move |world, reports| {
            let Some(report) = reports.into_iter().flatten().next() else { return };
            let cause = world.consult(pid.host, |member, place| {
                member.record.on_own_address(place.id, pid.incarnation, &report)
            });
            if let Some(cause) = cause {
                world.fence_member(pid.host, cause);
            }
        });
    }

    fn claim(&mut self, pid: Pid, peer: NodeId, address: &str, refusal: &Refusal) {
        let claim = self.consult(pid.host, |member, place| {
            let recorded = Arc::clone(&place.membership.member(peer)?.address);
            let contact = Contact {
                first_seen: member.local.known_stores.known(peer),
                is_address_confirmed: member.confirmed.contains(&(peer, recorded)),
            };
            member.record.claim(place, peer, refusal, contact)
        });
        let Some(claim) = claim else { return };
        let serve = move |world: &mut Self, server: Pid, _: Respond<()>| {
            let cause =
                world.consult(server.host, |member, place| member.record.on_claim(place, &claim));
            match cause {
                Some(cause) => world.fence_member(server.host, cause),
                None => *world.coverage.entry("claim ignored").or_default() += 1,
            }
        };
        self.call(pid, address, TIMEOUT, serve, |_, _| {});
    }

    /// Each frame carries the preamble, which a real connection sends once and after each change.
    pub(super) fn send(&mut self, host: usize, to: NodeId, frame: Frame) {
        let (Some(sender), Some(member)) = (self.pid(host), self.member(host)) else { return };
        let Some(&Link::Connected(receiver)) = member.links.get(&to) else { return };
        let from = member.local.id;
        let preamble = Preamble {
            from,
            store: member.local.store,
            lineage: member.record.lineage,
            history: member.summary().history,
        };
        let provenance = Provenance::of(&self.hosts[host]);
        let delay = self.delay() / 4;
        self.after(delay, move |world| {
            let is_open = world.pid(receiver.host) == Some(receiver)
                && world.is_connected(host, receiver.host);
            if is_open && world.on_preamble(receiver.host, sender, preamble) {
                world.checker.on_message(&world.hosts[receiver.host], from, provenance);
                let now = world.now;
                let member = world.member_mut(receiver.host).expect("the member is serving");
                member.senders.insert(from, (sender.incarnation, now));
                match frame {
                    Frame::Message(message) => {
                        member.node.handle(now, Input::Message { from, message });
                    }
                    Frame::Extension(extension) => {
                        member.node.handle(now, Input::Extension { from, extension });
                    }
                }
                world.run_turns(receiver.host);
            } else if world.pid(host) == Some(sender) {
                world.member_mut(host).expect("the member is serving").links.remove(&to);
            }
        });
    }

    /// Returns whether the connection stays open.
    fn on_preamble(&mut self, host: usize, sender: Pid, preamble: Preamble) -> bool {
        let Preamble { from, store, lineage, history } = preamble;
        let membership = &self.member(host).expect("the member is serving").local.membership;
        // The membership may have recorded another store ID since the handshake.
        let recorded = membership.member(from).and_then(|member| member.store);
        if recorded.is_some_and(|recorded| recorded != store) || !self.learn(host, from, lineage) {
            return false;
        }
        let comparison = self.on_history(host, from, history);
        if comparison == Comparison::Conflict {
            let member = self.member(host).expect("the member is serving");
            let id = member.local.id;
            let own = member.summary().history;
            let delay = self.delay();
            self.after_in(sender, delay, move |world| _ = world.on_history(sender.host, id, own));
        }
        comparison == Comparison::Compatible
    }

    fn on_history(&mut self, host: usize, peer: NodeId, theirs: History) -> Comparison {
        let comparison = self.consult(host, |member, place| {
            Some(member.summary().history.compare(place, peer, &theirs))
        });
        let comparison = comparison.unwrap_or(Comparison::Compatible);
        match comparison {
            Comparison::Compatible => {}
            Comparison::Stale(cause) => self.fence_member(host, cause),
            Comparison::Conflict => self.dispute(host, peer),
        }
        comparison
    }

    /// Responds to a probe.
    pub(super) fn report(&self, server: Pid) -> Option<Report> {
        let host = &self.hosts[server.host];
        let member = match &host.process.as_ref()?.stage {
            Stage::Starting => return None,
            Stage::Searching(search) => return Some(search.report()),
            Stage::Serving(member) => member,
        };
        let invitation = self.token_to_join(server.host).map(|token| Invitation {
            token,
            initial: Arc::clone(&member.initial),
            current: Arc::clone(&member.local.membership),
        });
        Some(Report {
            store: member.local.store,
            incarnation: server.incarnation,
            address: Arc::clone(&host.address),
            state: State::Member { cluster: member.local.cluster, invitation },
            details: Some(Details {
                id: member.local.id,
                active: member.summary().active,
                origin: None,
            }),
        })
    }

    fn token_to_join(&self, host: usize) -> Option<u64> {
        let host = &self.hosts[host];
        (self.sites[host.site].kind == Kind::Seeds).then(|| hash(host.token.bytes()))
    }

    /// Responds to a discovery request, with the cluster ID and the member at `address`.
    pub(super) fn introduce(
        &self,
        server: Pid,
        address: &str,
    ) -> Option<(u64, Result<Discovered, DiscoverError>)> {
        let local = &self.member(server.host)?.local;
        Some((local.cluster, local.introduce(&local.membership, address)))
    }

    /// Lets a member with seeds record that it has moved.
    pub(super) fn record_address(&mut self, host: usize) {
        let member = self.member(host).filter(|_| self.token_to_join(host).is_some());
        let change = member.and_then(|member| {
            let base = Arc::clone(&member.local.membership);
            let update = Enrollment::of_move(base, member.local.id, &self.hosts[host].address)?;
            update.change(&member.node.status())
        });
        if let Some(change) = change {
            self.change_membership(host, change, Box::new(|_, _| {}));
        }
    }

    pub(super) fn enroll(&mut self, server: Pid, request: JoinRequest, respond: Respond<Grant>) {
        let token = self.token_to_join(server.host);
        let member =
            self.member(server.host).filter(|it| request.check(it.local.cluster, token).is_ok());
        let Some(base) = member.map(|it| Arc::clone(&it.local.membership)) else {
            return respond(self, None);
        };
        self.call_all(
            server,
            &[request.address.to_string()],
            Self::report,
            move |world, reports| {
                let Ok(enrollment) = request.plan(base, reports[0].as_ref()) else {
                    world.note(
                        server.host,
                        "unconfirmed request to join rejected",
                        &request.address,
                    );
                    return respond(world, None);
                };
                let member = world.member(server.host).expect("the member is serving");
                let Some(change) = enrollment.change(&member.node.status()) else {
                    return respond(world, None);
                };
                let grant = move |world: &mut Self, result: Option<Changed>| {
                    let membership = result.and_then(Result::ok);
                    respond(world, membership.map(|it| enrollment.grant(it)));
                };
                world.change_membership(server.host, change, Box::new(grant));
            },
        );
    }
}
