//! The `undo` command: restores a prefix of a running cluster to its state before a mistake.
//!
//! The earlier state is read completely before anything is written. It is then compared with the
//! current one, so a rerun finds only the remaining differences and needs no saved progress.

mod history;
mod plan;
mod write;

use std::{
    ffi::OsString,
    io::{self, BufWriter, Write as _},
    ops::RangeInclusive,
    os::unix::ffi::OsStrExt as _,
    rc::Rc,
};

use clap::Args;
use tokio::task::LocalSet;

use super::{archive_source::Source, migration::copy::Side};
use crate::{client::ClientArgs, failure::Failure, output::Format, progress::Progress};
use plan::Action;

pub(crate) const EXAMPLES: &str = "\
The earlier state comes from the cluster's history, or from the archive if that history is compacted
or --timeline is given. If the command is interrupted, rerun it.

Examples:
  kontiki undo config/ --revision 4711 --dry-run
  kontiki undo config/ --revision 4711 --through 4730 --archive-url s3://backups/production";

#[derive(Args, Debug)]
pub(crate) struct UndoArgs {
    /// Prefix of the keys to restore; an empty one selects all keys
    prefix: OsString,

    /// Revision of the mistake; the keys get the values that they had before it
    #[arg(long, value_parser = clap::value_parser!(i64).range(2..1 << 62))]
    revision: i64,

    /// Last revision of a mistake that took several (default: --revision)
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(2..1 << 62))]
    through: Option<i64>,

    /// List the differences without changing anything
    #[arg(long)]
    dry_run: bool,

    /// Also list the current and the earlier values
    #[arg(long)]
    show_values: bool,

    /// Also restore keys that were changed or deleted after the mistake
    #[arg(long)]
    overwrite: bool,

    /// Restore keys whose lease has ended as permanent keys, instead of skipping them
    #[arg(long)]
    detach_leases: bool,

    #[command(flatten)]
    archive: Source,
}

struct Undo<'a> {
    args: &'a UndoArgs,
    prefix: &'a [u8],
    mistake: RangeInclusive<i64>,
    cluster: Rc<Side>,
    progress: Rc<Progress>,
}

pub(crate) async fn undo(
    args: &UndoArgs,
    client: ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mistake = args.revision..=args.through.unwrap_or(args.revision);
    if mistake.is_empty() {
        return Err(Failure::usage("--through must not be lower than --revision"));
    }
    if !matches!(client.write_out, Format::Simple) {
        return Err(Failure::usage("undo supports only --write-out simple"));
    }
    let progress = Rc::new(Progress::new());
    let cluster = Side::connect("the cluster", "--", client, Rc::clone(&progress)).await?;
    let undo = Undo { args, prefix: args.prefix.as_bytes(), mistake, cluster, progress };
    let mut stdout = BufWriter::new(stdout);
    let result = LocalSet::new().run_until(undo.run(&mut stdout)).await;
    undo.progress.end();
    stdout.flush()?;
    result
}

impl Undo<'_> {
    async fn run(&self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let earlier = self.read_earlier().await?;
        if earlier.keys.keys().next().is_none() {
            self.progress.print_line("Warning: no key had this prefix before that revision");
        }
        let plan = self.plan(&earlier, stdout).await?;
        stdout.flush()?;
        let mut counts = plan.counts;
        if !self.args.dry_run {
            let written = self.write(&plan.writes, &mut counts, stdout).await;
            written.map_err(|failure| {
                let remedy =
                    "once that is resolved, rerun the command to restore the remaining keys";
                Failure::new(format!("{failure}; {remedy}"))
            })?;
        }
        self.progress.end();
        let [recreated, reverted, deleted, changed, expired] = counts;
        let start = if self.args.dry_run { "Dry run, nothing was written" } else { "Done" };
        writeln!(
            stdout,
            "{start}: {recreated} recreated, {reverted} reverted, {deleted} deleted, {} skipped.",
            changed + expired
        )?;
        let overwrite = "--overwrite; that discards their later changes, even if the mistake did not affect them";
        for (action, flag) in
            [(Action::SkipChanged, overwrite), (Action::SkipExpired, "--detach-leases")]
        {
            if 0 < counts[action as usize] {
                writeln!(stdout, "To restore the keys that are marked `{action}`, pass {flag}.")?;
            }
        }
        Ok(())
    }
}
