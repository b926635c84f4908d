//! `archive list` and `archive verify`.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, SystemTime},
};

use chrono::{DateTime, SecondsFormat, Utc};
use clap::Args;
use kontiki_server::archive::{Archive, DamageKind, Point, Timeline};
use serde_json::{Value, json};

use crate::{duration, failure::Failure, progress::Progress};

#[derive(Args, Debug)]
pub(super) struct Report {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    /// Also print each timeline's cluster, origin and key count; this is the default for text on a
    /// terminal
    #[arg(long)]
    details: bool,
}

#[derive(Args, Debug)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    report: Report,

    /// Fail if the newest restorable point is older than this; allow at least a minute for an idle
    /// cluster
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    max_age: Option<Duration>,
}

/// The timeline that began last. A wrong clock can give a parent a later name than its child.
fn newest(timelines: &[Timeline]) -> Option<&Timeline> {
    timelines.iter().rfind(|parent| timelines.iter().all(|it| it.parent() != Some(&parent.name)))
}

impl VerifyArgs {
    pub(super) async fn verify(
        &self,
        archive: &Archive,
        timeline: Option<&str>,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        // The download may take longer than the allowed age.
        let began = SystemTime::now();
        let mut timelines = archive.timelines(timeline).await?;
        let listed = SystemTime::now();
        for timeline in &mut timelines {
            archive.verify(timeline, &mut Progress::percent("Verifying")).await?;
        }
        self.report.print(&timelines, stdout)?;
        for timeline in timelines.iter().filter(|it| !it.ranges.is_empty()) {
            if let Some(kind) = timeline.origin_damage {
                super::warn(&format!(
                    "{}/origin {kind}; `undo` cannot follow that timeline to its parent",
                    timeline.name
                ));
            }
        }
        let mut damage = timelines.iter().flat_map(|it| &it.damage).peekable();
        if damage.peek().is_some() {
            let text = "some objects are unusable; only the listed ranges can be restored";
            let advice = "; after a key change, verify each timeline with --timeline and its key";
            let is_of_key = |kind| matches!(kind, DamageKind::WrongKey | DamageKind::NotEncrypted);
            let advice = if damage.any(|it| is_of_key(it.kind)) { advice } else { "" };
            return Err(Failure::new(format!("{text}{advice}")));
        }
        let latest =
            newest(&timelines).filter(|it| it.has_latest()).and_then(|it| it.ranges.last());
        let Some(last) = latest.map(|it| it.last) else {
            return Err(Failure::new("the latest changes have no complete snapshot yet"));
        };
        if let Some(max_age) = self.max_age {
            if newest(&timelines).is_some_and(|new| timelines.iter().any(|it| new.ran_beside(it))) {
                return Err(Failure::new(
                    "several clusters have used the archive at the same time; select the one whose age matters with --timeline",
                ));
            }
            if began.duration_since(last.time).is_ok_and(|age| max_age < age) {
                return Err(Failure::new(format!(
                    "the newest restorable point is {last}, which is older than --max-age; check the log of the leader"
                )));
            }
            if last.time.duration_since(listed).is_ok_and(|ahead| max_age < ahead) {
                return Err(Failure::new(format!(
                    "the age of the newest restorable point is unknown, because {last} is in the future; check the clocks"
                )));
            }
        }
        if !self.report.json {
            writeln!(stdout, "All listed ranges are intact.")?;
        }
        Ok(())
    }
}

impl Report {
    pub(super) async fn list(
        &self,
        archive: &Archive,
        timeline: Option<&str>,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        let timelines = archive.timelines(timeline).await?;
        self.print(&timelines, stdout)?;
        if timelines.iter().all(|it| it.ranges.is_empty() && !it.damage.is_empty()) {
            return Err(Failure::new("no timeline is usable"));
        }
        Ok(())
    }

    fn print(&self, timelines: &[Timeline], stdout: &mut dyn io::Write) -> io::Result<()> {
        if self.json {
            let list: Value = timelines.iter().map(|it| to_json(it, self.details)).collect();
            return writeln!(stdout, "{list}");
        }
        let has_details = self.details || io::stdout().is_terminal();
        timelines.iter().try_for_each(|it| print_timeline(it, has_details, stdout))
    }
}

pub(super) fn print_timeline(
    timeline: &Timeline,
    has_details: bool,
    stdout: &mut dyn io::Write,
) -> io::Result<()> {
    writeln!(stdout, "Timeline {}", timeline.name)?;
    if has_details {
        let or_unknown = |text: Option<String>| text.unwrap_or_else(|| "not recorded".to_owned());
        let cluster = or_unknown(timeline.cluster_id().map(|id| format!("{id:x}")));
        let keys = or_unknown(timeline.keys().map(|it| it.to_string()));
        let damaged = timeline.origin_damage.map(|kind| format!("its record {kind}"));
        let origin = timeline.describe_origin().or(damaged);
        writeln!(stdout, "  cluster: {cluster}, keys: {keys}")?;
        writeln!(stdout, "  origin: {}", or_unknown(origin))?;
    }
    for (at, range) in timeline.ranges.iter().enumerate() {
        if 0 < at {
            writeln!(stdout, "  gap")?;
        }
        writeln!(stdout, "  {} to {}", range.first, range.last)?;
    }
    if !timeline.has_latest() && timeline.damage.is_empty() {
        writeln!(stdout, "  the latest changes are not restorable until a snapshot is complete")?;
    }
    timeline.damage.iter().try_for_each(|damage| writeln!(stdout, "  unusable: {damage}"))
}

fn to_json(timeline: &Timeline, has_details: bool) -> Value {
    let point = |point: Point| {
        let time = DateTime::<Utc>::from(point.time).to_rfc3339_opts(SecondsFormat::Millis, true);
        json!({ "revision": point.revision, "time": time })
    };
    let ranges = timeline
        .ranges
        .iter()
        .map(|it| json!({ "first": point(it.first), "last": point(it.last) }));
    let mut object = json!({
        "timeline": timeline.name,
        "ranges": ranges.collect::<Value>(),
        "has_latest": timeline.has_latest(),
        "unusable": timeline.damage.iter().map(ToString::to_string).collect::<Value>(),
    });
    if has_details {
        object["cluster_id"] = json!(timeline.cluster_id().map(|id| format!("{id:x}")));
        object["keys"] = json!(timeline.keys());
        object["origin"] = json!(timeline.describe_origin());
        object["parent"] = json!(timeline.parent());
    }
    object
}
