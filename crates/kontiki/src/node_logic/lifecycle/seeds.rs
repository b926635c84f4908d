//! How a node without data finds its place, when all nodes are given the same seed addresses.
//!
//! The node probes the other seeds in rounds. If all seeds are empty, the lowest one bootstraps a
//! cluster whose initial membership has their store IDs. Any other node asks a member to
//! [enroll](super::enroll) it.
//!
//! The responses of a round arrive at different times, so a node starts only after two consecutive
//! rounds have led to the same result:
//!
//! - If every seed was empty with the same store ID in both, all were empty at once in between.
//! - A seed stops reporting that it is empty before it confirms an initial membership. It therefore
//!   cannot follow a founder that has lost its disk, and also let that founder bootstrap again.

use std::sync::Arc;

use kontiki_log::IdentityRequest;
use kontiki_raft::{Bytes, Member, MemberRole, Membership, NodeId};

use super::{
    enroll::JoinRequest,
    join::{Listing, Policy, Response, Step, Wait, decide, overlap},
    lineage::{self, hash},
    report::{Invitation, Report, State},
    reservation::{Reservation, twins},
};

/// The settings of a node with seeds.
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_structs, reason = "the simulator constructs it")]
pub struct Settings {
    /// The node's own address.
    pub address: Arc<str>,
    /// The seed addresses, sorted and without duplicates.
    pub seeds: Vec<String>,
    /// The hash of the cluster token.
    pub token: u64,
    /// The hash of further settings on which the initial members must agree.
    pub limits: u64,
    /// Whether the node is a witness.
    pub is_witness: bool,
}

/// The result of one probe, or the reason that it failed.
pub type Probed = Result<Report, String>;

/// What to do after a round.
#[derive(Clone, Debug)]
#[expect(clippy::exhaustive_enums, reason = "every caller must handle each step")]
pub enum Next {
    /// Stop responding to probes, and create the log with this identity.
    Start(IdentityRequest),
    /// Run the next round without a delay.
    Confirm,
    /// Send the request. Start with the identity that it yields, or else run another round.
    Request {
        /// The position of the receiver among the [peers](Search::peers).
        peer: usize,
        /// The request.
        request: JoinRequest,
    },
    /// Run the next round after a delay. Contains the reason.
    Wait(String),
}

impl Next {
    /// Returns the [origin](super::report::Details::origin) of the cluster that this step enters, if a
    /// member has reported it in `results`.
    pub(crate) fn origin(&self, results: &[Probed]) -> Option<Bytes> {
        let entered = match self {
            Self::Start(identity) => identity.cluster,
            Self::Request { request, .. } => request.cluster,
            Self::Confirm | Self::Wait(_) => return None,
        };
        let members = results.iter().flatten().filter(
            |report| matches!(report.state, State::Member { cluster, .. } if cluster == entered),
        );
        members.filter_map(|report| report.details.as_ref()).find_map(|it| it.origin.clone())
    }
}

/// The search of one process.
#[derive(Debug)]
pub struct Search {
    settings: Settings,
    reservation: Reservation,
    incarnation: u64,
    rounds: u64,
    state: State,
    /// The cluster and node IDs that the previous round led to.
    unconfirmed: Option<(u64, NodeId)>,
}

impl Search {
    /// `incarnation` must be random.
    #[must_use]
    pub fn new(settings: Settings, reservation: Reservation, incarnation: u64) -> Self {
        let state = State::Empty { settings: settings.digest() };
        Self { settings, reservation, incarnation, rounds: 0, state, unconfirmed: None }
    }

    /// Returns the seeds to probe.
    pub fn peers(&self) -> impl Iterator<Item = &String> {
        self.settings.seeds.iter().filter(|seed| !overlap(seed, &self.settings.address))
    }

    /// Returns the response to probes. Publish it before acting on the result of a round.
    #[must_use]
    pub fn report(&self) -> Report {
        Report {
            store: self.reservation.store(),
            incarnation: self.incarnation,
            address: Arc::clone(&self.settings.address),
            state: self.state.clone(),
            details: None,
        }
    }

    /// Handles the results of probing all [peers](Self::peers), in their order.
    pub fn on_round(&mut self, results: &[Probed]) -> Next {
        self.rounds += 1;
        let attempt = self.incarnation.wrapping_add(self.rounds);
        let genesis = self.genesis(results);
        let (positions, responses): (Vec<usize>, Vec<Response>) = (self.peers().zip(results))
            .enumerate()
            .filter_map(|(position, (seed, result))| {
                Some((position, self.response(seed, result.as_ref().ok()?)?))
            })
            .unzip();
        let step = decide(Policy::Enroll { may_bootstrap: genesis.is_ok() }, &responses);
        self.state = match step {
            Step::Bootstrap | Step::Wait(_) => State::Empty { settings: self.settings.digest() },
            _ => State::Joining { attempt },
        };
        let unconfirmed = self.unconfirmed.take();
        let identity = match step {
            Step::Bootstrap => genesis.map(|genesis| self.founder(genesis)),
            Step::Start { response } => self.initial_member(responses[response], results),
            Step::Add { response }
            | Step::Replace { response, .. }
            | Step::RemoveLearner { response, .. } => {
                let cluster = responses[response].cluster;
                let members = positions.iter().zip(&responses).filter(|(_, it)| it.is_verified);
                let members: Vec<usize> = members.map(|(position, _)| *position).collect();
                // One of them may be partitioned from the leader, or have been removed.
                let turn = usize::try_from(self.rounds).unwrap_or_default() % members.len();
                return Next::Request {
                    peer: members[turn],
                    request: self.request(cluster, attempt),
                };
            }
            Step::Wait(Wait::Clusters(one, other)) => Err(format!(
                "the seeds belong to different clusters ({one:016x} and {other:016x}); stop the \
                 nodes of the cluster that is no longer in use"
            )),
            Step::Wait(_) => Err(self.obstacle(results).or(genesis.err()).unwrap_or_default()),
        };
        match identity {
            Ok(identity) if unconfirmed == Some((identity.cluster, identity.node)) => {
                Next::Start(identity)
            }
            Ok(identity) => {
                self.unconfirmed = Some((identity.cluster, identity.node));
                Next::Confirm
            }
            Err(why) => Next::Wait(why),
        }
    }

    /// Returns the initial membership if this node may create it.
    fn genesis(&self, results: &[Probed]) -> Result<Membership, String> {
        let Settings { address, seeds, .. } = &self.settings;
        let mut stores = vec![self.reservation.store()];
        for (seed, result) in self.peers().zip(results) {
            let report = result.as_ref().map_err(|error| {
                format!("cannot reach the seed {seed} ({error}); a new cluster needs all seeds")
            })?;
            match report.state {
                _ if !overlap(&report.address, seed) => return Err(misnamed(seed, report)),
                State::Empty { settings } if settings == self.settings.digest() => {
                    stores.push(report.store);
                }
                State::Empty { .. } => {
                    return Err(format!(
                        "the seed {seed} has other seeds, another cluster token or other session \
                         limits, or only one of the two restores or imports; use the same settings on all nodes"
                    ));
                }
                State::Joining { .. } | State::Member { .. } => {
                    return Err(format!("the seed {seed} is joining an existing cluster"));
                }
            }
        }
        if !overlap(&seeds[0], address) {
            return Err(format!("waiting for the seed {} to bootstrap the cluster", seeds[0]));
        }
        let mut genesis =
            Membership::of_voters((1..).map(NodeId).zip(seeds.iter().map(|it| &**it)));
        genesis
            .members
            .iter_mut()
            .zip(stores)
            .for_each(|(member, store)| member.store = Some(store));
        if let Some((one, other)) = twins(&genesis) {
            let address = |id| genesis.member(id).map_or("", |member| &member.address);
            return Err(format!(
                "the seeds {} and {} have the same store ID; upgrade them, or start them with empty \
                 data directories",
                address(one),
                address(other)
            ));
        }
        Ok(genesis)
    }

    fn founder(&self, genesis: Membership) -> IdentityRequest {
        let cluster = lineage::of_stores(&genesis).expect("the seeds have store IDs");
        IdentityRequest { cluster, node: NodeId(1), genesis, new_store: self.reservation.store() }
    }

    /// Returns the identity of a seed whose store ID is in the initial membership.
    fn initial_member(
        &self,
        found: Response,
        results: &[Probed],
    ) -> Result<IdentityRequest, String> {
        let Response { cluster, member, .. } = found;
        let Listing::Awaited { id, .. } = member else { unreachable!("{member:?} is not awaited") };
        let node = NodeId(id);
        let invitations = results.iter().flatten().filter_map(|report| match &report.state {
            State::Member { cluster: theirs, invitation } if *theirs == cluster => {
                invitation.as_ref()
            }
            _ => None,
        });
        // The oldest membership is the initial one, unless all of its other members were replaced.
        let memberships = invitations.flat_map(|it| [&it.initial, &it.current]);
        let oldest = memberships
            .filter_map(|membership| Some((membership, membership.member(node)?.store?)))
            .filter(|(_, store)| *store == self.reservation.store() || self.reservation.was(*store))
            .min_by_key(|(membership, _)| {
                (lineage::of_stores(membership) != Some(cluster), membership.next_id)
            });
        let (genesis, new_store) = oldest.ok_or("the membership has changed")?;
        Ok(IdentityRequest { cluster, node, genesis: Membership::clone(genesis), new_store })
    }

    fn request(&self, cluster: u64, attempt: u64) -> JoinRequest {
        let Settings { address, token, is_witness, .. } = self.settings.clone();
        JoinRequest {
            cluster,
            token,
            address,
            store: self.reservation.store(),
            attempt,
            is_witness,
        }
    }

    /// Describes the cluster of a seed that has data.
    fn response(&self, seed: &str, report: &Report) -> Option<Response> {
        let State::Member { cluster, invitation } = &report.state else { return None };
        let is_named = overlap(&report.address, seed);
        let invitation =
            invitation.as_ref().filter(|it| is_named && it.token == self.settings.token);
        let has_leader = report.details.as_ref().is_some_and(|details| details.active.is_some());
        Some(Response {
            cluster: *cluster,
            is_verified: invitation.is_some(),
            member: invitation
                .map_or(Listing::Absent, |invitation| self.listing(invitation, has_leader)),
        })
    }

    fn listing(&self, invitation: &Invitation, has_leader: bool) -> Listing {
        // A copy of this directory may have run under an earlier ID. The node takes that risk only
        // if the cluster may need it for its first quorum, and otherwise replaces that member.
        let is_own = |store| {
            store == self.reservation.store() || (!has_leader && self.reservation.was(store))
        };
        let members = &invitation.current.members;
        let newest = members.iter().rfind(|it| overlap(&it.address, &self.settings.address));
        match newest {
            None => Listing::Absent,
            // A member without a store ID may have run, with its ID known only to the leader.
            Some(Member { id, store, .. }) if store.is_some_and(is_own) => {
                Listing::Awaited { id: id.get(), is_initial: false }
            }
            Some(Member { id, role, .. }) => Listing::Taken {
                id: id.get(),
                is_learner: matches!(role, MemberRole::Learner { .. }),
            },
        }
    }

    /// Explains why this node cannot join the cluster of a seed that has data.
    fn obstacle(&self, results: &[Probed]) -> Option<String> {
        self.peers().zip(results).find_map(|(seed, result)| {
            let report = result.as_ref().ok()?;
            let State::Member { invitation, .. } = &report.state else { return None };
            Some(match invitation {
                _ if !overlap(&report.address, seed) => misnamed(seed, report),
                Some(_) => format!("the seed {seed} has another cluster token"),
                None => {
                    format!("the seed {seed} was started without `seeds`, so no node can join it")
                }
            })
        })
    }
}

fn misnamed(seed: &str, report: &Report) -> String {
    format!(
        "the seed {seed} leads to a node that advertises {}; check the name's DNS record, and list \
         each seed as it advertises itself",
        report.address
    )
}

impl Settings {
    /// Returns whether the node bootstraps a cluster without asking any peer.
    pub(crate) fn lists_only_itself(&self) -> bool {
        self.seeds.iter().all(|seed| overlap(seed, &self.address))
    }

    fn digest(&self) -> u64 {
        let seeds = self.seeds.iter().flat_map(|seed| seed.bytes().chain([0]));
        hash(seeds.chain(self.token.to_le_bytes()).chain(self.limits.to_le_bytes()))
    }
}
