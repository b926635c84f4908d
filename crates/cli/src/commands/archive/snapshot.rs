//! The archive as a running cluster sees it: `archive snapshot`, and a line of `status`.

use std::{io, time::Duration};

use clap::Args;
use kontiki_server::proto::{
    etcdserverpb::StatusRequest,
    kontikipb::{ArchiveHealth, ArchiveSnapshotRequest, TimelineResponse},
};
use tokio::time;

use crate::{
    client::{ClientArgs, Connection},
    commands::{members::leader, status::members},
    duration,
    failure::Failure,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub(super) struct SnapshotArgs {
    /// How long to wait; the upload continues after that
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = duration::parse)]
    timeout: Duration,

    #[command(flatten)]
    client: ClientArgs,
}

impl SnapshotArgs {
    pub(super) async fn run(&self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let client = &self.client;
        let (mut leader, _) = leader(&members(client).await?, client).await.ok_or_else(|| {
            Failure::new(
                "cannot find the leader; check the cluster with `kontiki status --cluster`",
            )
        })?;
        let request = leader.archive_snapshot(ArchiveSnapshotRequest::default());
        let before = client.with_timeout(request).await?;
        let after = time::timeout(self.timeout, self.wait(&mut leader, &before)).await;
        let after = after.map_err(|_| {
            Failure::new(
                "the snapshot is not complete after --timeout; check the log of the leader",
            )
        })??;
        let revision = after.health.unwrap_or_default().verified_revision;
        let timeline = after.timeline;
        Ok(writeln!(
            stdout,
            "Uploaded a snapshot. Timeline {timeline} is verified up to revision {revision}."
        )?)
    }

    async fn wait(
        &self,
        leader: &mut Connection,
        before: &TimelineResponse,
    ) -> Result<TimelineResponse, Failure> {
        loop {
            time::sleep(POLL_INTERVAL).await;
            let now = self.client.read_with_timeout(leader.timeline(StatusRequest {})).await?;
            let health = now.health.filter(|it| it.is_uploading && now.timeline == before.timeline);
            let Some(health) = health else {
                return Err(Failure::new(
                    "the leader or the timeline has changed; rerun the command",
                ));
            };
            if before.sequence < health.verified_snapshot {
                return Ok(now);
            }
        }
    }
}

/// Describes the archive, given the view of each named member. Returns `None` if no member has one.
pub(crate) fn describe_health(views: &[(String, Option<ArchiveHealth>)]) -> Option<String> {
    let known = views.iter().filter_map(|(_, health)| *health);
    let health = known.max_by_key(|it| (it.is_uploading, it.verified_revision))?;
    let seconds = |millis: u64| millis.div_ceil(1000);
    let verified = health.verified_age_millis.map_or_else(
        || "no point is verified".to_owned(),
        |age| {
            format!(
                "verified up to revision {} as of {} s ago",
                health.verified_revision,
                seconds(age)
            )
        },
    );
    let uploaded = health.lag_millis.map_or_else(
        || "no complete upload".to_owned(),
        |lag| format!("upload lag {} s", seconds(lag)),
    );
    let problems = views.iter().filter_map(|(name, health)| match health {
        None => Some(format!("; {name} reports no archive")),
        Some(health) => health.lacks_access.then(|| format!("; {name} cannot access it")),
    });
    Some(format!("Archive: {verified}, {uploaded}{}.", problems.collect::<String>()))
}
