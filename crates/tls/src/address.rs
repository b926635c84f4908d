//! Verifies that a client connects from an address that its certificate names, as etcd does for
//! peers.

use std::{
    io,
    net::{IpAddr, ToSocketAddrs as _},
};

use rustls::pki_types::CertificateDer;
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

/// Fails unless `certificate` has no IP or DNS names, or one of them matches `address`.
pub(crate) async fn verify(
    certificate: CertificateDer<'static>,
    address: IpAddr,
) -> io::Result<()> {
    let address = address.to_canonical();
    let (addresses, names) = alternative_names(&certificate);
    if addresses.contains(&address) || (addresses.is_empty() && names.is_empty()) {
        return Ok(());
    }
    let listed: Vec<String> =
        addresses.iter().map(IpAddr::to_string).chain(names.clone()).collect();
    if tokio::task::spawn_blocking(move || resolves_to(&names, address)).await? {
        return Ok(());
    }
    let why = format!(
        "the connection comes from {address}, but the certificate is valid only for {}; add the \
         address to its subjectAltName, or skip client SAN verification",
        listed.join(", ")
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}

fn alternative_names(certificate: &CertificateDer<'_>) -> (Vec<IpAddr>, Vec<String>) {
    let (mut addresses, mut names) = (Vec::new(), Vec::new());
    let parsed = parse_x509_certificate(certificate).ok();
    let extension = parsed.as_ref().and_then(|(_, it)| it.subject_alternative_name().ok()?);
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        match *name {
            GeneralName::DNSName(name) => names.push(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                addresses.extend(address.map(|address| address.to_canonical()));
            }
            _ => {}
        }
    }
    (addresses, names)
}

/// Performs blocking DNS lookups. The forward lookups come first, because reverse zones are often
/// missing or slow.
fn resolves_to(names: &[String], address: IpAddr) -> bool {
    let is_forward_match = |name: &String| {
        let found = (name.as_str(), 0).to_socket_addrs();
        found.is_ok_and(|mut found| found.any(|at| at.ip().to_canonical() == address))
    };
    if names.iter().filter(|name| !name.starts_with('*')).any(is_forward_match) {
        return true;
    }
    !names.is_empty()
        && dns_lookup::lookup_addr(&address)
            .is_ok_and(|host| names.iter().any(|name| matches(name, &host)))
}

/// As in etcd, a wildcard matches any number of labels.
fn matches(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    match name.strip_prefix('*') {
        Some(suffix) => suffix.starts_with('.') && host.ends_with(suffix),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_only_subdomains() {
        for (name, host, expected) in [
            ("*.etcd.svc", "etcd-0.ETCD.svc.", true),
            ("*.etcd.svc", "a.b.etcd.svc", true),
            ("*.etcd.svc", "etcd.svc", false),
            ("*.etcd.svc", "myetcd.svc", false),
            ("*etcd.svc", "myetcd.svc", false),
            ("n1", "n1.", true),
            ("n1", "an1", false),
        ] {
            assert_eq!(matches(name, host), expected, "{name} {host}");
        }
    }
}
