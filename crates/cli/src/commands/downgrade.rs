//! The `downgrade` command.

use std::io;

use clap::{Args, Subcommand};
use kontiki_server::proto::etcdserverpb::{DowngradeRequest, downgrade_request::DowngradeAction};

use crate::{client::ClientArgs, failure::Failure, output::Answer};

const HELP: &str = "\
Members can be rolled back to the previous release until the cluster's feature level is raised.
TARGET_VERSION is the etcd API version that precedes the current one. If you pass a different
version, `validate` reports the expected one.

Examples:
  kontiki downgrade validate 3.5   # check that a rollback is possible
  kontiki downgrade enable 3.5     # freeze the feature level
  kontiki downgrade cancel         # allow the feature level to increase again";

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
    Validate {
        /// etcd API version to downgrade to, such as 3.5
        target_version: String,
    },
    /// Freeze the feature level so that members can be rolled back
    Enable {
        /// etcd API version to downgrade to, such as 3.5
        target_version: String,
    },
    /// Cancel the downgrade and allow the feature level to increase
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
    let answer =
        Answer::new(done.header, words).with_message(&done).with("version", done.version.as_str());
    Ok(client.output(stdout).answer(&answer.with_line("Version", format!("{:?}", done.version)))?)
}
