//! `archive delete`: removes a timeline that is no longer needed.

use std::{
    io,
    time::{Duration, SystemTime},
};

use clap::Args;
use kontiki_server::archive::{Archive, ArchiveError, Timeline};

use super::report::print_timeline;
use crate::failure::Failure;

/// A cluster that runs with the default interval uploads at least every 33 seconds.
const IDLE_TIME: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub(super) struct DeleteArgs {
    /// Delete it even if it may be in use, is unreadable, or has the highest revision
    #[arg(long)]
    force: bool,
}

/// Why `timeline` may still be needed.
fn objection(timeline: &Timeline, all: &[Timeline]) -> Option<&'static str> {
    let is_recent = |time| !SystemTime::now().duration_since(time).is_ok_and(|it| IDLE_TIME <= it);
    let others = all.iter().filter(|it| it.name != timeline.name && it.has_latest());
    match timeline.highest_revision() {
        None if timeline.damage.is_empty() => None,
        None => Some("it is unreadable, perhaps because it has another key"),
        highest if others.filter_map(Timeline::highest_revision).max() < highest => {
            Some("no other restorable timeline has reached its revision")
        }
        Some(_) if timeline.last_upload().is_some_and(is_recent) => {
            Some("a cluster has uploaded to it in the last two minutes")
        }
        Some(_) => None,
    }
}

impl DeleteArgs {
    pub(super) async fn run(
        &self,
        archive: &Archive,
        name: Option<&str>,
        stdout: &mut dyn io::Write,
    ) -> Result<(), Failure> {
        let all = archive.timelines(None).await?;
        let Some(timeline) = all.iter().find(|it| Some(&*it.name) == name) else {
            return Err(ArchiveError::Timeline(all.into_iter().map(|it| it.name).collect()).into());
        };
        print_timeline(timeline, true, stdout)?;
        if let Some(reason) = objection(timeline, &all).filter(|_| !self.force) {
            return Err(Failure::new(format!(
                "the timeline was not deleted, because {reason}; pass --force to delete it anyway"
            )));
        }
        archive.delete_timeline(timeline).await?;
        Ok(writeln!(stdout, "Deleted the timeline.")?)
    }
}
