//! `kontiki rebuild`: the last resort after a permanent loss of quorum.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
};

use clap::Args;
use kontiki_server::Rebuild;

use crate::failure::{Failure, with_causes};

const HELP: &str = "\
Use this command only when a majority of the voters is permanently lost. It turns the member in
--data-dir into a new single-member cluster. If the other members can be recovered, recover them
instead.

Rebuilding can change the data in two ways:
  - Acknowledged writes that this member had not stored are lost.
  - Unacknowledged writes in this member's log become committed.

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
}

pub(crate) fn run(args: RebuildArgs, stdout: &mut dyn io::Write) -> Result<(), Failure> {
    let mut rebuild = Rebuild::new(args.data_dir);
    rebuild.peer_url = args.peer_url;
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
