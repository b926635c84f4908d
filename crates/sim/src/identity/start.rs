//! Starts and stops processes. The steps are those of `Builder::start` and of the server.

use std::{sync::Arc, time::Duration};

use kontiki::{
    Fence, Identity, IdentityRequest, Membership, NodeId, StartError, StoreId,
    storage::KnownPeers,
    transport::{DiscoverError, KnownStores},
    unstable::lifecycle::{
        fence::Place,
        join::{Listing, Policy, Response, Step, decide},
        lineage::{cluster_hash, hash},
        owner::check_owner,
        record::{Opening, Record},
        reservation::Reservation,
        seeds::{Next, Search, Settings},
    },
    with_causes,
};
use kontiki_log::{Log, Opened};

use super::{
    member::{Member, Stored},
    world::{Kind, Pid, Process, Stage, World, data_dir, log_options},
};

const BACKOFF: Duration = Duration::from_millis(200);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

impl World {
    /// Starts the host's process, and restarts it whenever it ends.
    pub(super) fn enable(&mut self, host: usize) {
        self.hosts[host].is_enabled = true;
        self.start(host);
    }

    pub(super) fn disable(&mut self, host: usize) {
        self.hosts[host].is_enabled = false;
        self.exit(host);
    }

    /// Ends the process with a power loss.
    pub(super) fn exit(&mut self, host: usize) {
        self.hosts[host].process = None;
        self.hosts[host].volume.disk.crash(self.draws.bits());
        let delay = self.draws.millis(50..=1_500);
        self.after(delay, move |world| world.start(host));
    }

    fn start(&mut self, host: usize) {
        if !self.hosts[host].is_enabled || self.hosts[host].process.is_some() {
            return;
        }
        let incarnation = self.draws.bits();
        self.hosts[host].process = Some(Process { incarnation, stage: Stage::Starting });
        let pid = Pid { host, incarnation };
        let new_store = StoreId(self.draws.bits());
        let kind = self.sites[self.hosts[host].site].kind;
        match self.hosts[host].volume.identity() {
            Some(Identity { cluster, node, genesis, .. }) => {
                self.open(pid, &IdentityRequest { cluster, node, genesis, new_store });
            }
            None if kind == Kind::Seeds => self.begin_search(pid, new_store),
            None => self.discover(pid, new_store),
        }
    }

    fn begin_search(&mut self, pid: Pid, fresh: StoreId) {
        let host = &self.hosts[pid.host];
        let disk = host.volume.disk();
        let settings = Settings {
            address: Arc::clone(&host.address),
            seeds: self.sites[host.site].listed.clone(),
            token: hash(host.token.bytes()),
            limits: 0,
            is_witness: false,
        };
        let created = disk.create_dir_all(data_dir()).map_err(StartError::System);
        match created.and_then(|()| Reservation::renew(&*disk, data_dir(), fresh)) {
            Ok(reservation) => {
                self.set_stage(
                    pid.host,
                    Stage::Searching(Search::new(settings, reservation, pid.incarnation)),
                );
                self.run_round(pid);
            }
            Err(error) => self.fail_start(pid.host, &error),
        }
    }

    fn search(&mut self, pid: Pid) -> &mut Search {
        match self.hosts[pid.host].process.as_mut().map(|process| &mut process.stage) {
            Some(Stage::Searching(search)) => search,
            _ => unreachable!("a search ends only in its own continuation"),
        }
    }

    fn run_round(&mut self, pid: Pid) {
        let seeds: Vec<String> = self.search(pid).peers().cloned().collect();
        self.call_all(pid, &seeds.clone(), Self::report, move |world, reports| {
            let results: Vec<_> =
                reports.into_iter().map(|it| it.ok_or_else(String::new)).collect();
            match world.search(pid).on_round(&results) {
                Next::Start(identity) => world.open(pid, &identity),
                Next::Confirm => world.run_round(pid),
                Next::Wait(_) => world.after_in(pid, BACKOFF, move |world| world.run_round(pid)),
                Next::Request { peer, request } => {
                    let sent = request.clone();
                    let serve = move |world: &mut Self, server, respond| {
                        world.enroll(server, sent, respond);
                    };
                    world.call(pid, &seeds[peer], JOIN_TIMEOUT, serve, move |world, grant| {
                        match grant.and_then(|grant| request.accept(&grant)) {
                            Some(identity) => world.open(pid, &identity),
                            None => world.after_in(pid, BACKOFF, move |world| world.run_round(pid)),
                        }
                    });
                }
            }
        });
    }

    /// Asks the peers as the server or the library does, with the policy that follows from the settings.
    fn discover(&mut self, pid: Pid, new_store: StoreId) {
        let host = &self.hosts[pid.host];
        let site = &self.sites[host.site];
        let address = Arc::clone(&host.address);
        let voters =
            Membership::of_voters((1..).map(NodeId).zip(site.listed.iter().map(String::as_str)));
        let founder =
            voters.members.iter().find(|it| it.address == address && !host.joins).map(|it| it.id);
        let policy = if founder.is_some() { Policy::Bootstrap } else { Policy::Join };
        let mut peers = match policy {
            Policy::Bootstrap => site.listed.clone(),
            _ => site.hosts.iter().map(|peer| self.hosts[*peer].address.to_string()).collect(),
        };
        peers.retain(|peer| **peer != *address);
        if policy == Policy::Bootstrap && host.is_library {
            peers.clear();
        }
        let cluster = cluster_hash(&voters, host.token);
        let serve = move |world: &Self, server| world.introduce(server, &address);
        self.call_all(pid, &peers, serve, move |world, answers| {
            let answers: Vec<_> = answers.into_iter().flatten().collect();
            let responses = answers.iter().map(|(cluster, found)| {
                let member = match found {
                    Ok(it) => Listing::awaited(
                        &it.membership,
                        it.id,
                        founder.unwrap_or_default(),
                        &voters,
                    ),
                    Err(DiscoverError::Bound { id, .. }) => {
                        Listing::Taken { id: id.get(), is_learner: false }
                    }
                    Err(_) => Listing::Absent,
                };
                Response { cluster: *cluster, is_verified: true, member }
            });
            let request = match (decide(policy, &responses.collect::<Vec<_>>()), founder) {
                (Step::Bootstrap, Some(node)) => {
                    IdentityRequest { cluster, node, genesis: voters, new_store }
                }
                (Step::Start { response }, _) => {
                    let found = answers[response].1.clone().expect("the member is awaited");
                    let genesis = Membership::clone(&found.membership);
                    IdentityRequest { cluster: found.cluster, node: found.id, genesis, new_store }
                }
                _ => {
                    return world
                        .after_in(pid, BACKOFF, move |world| world.discover(pid, new_store));
                }
            };
            world.open(pid, &request);
        });
    }

    fn open(&mut self, pid: Pid, request: &IdentityRequest) {
        self.set_stage(pid.host, Stage::Starting);
        let member = match self.open_storage(pid.host, request) {
            Ok(member) => member,
            Err(error) => return self.fail_start(pid.host, &error),
        };
        let advertised = Arc::clone(&self.hosts[pid.host].address);
        let place = Place {
            id: member.local.id,
            membership: &member.local.membership,
            initial: &member.initial,
            advertised: Some(&advertised),
        };
        let Some(recorded) = place.moves_from() else {
            return self.serve(pid, member);
        };
        self.call_all(pid, &[recorded.to_owned()], Self::report, move |world, reports| {
            let report = reports.into_iter().flatten().next();
            let id = member.local.id;
            match report
                .and_then(|report| member.record.on_own_address(id, pid.incarnation, &report))
            {
                Some(cause) => world.fence(pid.host, member.record, cause),
                None => world.serve(pid, member),
            }
        });
    }

    fn open_storage(
        &mut self,
        host: usize,
        request: &IdentityRequest,
    ) -> Result<Member, StartError> {
        let seed = self.draws.bits();
        let host = &mut self.hosts[host];
        let disk = host.volume.disk();
        let (log, opened) = Log::open(Arc::clone(&disk), data_dir(), request, log_options(seed))
            .map_err(|error| StartError::Log(error.into()))?;
        let Opened { identity, recovered, .. } = &opened;
        let opening = Opening {
            identity,
            recovered,
            shares_lineage: true,
            token: hash(host.token.bytes()),
            scope: &host.scope,
        };
        let record = Record::open(&*disk, data_dir(), opening)?;
        check_owner(&mut host.volume.database, identity.store, recovered)?;
        let peers =
            KnownPeers::open(disk, data_dir()).map_err(|error| StartError::Log(error.into()))?;
        let known_stores = KnownStores::in_file(peers);
        let database = host.volume.database.clone();
        Member::open(Stored { log, opened, record, known_stores, database }, host, seed, self.now)
    }

    fn fail_start(&mut self, host: usize, error: &StartError) {
        let what = match error {
            _ if self.hosts[host].volume.disk.is_halted() => "power loss during a start",
            StartError::Fenced { .. } => {
                self.hosts[host].volume.is_fenced = true;
                "start of a fenced node rejected"
            }
            StartError::Scope { .. } => "start in another scope rejected",
            StartError::ForeignState { .. } => "start with a foreign database rejected",
            _ => {
                return self.checker.fail(format!(
                    "{} cannot start: {}",
                    self.hosts[host].address,
                    with_causes(error)
                ));
            }
        };
        self.note(host, what, "");
        self.exit(host);
    }

    pub(super) fn fence_member(&mut self, host: usize, cause: Fence) {
        if let Some(record) = self.member(host).map(|member| member.record.clone()) {
            self.fence(host, record, cause);
        }
    }

    /// Stops the process after it has tried to make the fence durable.
    pub(super) fn fence(&mut self, host: usize, mut record: Record, cause: Fence) {
        let what = match cause {
            Fence::Copy => "copy fenced",
            Fence::RolledBack { .. } => "rolled-back founder fenced",
            _ => "wiped founder fenced",
        };
        self.note(host, what, "");
        self.checker.on_fenced(&self.hosts[host]);
        record.fence = Some(cause);
        let volume = &mut self.hosts[host].volume;
        volume.is_fenced = record.write(&volume.disk, data_dir()).is_ok();
        self.exit(host);
    }
}
