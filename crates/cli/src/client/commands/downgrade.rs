//! The `downgrade` command.

use std::io;

use clap::{Args, Subcommand};
use kontiki_server::proto::etcdserverpb::{DowngradeRequest, downgrade_request::DowngradeAction};

use crate::{
    client::{ClientArgs, output::Answer},
    failure::Failure,
};

const HELP: &str = "\
Servers can go back to the version before as long as the feature level of the cluster has not risen.
TARGET_VERSION is the version of etcd's API below the present one, as `validate` of a wrong one says.

Examples:
  kontiki downgrade validate 3.5   is there a way back?
  kontiki downgrade enable 3.5     keep it open, whatever the servers know
  kontiki downgrade cancel         the feature level may rise again";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DowngradeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// Check whether a downgrade is possible
    Validate { target_version: String },
    /// Freeze the feature level
    Enable { target_version: String },
    /// Let the feature level rise again
    Cancel,
}

pub(super) async fn downgrade(
    args: DowngradeArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let (name, action, version) = match args.action {
        Action::Validate { target_version } => {
            ("validate", DowngradeAction::Validate, target_version)
        }
        Action::Enable { target_version } => ("enable", DowngradeAction::Enable, target_version),
        Action::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
    };
    let mut server = client.connect().await?;
    let request = DowngradeRequest { action: action.into(), version };
    let done = client.with_timeout(server.downgrade(request)).await?;
    // Matches etcdctl's output.
    let words = format!("Downgrade {name} success, cluster version {}", done.version);
    let answer = Answer::new(done.header, words).with("version", &done.version);
    Ok(client.output(stdout).answer(&answer.with_line("Version", format!("{:?}", done.version)))?)
}
