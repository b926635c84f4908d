//! The `admin` command, which operates an application that embeds the library.

mod backup;
mod databases;
mod nodes;
mod printer;
mod save;
mod status;

use std::{io, path::PathBuf};

use clap::{Args, Subcommand};
use kontiki::remote::ClientError;
use serde_json::json;

use self::{
    nodes::{Nodes, NodesArgs},
    printer::{Format, Printer},
};
use crate::{failure::Failure, output::visible};

const EXAMPLES: &str = "\
The application must serve `admin_router` of the kontiki-http crate. List the URL of every node,
because some commands need a particular one. See docs/library/recovery.md for the procedures.

Examples:
  export KONTIKI_ADMIN_ENDPOINTS=127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003
  export KONTIKI_ADMIN_TOKEN=...
  kontiki admin status
  kontiki admin members remove n3
  kontiki admin backup app.backup";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, disable_help_subcommand = true)]
pub(crate) struct AdminArgs {
    #[command(subcommand)]
    action: Action,

    /// Output format
    #[arg(short = 'w', long, global = true, value_enum, value_name = "FORMAT")]
    #[arg(default_value = "simple")]
    write_out: Format,

    #[command(flatten)]
    nodes: NodesArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the members, their problems, the failure tolerance and any waiting migration; needs no quorum
    Status,
    /// Change the membership
    #[command(subcommand, alias = "member", disable_help_subcommand = true)]
    Members(MemberAction),
    /// Transfer the leadership
    #[command(alias = "move-leader")]
    Transfer {
        /// ID of the new leader, such as n2 (default: the best-suited voter)
        #[arg(value_parser = parse_member)]
        member: Option<u64>,
    },
    /// Write a backup with all acknowledged writes to a file, which appears only once it is verified
    Backup {
        /// Path of the backup file to write
        file: PathBuf,
    },
    /// Check a backup, and print the setting that restores it; needs no cluster
    Verify {
        /// Path of the backup file
        file: PathBuf,
    },
    /// Write a plain SQLite file with all acknowledged writes
    Export {
        /// Path of the file, which must not exist
        file: PathBuf,

        /// ID of the member whose copy to export (default: the first one that can)
        #[arg(long, value_parser = parse_member)]
        member: Option<u64>,
    },
    /// Compare the members' databases; the exit code is 1 if one differs or a voter is missing
    Compare,
    /// Replace a member's database with a copy of the leader's; rows that only it has are lost
    Repair {
        /// ID of the member, such as n2
        #[arg(value_parser = parse_member)]
        member: u64,
    },
}

#[derive(Debug, Subcommand)]
enum MemberAction {
    /// Remove a member; succeeds if it was already removed
    Remove {
        /// ID of the member, such as n2
        #[arg(value_parser = parse_member)]
        member: u64,
    },
}

/// Accepts an ID as the logs show it, and as JSON does.
fn parse_member(text: &str) -> Result<u64, &'static str> {
    let id = text.strip_prefix('n').unwrap_or(text).parse().ok();
    id.filter(|id| *id != 0).ok_or("use an ID from `kontiki admin status`, such as n2")
}

impl AdminArgs {
    pub(crate) async fn run(self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        let out = &mut Printer { stdout, format: self.write_out };
        let nodes = || Nodes::new(&self.nodes);
        match self.action {
            Action::Status => status::show(&nodes()?.survey().await?, out),
            Action::Members(MemberAction::Remove { member }) => {
                remove(&nodes()?, member, out).await
            }
            Action::Transfer { member } => transfer(&nodes()?, member, out).await,
            Action::Backup { file } => backup::save(&nodes()?, &file, out).await,
            Action::Verify { file } => backup::verify(&file, out),
            Action::Export { file, member } => {
                databases::export(&nodes()?, &file, member, out).await
            }
            Action::Compare => databases::compare(&nodes()?, out).await,
            Action::Repair { member } => databases::repair(&nodes()?, member, out).await,
        }
    }
}

async fn remove(nodes: &Nodes, member: u64, out: &mut Printer<'_>) -> Result<(), Failure> {
    nodes.survey_one_cluster().await?;
    let removed = nodes.cluster.remove_member(member).await;
    removed.map_err(|error| failed(&format!("remove n{member}"), &error, ""))?;
    let text = format!("Removed n{member}. Stop its process, if that still runs.");
    out.result(&json!({ "removed": member }), &text)
}

async fn transfer(nodes: &Nodes, to: Option<u64>, out: &mut Printer<'_>) -> Result<(), Failure> {
    let survey = nodes.survey_one_cluster().await?;
    let leader = nodes.cluster.transfer_leadership(to).await.map_err(|error| {
        let has_leader = survey.reports().any(|report| report.leader == Some(report.id));
        let advice = if has_leader { "" } else { "; --endpoints must include the leader" };
        failed("transfer the leadership", &error, advice)
    })?;
    out.result(&json!({ "leader": leader }), &format!("n{leader} is the leader."))
}

fn failed(operation: &str, error: &ClientError, advice: &str) -> Failure {
    Failure::new(format!("cannot {operation}: {}{advice}", visible(&error.to_string())))
}
