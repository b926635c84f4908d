//! The `alarm` command.

use std::io;

use clap::{Args, Subcommand};
use kontiki_server::proto::etcdserverpb::{AlarmRequest, alarm_request::AlarmAction};

use crate::{client::ClientArgs, failure::Failure};

const EXAMPLES: &str = "\
A member raises NOSPACE while its disk or memory is full, and CORRUPT while its store is corrupt
or has diverged. Alarms clear automatically when the condition is resolved. A disarmed alarm is
raised again if the condition persists.

Examples:
  kontiki alarm list
  kontiki alarm disarm     # clear the alarms of members that are permanently down";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AlarmArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
#[command(disable_help_subcommand = true)]
enum Action {
    /// List the alarms of all members
    List,
    /// Disarm all alarms and list them
    Disarm,
}

pub(super) async fn alarm(
    args: &AlarmArgs,
    client: &ClientArgs,
    stdout: &mut dyn io::Write,
) -> Result<(), Failure> {
    let mut server = client.connect().await?;
    let all = client.with_timeout(server.alarm(AlarmRequest::default())).await?;
    match args.action {
        Action::List => client.output(stdout).alarms(&all)?,
        Action::Disarm => {
            for alarm in all.alarms {
                let disarm = AlarmRequest {
                    action: AlarmAction::Deactivate.into(),
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                let disarmed = client.with_timeout(server.alarm(disarm)).await?;
                client.output(stdout).alarms(&disarmed)?;
            }
        }
    }
    Ok(())
}
