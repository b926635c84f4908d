//! `Maintenance.Downgrade`: whether the servers can be rolled back to the previous version, one at
//! a time.
//!
//! They can while the previous version supports the cluster's feature level. `ENABLE` freezes the
//! level until `CANCEL`, even if all servers support a higher one. The target is an etcd API
//! version, as in etcd's tools: one minor version below the current one.

use std::sync::Arc;

use kontiki::Change;

use crate::{
    api::{access::Admitted, cluster},
    config::features,
    proto::{
        API_VERSION,
        etcdserverpb::{self as pb, downgrade_request::DowngradeAction},
    },
    state::{members::Member, service::Service},
    status::{self, Failure, Refusal},
};

/// `Maintenance.Downgrade`.
pub(crate) async fn downgrade(
    service: &Arc<Service>,
    call: Admitted<pb::DowngradeRequest>,
) -> Result<pb::DowngradeResponse, Failure> {
    let action = call.message.action();
    if action == DowngradeAction::Cancel {
        change(service, |members| {
            let is_under_way = members.iter().any(|member| !member.downgrade_target.is_empty());
            if is_under_way { Ok(String::new()) } else { Err(Refusal::NoDowngrade.into()) }
        })
        .await?;
        tracing::info!("downgrade cancelled; the feature level can increase again");
        return Ok(answer(service));
    }
    let target = target(&call.message.version)?;
    let check = |members: &[Member]| {
        if members.iter().any(|member| !member.downgrade_target.is_empty()) {
            return Err(Refusal::DowngradeInProgress.into());
        }
        // The records may hold a higher level that is not applied yet.
        let recorded = members.iter().map(|member| member.cluster_level.level);
        check_level(recorded.fold(service.registry.levels().0, u64::max))?;
        Ok(target.clone())
    };
    if action == DowngradeAction::Enable {
        change(service, check).await?;
        tracing::info!(target, "downgrade enabled; the feature level is pinned");
    } else {
        check(&service.registry.members())?;
    }
    Ok(answer(service))
}

fn check_level(level: u64) -> Result<(), Failure> {
    if features::PREVIOUS_LEVEL < level {
        return Err(status::no_way_back(level, features::PREVIOUS_LEVEL).into());
    }
    Ok(())
}

fn answer(service: &Service) -> pb::DowngradeResponse {
    let version = minor(API_VERSION).map_or_else(String::new, |(major, minor)| {
        format!("{major}.{minor}") // etcd omits the patch version
    });
    pb::DowngradeResponse { header: Some(service.header(service.store.revision())), version }
}

/// Writes or clears the downgrade target in each member's record.
async fn change(
    service: &Service,
    target: impl Fn(&[Member]) -> Result<String, Failure>,
) -> Result<(), Failure> {
    let plan = |members: &[Member]| {
        let downgrade_target = target(members)?;
        let changed = members.iter().filter(|member| member.downgrade_target != downgrade_target);
        let update = |member: &Member| -> Change {
            let downgrade_target = downgrade_target.clone();
            service.registry.update(&Member { downgrade_target, ..member.clone() })
        };
        Ok(changed.map(update).collect())
    };
    cluster::change_all(service, plan).await.map(drop)
}

/// Validates the target and returns its full form, such as `3.5.0` for `3.5`.
fn target(text: &str) -> Result<String, Refusal> {
    let target = minor(text).ok_or(Refusal::WrongDowngradeFormat)?;
    let allowed = minor(API_VERSION).map(|(major, minor)| (major, minor.saturating_sub(1)));
    if Some(target) != allowed {
        return Err(Refusal::InvalidDowngradeTarget);
    }
    Ok(format!("{}.{}.0", target.0, target.1))
}

/// Parses the major and minor version of `3.5` or `3.5.0`.
fn minor(text: &str) -> Option<(u64, u64)> {
    let mut parts = text.splitn(3, '.').map(|part| part.parse().ok());
    let (major, minor) = (parts.next()??, parts.next()??);
    match parts.next() {
        Some(None) => None,
        _ => Some((major, minor)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changelog's table starts with this version, followed by the previous release.
    #[test]
    fn a_downgrade_is_possible_up_to_the_level_of_the_previous_release() {
        let changelog = include_str!("../../../../CHANGELOG.md");
        let row = changelog.lines().filter(|line| line.starts_with("| [")).nth(1).unwrap();
        let level = row.split('|').nth(3).unwrap().trim().parse().unwrap();
        assert!(check_level(level).is_ok(), "PREVIOUS_LEVEL is outdated: {row}");
        let Failure(refusal) = check_level(level + 1).unwrap_err();
        assert!(refusal.message().starts_with("etcdserver: not capable: cannot downgrade"));
    }

    #[test]
    fn a_target_is_one_minor_version_lower() {
        assert_eq!(target("3.5"), Ok("3.5.0".to_owned()));
        assert_eq!(target("3.5.9"), Ok("3.5.0".to_owned()));
        for other in ["3.4", "3.6", "3.7.0", "2.5"] {
            assert_eq!(target(other), Err(Refusal::InvalidDowngradeTarget), "{other}");
        }
        for wrong in ["", "3", "3.", "x", "3.x", "3.5.x", "v3.5"] {
            assert_eq!(target(wrong), Err(Refusal::WrongDowngradeFormat), "{wrong}");
        }
    }
}
