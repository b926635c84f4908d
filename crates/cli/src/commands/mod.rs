//! The client subcommands and their dispatch.

mod alarm;
pub(crate) mod archive;
pub(crate) mod auth;
mod backup_file;
mod check;
mod downgrade;
mod download;
mod endpoint;
mod etcdutl;
mod kv;
mod lease;
mod lock;
mod members;
mod restore;
mod safe_to_stop;
mod session;
pub(crate) mod snapshot;
mod status;
mod top;
mod txn;
mod txn_text;
mod watch;
mod witness;

use std::io;

use clap::{ArgMatches, Args, Subcommand, parser::ValueSource};

use super::{
    migration::{import, make_mirror},
    undo,
};
use crate::{client::ClientArgs, failure::Failure};

pub(crate) use etcdutl::Etcdutl;

/// The client commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Set the value of a key
    #[command(after_help = "Examples:\n  kontiki put hello world\n  kontiki put config < file")]
    Put(Call<kv::PutArgs>),
    /// Get a key, a range of keys or all keys with a prefix
    #[command(after_help = GET_EXAMPLES)]
    Get(Call<kv::GetArgs>),
    /// Delete a key, a range of keys or all keys with a prefix
    Del(Call<kv::DelArgs>),
    /// Run a transaction read from stdin
    #[command(after_help = txn_text::HELP)]
    Txn(Call<txn::TxnArgs>),
    /// Compact the key history before a revision
    #[command(visible_alias = "compaction")]
    Compact(Call<kv::CompactArgs>),
    /// Watch a key, a range of keys or all keys with a prefix
    #[command(after_help = watch::EXAMPLES)]
    Watch(Call<watch::WatchArgs>),
    /// Grant, revoke, renew and list leases
    Lease(Call<lease::LeaseArgs>),
    /// Acquire a lock, and optionally run a command while holding it
    #[command(after_help = lock::LOCK_EXAMPLES)]
    Lock(Call<lock::LockArgs>),
    /// Campaign in an election, or observe it
    #[command(after_help = lock::ELECT_EXAMPLES)]
    Elect(Call<lock::ElectArgs>),
    /// Show the role, term and index of each endpoint
    Status(Call<status::StatusArgs>),
    /// Check whether the cluster keeps serving if a member stops
    #[command(after_help = safe_to_stop::NOTES)]
    SafeToStop(Call<safe_to_stop::SafeToStopArgs>),
    /// Show which keys, clients and users cause the most load
    Top(Call<top::TopArgs>),
    /// Show the health, status or hash of each endpoint in etcdctl's format
    #[command(after_help = endpoint::EXAMPLES)]
    Endpoint(Call<endpoint::EndpointArgs>),
    /// Check the performance or memory usage of a cluster
    #[command(after_help = check::EXAMPLES)]
    Check(Call<check::CheckArgs>),
    /// Reclaim the disk space of deleted data
    Defrag(Call<endpoint::DefragArgs>),
    /// List, add, replace, remove, promote or update cluster members
    #[command(visible_alias = "member", args_conflicts_with_subcommands = false)]
    Members(Call<members::MembersArgs>),
    /// Transfer leadership to another member
    MoveLeader(Call<members::MoveLeaderArgs>),
    /// List or disarm alarms
    Alarm(Call<alarm::AlarmArgs>),
    /// Validate, enable or cancel a downgrade
    Downgrade(Call<downgrade::DowngradeArgs>),
    /// Save, inspect or restore a backup
    Snapshot(Call<snapshot::SnapshotArgs>),
    /// Restore the keys with a prefix to their state before a mistake
    #[command(after_help = undo::EXAMPLES)]
    Undo(Call<undo::UndoArgs>),
    /// Copy a running etcd cluster into this cluster, and replicate changes until the cutover
    #[command(after_help = import::EXAMPLES)]
    Import(Call<import::ImportArgs>),
    /// Mirror the writes of this cluster to another
    #[command(after_help = make_mirror::EXAMPLES)]
    MakeMirror(Call<make_mirror::MakeMirrorArgs>),
    /// Manage users
    User(Call<auth::UserArgs>),
    /// Manage roles and their permissions
    Role(Call<auth::RoleArgs>),
    /// Enable or disable authentication
    Auth(Call<auth::AuthArgs>),
}

const GET_EXAMPLES: &str = "\
Examples:
  kontiki get hello
  kontiki get a f                        # keys in the range [a, f)
  kontiki get user/ --prefix --keys-only
  kontiki get hello --rev 7              # the value at revision 7
  kontiki get user/ --prefix --sort-by modify --order descend --limit 10";

/// A command's own flags and those of its connection.
#[derive(Args, Debug)]
pub(crate) struct Call<T: Args> {
    #[command(flatten)]
    call: T,
    #[command(flatten)]
    client: ClientArgs,
}

impl ClientCommand {
    /// Records what the parsed values do not show: whether a flag with a default was given.
    pub(crate) fn note_given_flags(&mut self, root: &ArgMatches) {
        if let (Self::Status(status), Some((_, matches))) = (self, root.subcommand()) {
            status.call.is_format_given =
                matches.value_source("write_out") == Some(ValueSource::CommandLine);
        }
    }

    /// Runs the command, and writes its output to `stdout`.
    pub(crate) async fn run(self, stdout: &mut dyn io::Write) -> Result<(), Failure> {
        match self {
            Self::Put(Call { call, client }) => kv::put(&call, &client, stdout).await,
            Self::Get(Call { call, client }) => kv::get(&call, &client, stdout).await,
            Self::Del(Call { call, client }) => kv::del(&call, &client, stdout).await,
            Self::Txn(Call { call, client }) => txn::txn(&call, &client, stdout).await,
            Self::Compact(Call { call, client }) => kv::compact(&call, &client, stdout).await,
            Self::Watch(Call { call, client }) => watch::watch(call, &client, stdout).await,
            Self::Lease(Call { call, client }) => lease::lease(&call, &client, stdout).await,
            Self::Lock(Call { call, client }) => Box::pin(lock::lock(&call, &client, stdout)).await,
            Self::Elect(Call { call, client }) => {
                Box::pin(lock::elect(&call, &client, stdout)).await
            }
            Self::Top(Call { call, client }) => top::top(&call, &client, stdout).await,
            Self::Status(Call { call, client }) => status::status(&call, &client, stdout).await,
            Self::SafeToStop(Call { call, client }) => {
                Box::pin(safe_to_stop::safe_to_stop(&call, &client, stdout)).await
            }
            Self::Endpoint(Call { call, client }) => {
                endpoint::endpoint(&call, &client, stdout).await
            }
            Self::Check(Call { call, client }) => check::check(&call, &client, stdout).await,
            Self::Defrag(Call { call, client }) => endpoint::defrag(&call, &client, stdout).await,
            Self::Members(Call { call, client }) => members::members(call, &client, stdout).await,
            Self::Alarm(Call { call, client }) => alarm::alarm(&call, &client, stdout).await,
            Self::Downgrade(Call { call, client }) => {
                downgrade::downgrade(call, &client, stdout).await
            }
            Self::Snapshot(Call { call, client }) => {
                snapshot::snapshot(call, &client, stdout).await
            }
            Self::Undo(Call { call, client }) => Box::pin(undo::undo(&call, client, stdout)).await,
            Self::Import(Call { call, client }) => import::import(call, &client, stdout).await,
            Self::MakeMirror(Call { call, client }) => {
                Box::pin(make_mirror::make_mirror(call, &client, stdout)).await
            }
            Self::User(Call { call, client }) => auth::user(call, &client, stdout).await,
            Self::Role(Call { call, client }) => auth::role(call, &client, stdout).await,
            Self::Auth(Call { call, client }) => auth::auth(&call, &client, stdout).await,
            Self::MoveLeader(Call { call, client }) => {
                members::move_leader(&call, &client, stdout).await
            }
        }
    }
}
