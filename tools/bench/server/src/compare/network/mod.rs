//! Workloads that expose round trips and flow control windows, at the leader and at a follower.

pub(super) mod lagging_follower;
mod requests;

use serde_json::{Value, json};

pub(super) use self::requests::Sampler;
use super::{
    schedule::Results,
    summary::{median, number, throughput},
    table::three_digits,
};
use crate::{
    Result,
    cluster::{Cluster, Role, failures},
    protocol::status::status_of,
    server::Server,
};

/// One row of the table.
#[derive(Clone, Copy)]
pub(super) enum Measurement {
    Put,
    Get,
    PacedGets,
    PacedPuts,
    Lock,
    Unlock,
    LockHandoff,
    TimeToLive,
    PacedKeepalives,
    DistantPut,
    AuthenticatedWatches,
    ResumedWatches,
    BulkPuts,
    LogCatchUp,
    SnapshotCatchUp,
}

impl Measurement {
    fn title(self) -> &'static str {
        match self {
            Self::Put => "Put, ms",
            Self::Get => "Linearizable get, ms",
            Self::PacedGets => "200 gets per second, ms",
            Self::PacedPuts => "20 puts per second, p90, ms",
            Self::Lock => "Lock, ms",
            Self::Unlock => "Unlock, ms",
            Self::LockHandoff => "Lock handoff, ms",
            Self::TimeToLive => "Lease time to live, ms",
            Self::PacedKeepalives => "100 keepalives per second, ms",
            Self::DistantPut => "Put of 1 MB from a distant client, ms",
            Self::AuthenticatedWatches => "Creating 100 watches with authentication, ms",
            Self::ResumedWatches => "Creating 100 watches from a revision with authentication, ms",
            Self::BulkPuts => "Puts of 100 kB per second (higher is better)",
            Self::LogCatchUp => "Catching up 200 MB from the log, ms",
            Self::SnapshotCatchUp => "Catching up 200 MB from a snapshot, ms",
        }
    }

    /// Whether it enables authentication or writes enough data to affect a later measurement.
    pub(super) fn needs_own_cluster(self) -> bool {
        matches!(
            self,
            Self::AuthenticatedWatches
                | Self::ResumedWatches
                | Self::BulkPuts
                | Self::LogCatchUp
                | Self::SnapshotCatchUp
        )
    }

    /// Returns the flags that `server` needs for this measurement.
    pub(super) fn flags(self, server: &Server) -> &'static [&'static str] {
        match self {
            Self::SnapshotCatchUp => lagging_follower::short_log_flags(server),
            _ => &[],
        }
    }

    fn roles(self) -> &'static [Role] {
        match self {
            Self::DistantPut => &[Role::Leader],
            Self::LogCatchUp | Self::SnapshotCatchUp => &[Role::Follower],
            _ => &[Role::Leader, Role::Follower],
        }
    }

    /// Returns a result with one number per role.
    pub(super) fn run(self, cluster: &mut Cluster, sampler: Sampler) -> Result<Value> {
        let leader = cluster.endpoint_of(Role::Leader)?;
        let follower = cluster.endpoint_of(Role::Follower)?;
        let term = status_of(leader)?.term;
        cluster.run_checked("load --prefix get/ --key-space 1")?;
        if matches!(self, Self::AuthenticatedWatches | Self::ResumedWatches) {
            requests::enable_authentication(leader)?;
        }
        let seconds = sampler.seconds;
        let mut result = json!({});
        let mut loads = Vec::new();
        for &role in self.roles() {
            let endpoint = if role == Role::Leader { leader } else { follower };
            let mut load = Load { cluster, role, seconds, results: &mut loads };
            result[field(role)] = json!(match self {
                Self::Put => sampler.put(endpoint)?,
                Self::Get => sampler.get(endpoint)?,
                Self::PacedGets =>
                    load.paced("get --prefix get/ --key-space 1 --rate 200", "p50")?,
                Self::PacedPuts => load.paced("put --rate 20", "p90")?,
                Self::Lock => sampler.lock(endpoint)?,
                Self::Unlock => sampler.unlock(endpoint)?,
                Self::LockHandoff => sampler.lock_handoff(endpoint)?,
                Self::TimeToLive => sampler.time_to_live(endpoint)?,
                Self::PacedKeepalives =>
                    load.paced("lease-keepalive --lease-ttl 3600 --rate 100", "p50")?,
                Self::DistantPut => sampler.large_put(cluster.distant(endpoint)?.address())?,
                Self::AuthenticatedWatches => requests::create_watches(endpoint, 0)?,
                Self::ResumedWatches => requests::create_watches(endpoint, 1)?,
                Self::BulkPuts => load.bulk_puts()?,
                Self::LogCatchUp | Self::SnapshotCatchUp =>
                    lagging_follower::catch_up(cluster, endpoint)?,
            });
        }
        // With authentication, etcd rejects the status request.
        result["had_election"] = json!(status_of(leader).is_ok_and(|it| it.term != term));
        result["errors"] = json!(loads.iter().map(failures).sum::<u64>());
        let other_cpu = loads.iter().map(|it| number(&it["other_cpu_pct"])).reduce(f64::max);
        result["other_cpu_pct"] = json!(other_cpu);
        result["loads"] = json!(loads);
        Ok(result)
    }
}

fn field(role: Role) -> &'static str {
    match role {
        Role::Leader => "at_leader",
        Role::Follower => "at_follower",
    }
}

/// Runs the load generator against one member, and keeps its results.
struct Load<'a> {
    cluster: &'a mut Cluster,
    role: Role,
    seconds: f64,
    results: &'a mut Vec<Value>,
}

impl Load<'_> {
    fn command(&self, arguments: &str, role: Role) -> String {
        let target = if role == Role::Leader { "--target-leader" } else { "--target-followers" };
        format!("{arguments} {target} --warmup 1 --duration {}", self.seconds)
    }

    /// Returns a latency percentile of an open loop, in milliseconds.
    fn paced(&mut self, arguments: &str, percentile: &str) -> Result<f64> {
        // A fixed interval could coincide with the round-trip time.
        let command = self.command(&format!("{arguments} --poisson --clients 200"), self.role);
        let result = self.cluster.run(&command)?;
        let latency = &result["latency_us"];
        let micros = if latency["n"] == 0 { f64::NAN } else { number(&latency[percentile]) };
        self.results.push(result);
        Ok(micros / 1000.0)
    }

    /// Returns the rate of large puts while the leader also has a light writer to protect.
    fn bulk_puts(&mut self) -> Result<f64> {
        let bulk = self.command("put --prefix big/ --val-size 100000 --clients 32", self.role);
        let light = self.command("put --rate 2 --clients 32", Role::Leader);
        let results = self.cluster.run_concurrently(&[&bulk, &light])?;
        let rate = throughput(&results[0]);
        self.results.extend(results);
        Ok(rate)
    }
}

/// Returns a table of medians and any warnings, or nothing if there are no rows.
pub(super) fn render<'a>(
    names: [&str; 2],
    results: impl Iterator<Item = (Measurement, &'a Results)>,
) -> String {
    let mut rows = String::new();
    let mut warnings = String::new();
    for (measurement, sides) in results {
        let title = measurement.title();
        rows += &format!("| {title} |");
        for (name, rounds) in names.iter().zip(sides) {
            for role in [Role::Leader, Role::Follower] {
                if measurement.roles().contains(&role) {
                    let value = median(rounds.iter().map(|it| number(&it[field(role)])));
                    rows += &format!(" {}", three_digits(value));
                }
                rows += " |";
            }
            if rounds.iter().any(|it| it["had_election"] == true) {
                warnings += &format!("\nWarning: {name} had an election during \"{title}\".\n");
            }
        }
        rows += "\n";
    }
    if rows.is_empty() {
        return rows;
    }
    let [ours, theirs] = names;
    format!(
        "| Measurement | {ours}, leader | {ours}, follower \
         | {theirs}, leader | {theirs}, follower |\n\
         | --- | ---: | ---: | ---: | ---: |\n{rows}{warnings}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(measurement: Measurement, had_election: bool) -> String {
        let round = |ms: u32| {
            let had_election = had_election && ms == 9;
            json!({"at_leader": ms, "at_follower": 2 * ms, "had_election": had_election})
        };
        let sides = [[90, 50, 57], [9, 1, 2]].map(|side| side.map(round).to_vec());
        render(["Kontiki", "etcd"], [(measurement, &sides)].into_iter())
    }

    #[test]
    fn a_row_has_the_median_of_each_system_and_measured_role() {
        let row = |measurement| report(measurement, false);
        assert!(row(Measurement::Put).ends_with("| Put, ms | 57.0 | 114 | 2.00 | 4.00 |\n"));
        assert!(row(Measurement::DistantPut).ends_with("ms | 57.0 | | 2.00 | |\n"));
        assert!(row(Measurement::LogCatchUp).ends_with("ms | | 114 | | 4.00 |\n"));
    }

    #[test]
    fn an_election_is_reported_because_it_changes_the_roles() {
        let report = report(Measurement::Put, true);
        assert!(report.contains("etcd had an election") && !report.contains("Kontiki had"));
    }
}
