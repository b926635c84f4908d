//! The steps of a start that inspect and mark the data directory. All of them block.

use std::path;

use kontiki::Identity;

use super::{
    bootstrap::Resolved,
    restore::adoption::{Adoption, EtcdDirectory},
};
use crate::{
    Server, ServerConfig, ServerOptions, StartError,
    config::{BootstrapMode, ConfigError, options::Password},
    error::EtcdDataError,
    storage::{
        data_dir::{self, Marker},
        etcd::files::EtcdFiles,
        links,
    },
};

/// Returns the identity in the directory, after converting etcd's data if that is enabled.
pub(super) fn open(
    config: &ServerConfig,
    options: &ServerOptions,
) -> Result<(Option<Identity>, Option<Adoption>), StartError> {
    let etcd = EtcdDirectory::new(&config.data_dir, options.wal_dir.as_deref());
    if options.adopts_etcd && etcd.awaits_adoption() {
        check_links(config, options)?;
        // The conversion can take minutes.
        Server::check_options(config, options).into_iter().try_for_each(Err)?;
        let (adoption, identity) = Adoption::prepare(etcd, config, options)?;
        return Ok((Some(identity), Some(adoption)));
    }
    let found = identity(config, options)?;
    // A sole founder has no peer to join, so it is rejected before it creates any file.
    if options.adopts_etcd
        && found.is_none()
        && let BootstrapMode::Founder { voters, .. } = config.check(false)?.bootstrap_mode
        && voters.len() == 1
    {
        return Err(nothing_to_adopt(config));
    }
    Ok((found, None))
}

/// `--adopt-etcd` states that data exists, so an empty cluster would hide a wrong `--data-dir`.
fn nothing_to_adopt(config: &ServerConfig) -> StartError {
    let dir = path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    StartError::Adoption { dir, source: EtcdDataError::NoData }
}

pub(super) fn identity(
    config: &ServerConfig,
    options: &ServerOptions,
) -> Result<Option<Identity>, StartError> {
    check_links(config, options)?;
    data_dir::identity(&config.data_dir)
}

fn check_links(config: &ServerConfig, options: &ServerOptions) -> Result<(), StartError> {
    if let Some(wal_dir) = &options.wal_dir {
        links::relink_log(&config.data_dir, wal_dir)?;
    }
    links::check(&config.data_dir)
}

/// Marks the directory of a member that has data or is about to write some. Until then, etcd may
/// still take the directory back.
///
/// With `--adopt-etcd`, only a member that was added to a running cluster may start without data. An
/// initial member would create an empty cluster, or give its vote to a peer that does.
pub(super) fn occupy(
    config: &ServerConfig,
    options: &ServerOptions,
    resolved: &Resolved,
) -> Result<(), StartError> {
    if options.adopts_etcd && resolved.is_founding {
        return Err(nothing_to_adopt(config));
    }
    if let BootstrapMode::Founder { voters, .. } = &resolved.mode {
        let unless = ", unless the other initial members have already created it";
        tracing::info!(
            members = voters.len(),
            "the data directory has no data; creating a new, empty cluster{}",
            if voters.len() == 1 { "" } else { unless },
        );
    }
    let dir = &config.data_dir;
    EtcdFiles::of(dir).guard_and_report();
    let root_pending = Marker::root_pending(dir);
    let marked = match resolved.mode {
        BootstrapMode::Known { .. } => return Ok(()),
        _ if resolved.is_founding && options.root_password.is_some() => root_pending.set(),
        BootstrapMode::Founder { .. } | BootstrapMode::Joiner { .. } => root_pending.clear(),
    };
    marked
        .and_then(|()| Marker::verifies_peers(dir).set())
        .map_err(|source| StartError::DataDir { path: dir.clone(), source })
}

/// The configured password, if this is an initial member of its cluster that has not served yet.
pub(super) fn root_password(
    config: &ServerConfig,
    options: &ServerOptions,
) -> Result<Option<Password>, ConfigError> {
    let marker = Marker::root_pending(&config.data_dir);
    if !marker.is_set().unwrap_or(true) {
        return Ok(None);
    }
    let why = format!(
        "the new cluster was started with ETCD_ROOT_PASSWORD, and may not have enabled authentication \
         yet; provide the password again. Only to run without it, delete {}",
        marker.path().display()
    );
    options.root_password.clone().map(Some).ok_or_else(|| ConfigError::file("data-dir", why))
}

/// Records that the directory is in use, once nothing can keep its node from serving.
pub(super) fn confirm(config: &ServerConfig, adoption: Option<Adoption>) -> Result<(), StartError> {
    links::claim(&config.data_dir);
    adoption.map_or(Ok(()), Adoption::commit)
}
