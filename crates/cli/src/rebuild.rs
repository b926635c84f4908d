//! `kontiki rebuild`: the last resort after a permanent loss of quorum.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
};

use clap::Args;
use kontiki_server::{
    Rebuild,
    archive::{ArchiveError, Timeline, bump_above},
};

use crate::{
    archive_source::{Location, warn_of_unreadable},
    failure::{Failure, with_causes},
};

const HELP: &str = "\
Use this command only when a majority of the voters is permanently lost. It turns the member in
--data-dir into a new single-member cluster. If the other members can be recovered, recover them
instead.

Rebuilding can change the data in two ways:
  - Acknowledged writes that this member had not stored are lost.
  - Unacknowledged writes in this member's log become committed.

The revision rises and the history is discarded, so that watchers reload their state instead of
missing writes.

Choose the survivor with the most up-to-date log, using each survivor's /metrics. Compare
kontiki_log_last_term first. If the terms are equal, compare the larger of kontiki_log_last_index
and kontiki_applied_index. Stop that member, and rebuild only that one. Then add the other servers
as new members with empty data directories, using `kontiki members add`.

Example:
  kontiki rebuild --data-dir /var/lib/kontiki
  kontiki serve --name n1 --data-dir /var/lib/kontiki …    # with the same flags as before";

/// The text that the user must type to confirm.
const CONFIRMATION: &str = "lose data";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct RebuildArgs {
    /// Data directory of the surviving member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Peer URL to advertise in the new cluster (default: the current peer URL)
    #[arg(long, value_name = "URL")]
    peer_url: Option<String>,

    /// Continue even if log entries are corrupt or missing; those entries are lost
    #[arg(long)]
    accept_damaged_log: bool,

    /// Skip the confirmation prompt
    #[arg(long)]
    i_accept_data_loss: bool,

    /// Amount to add to the revision, so that no lost revision is reused; 0 keeps the history and
    /// reuses them (default: 1000000000, or a multiple that exceeds every timeline of the archive)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..=1 << 58))]
    #[expect(
        clippy::option_option,
        reason = "this is how clap models a flag with an optional value"
    )]
    bump_revision: Option<Option<i64>>,

    #[command(flatten)]
    archive: Location,
}

/// Lists the archive, if there is one. A rebuild must also work while that is unavailable.
async fn timelines(location: &Location, stdout: &mut dyn io::Write) -> io::Result<Vec<Timeline>> {
    let listed = async {
        let Some(archive) = location.open()? else { return Ok(Vec::new()) };
        match archive.timelines(None).await {
            Err(ArchiveError::Empty) => Ok(Vec::new()),
            result => result.map_err(Failure::from),
        }
    };
    listed.await.or_else(|failure| {
        writeln!(stdout, "Warning: cannot compare this member with the archive: {failure}")?;
        Ok(Vec::new())
    })
}

/// Returns the revision bump, and warns about the revisions that are lost or reused.
async fn plan_bump(
    args: &RebuildArgs,
    rebuild: &Rebuild,
    stdout: &mut dyn io::Write,
) -> Result<i64, Failure> {
    let timelines = timelines(&args.archive, stdout).await?;
    warn_of_unreadable(&timelines);
    let mut revision = 1;
    if let Some(highest) = timelines.iter().filter_map(Timeline::highest_revision).max() {
        let revisions = rebuild.revisions().map_err(|error| Failure::new(with_causes(&error)))?;
        let last = *revisions.end();
        revision = *revisions.start();
        if last < highest {
            writeln!(
                stdout,
                "Warning: the archive is newer than this member. It reaches revision {highest}, and this member\n\
                 at most {last}. `kontiki archive restore` may lose less than a rebuild."
            )?;
        }
    }
    let bump = args.bump_revision.flatten().unwrap_or_else(|| bump_above(&timelines, revision));
    if bump == 0 {
        writeln!(
            stdout,
            "Warning: with --bump-revision 0, the revisions of lost writes are reused. Watchers can then\n\
             miss events, and fencing tokens can repeat."
        )?;
    } else {
        writeln!(stdout, "The revision rises by {bump}, and all history is discarded.")?;
    }
    Ok(bump)
}

pub(crate) async fn run(args: RebuildArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let mut rebuild = Rebuild::new(args.data_dir.clone());
    rebuild.peer_url.clone_from(&args.peer_url);
    rebuild.accept_damage = args.accept_damaged_log;
    let to_failure = |error| Failure::new(with_causes(&error));
    let survivor = rebuild.survivor().map_err(to_failure)?;
    writeln!(
        stdout,
        "The data directory belongs to {survivor}.\n\
         Rebuilding turns it into a new single-member cluster and cannot be undone.\n\
         Acknowledged writes that it has not received ARE LOST. Unacknowledged writes may become \
         committed.\n\
         With a witness, the lost writes include all that were made while this member was down.\n\
         Before you continue, make sure that no other member can start with its old data. Those \
         members\n\
         could form a quorum of the old cluster and serve clients alongside the new one."
    )?;
    rebuild.bump_revision = plan_bump(&args, &rebuild, stdout).await?;
    if !args.i_accept_data_loss {
        confirm(stdout)?;
    }
    let rebuilt = rebuild.run().map_err(to_failure)?;
    writeln!(
        stdout,
        "{rebuilt}\n\
         Start the server with the same flags as before. Then add the other servers as new \
         members,\n\
         each with an empty data directory:\n  \
         kontiki members add NAME --peer-urls URL"
    )?;
    Ok(())
}

fn confirm(stdout: &mut dyn io::Write) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "cannot prompt for confirmation: stdin is not a terminal; pass --i-accept-data-loss \
             to proceed",
        ));
    }
    write!(stdout, "Type `{CONFIRMATION}` to continue: ")?;
    stdout.flush()?;
    let mut typed = String::new();
    io::stdin().read_line(&mut typed)?;
    if typed.trim() == CONFIRMATION {
        Ok(())
    } else {
        Err(Failure::new("rebuild canceled; nothing was changed"))
    }
}
