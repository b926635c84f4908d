//! Starts the clusters that the workloads need, and collects the results of all rounds.

use std::ffi::OsString;

use serde_json::{Value, json};

use super::{
    Options, bulk_writes, history, kubernetes, library, million_keys,
    network::{Sampler, lagging_follower},
    workloads::{Kind, Workload},
};
use crate::{
    Result,
    cluster::{Cluster, Layout, Throttle},
    machine::Mount,
    server::Server,
};

/// The results of one workload, by side and round.
pub(super) type Results = [Vec<Value>; 2];

pub(super) struct Schedule<'a> {
    pub(super) options: &'a Options,
    pub(super) mount: &'a Mount,
    pub(super) servers: [&'a Server; 2],
    pub(super) names: [&'a str; 2],
    /// Precedes the command line of each server.
    pub(super) wrapper: &'a [OsString],
}

impl Schedule<'_> {
    /// Fails with the reason if this machine cannot run the workload.
    pub(super) fn check(&self, workload: &Workload) -> Result {
        match workload.kind {
            Kind::LimitedDisk(_) => self.throttle().map(drop),
            Kind::MillionKeys(operation) => operation.check_tools(self.servers[1]),
            Kind::Network(_) | Kind::EmptyFollower if self.options.servers < 3 => {
                Err("it needs three or more servers".into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the results in the order of `workloads`.
    pub(super) fn run(&self, workloads: &[&Workload]) -> Result<Vec<Results>> {
        let mut all = Vec::new();
        for group in workloads.chunk_by(|a, b| a.kind.shares_cluster_with(b.kind)) {
            let mut results = vec![Results::default(); group.len()];
            let (clusters, rounds_per_cluster) = match group[0].kind {
                Kind::MillionKeys(_) => (1, self.options.rounds),
                _ => (self.options.rounds, 1),
            };
            for side in (0..clusters).flat_map(|_| 0..2) {
                let mut cluster = self.prepare(group[0].kind, self.servers[side])?;
                for index in (0..rounds_per_cluster).flat_map(|_| 0..group.len()) {
                    let (Workload { name, kind }, rounds) =
                        (group[index], &mut results[index][side]);
                    let names =
                        if matches!(kind, Kind::Library) { library::NAMES } else { self.names };
                    let label = format!("{}/{name}/{}", names[side], rounds.len() + 1);
                    let mut result = self
                        .measure(*kind, &mut cluster, side)
                        .map_err(|it| format!("{label}: {it}"))?;
                    eprintln!("{label:40} {}", super::summary::progress(&result));
                    result["label"] = json!(label);
                    rounds.push(result);
                }
            }
            all.extend(results);
        }
        Ok(all)
    }

    fn throttle(&self) -> Result<Throttle> {
        Throttle::new(self.mount, bulk_writes::DISK_BYTES_PER_SECOND)
    }

    fn prepare(&self, kind: Kind, server: &Server) -> Result<Cluster> {
        let mut cluster = Cluster::new(self.options.data_dir())?;
        let single = Layout { members: 1, wrapper: self.wrapper, ..Layout::default() };
        let replicated = Layout {
            members: self.options.servers.into(),
            has_witness: self.options.witness && server.is_kontiki,
            link: self.options.delays.link(),
            ..single
        };
        match kind {
            Kind::Library => {}
            Kind::MillionKeys(_) | Kind::SingleServer(_) => cluster.start(server, single)?,
            Kind::Network(measurement) => {
                cluster.start(server, Layout { flags: measurement.flags(server), ..replicated })?;
            }
            Kind::EmptyFollower => {
                let flags = lagging_follower::short_log_flags(server);
                cluster.start(server, Layout { flags, ..replicated })?;
            }
            _ => cluster.start(server, replicated)?,
        }
        match kind {
            Kind::Load(_) => {
                cluster.run_checked("load --key-space 100000 --clients 4")?;
                history::add(&cluster, 100_000)?;
            }
            Kind::LimitedDisk(_) => cluster.throttle(&self.throttle()?)?,
            Kind::MillionKeys(_) => million_keys::load(&mut cluster)?,
            _ => {}
        }
        Ok(cluster)
    }

    fn measure(&self, kind: Kind, cluster: &mut Cluster, side: usize) -> Result<Value> {
        let seconds = self.options.seconds;
        let result = match kind {
            Kind::Load(arguments) => {
                cluster.run(&format!("{arguments} --duration={seconds} --warmup=1"))
            }
            Kind::LimitedDisk(values) => bulk_writes::put_16k(cluster, values, seconds),
            Kind::LightWriter => bulk_writes::light_writer(cluster, seconds),
            Kind::SingleServer(run) => run(cluster),
            Kind::MillionKeys(operation) => operation.run(cluster, self.servers[side]),
            Kind::EmptyFollower => lagging_follower::receive_gigabyte(cluster),
            Kind::Kubernetes => kubernetes::update_nodes(cluster, self.servers[0]),
            Kind::Library => library::run(library::NAMES[side], seconds),
            Kind::Network(measurement) => {
                let commit_time = self.options.delays.commit_time();
                measurement.run(cluster, Sampler { seconds, commit_time })
            }
        };
        cluster.check_running()?; // clients that fail over would hide a crash
        result
    }
}
