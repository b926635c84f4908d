//! Name constraints on email addresses and URIs, such as SPIFFE IDs (RFC 5280, 4.2.1.10). webpki
//! evaluates those on DNS names and IP addresses.
//!
//! As in Go, the constraint `example.com` includes its subdomains. Only the common forms of names
//! are parsed, and any other form is rejected under a constraint.
//!
//! This differs from Go in two cases:
//!
//! - Under a constraint on email addresses or URIs, Go evaluates a quoted email address, a URI with
//!   user information, and a domain with unusual characters. They are rejected here.
//! - Under constraints on DNS names or IP addresses only, Go rejects a malformed email address, or
//!   a URI without a domain. They are ignored here.

use std::net::IpAddr;

use x509_parser::{
    certificate::X509Certificate,
    oid_registry::{OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_SUBJECT_ALT_NAME, Oid},
};

use crate::{
    constraints::Violation,
    der::{self, Element},
};

// The tags of general names.
const EMAIL: u8 = 0x81;
const URI: u8 = 0x86;

// The tags of the lists in a name constraints extension.
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

/// A name or a constraint, reduced to the parts that are compared.
struct Name<'a> {
    tag: u8,
    /// The part of an email address before the `@`.
    local: Option<&'a str>,
    /// In lower case. That of a constraint may be empty, or begin with a dot.
    domain: String,
}

/// Whether this module is responsible for a general name.
pub(crate) fn is_evaluated(name: &Element<'_>) -> bool {
    matches!(name.tag, EMAIL | URI)
}

/// Checks the names of the certificates `below` against the constraints of `issuer`.
pub(crate) fn check(
    issuer: &X509Certificate<'_>,
    below: &[X509Certificate<'_>],
) -> Result<(), Violation> {
    let constraints = |tag| subtrees(issuer, tag).ok_or(Violation::Malformed);
    let (permitted, excluded) = (constraints(PERMITTED)?, constraints(EXCLUDED)?);
    if permitted.is_empty() && excluded.is_empty() {
        return Ok(());
    }
    for certificate in below {
        let names = elements(certificate, &OID_X509_EXT_SUBJECT_ALT_NAME);
        for encoded in names.ok_or(Violation::Malformed)?.into_iter().filter(is_evaluated) {
            let is_allowed = Name::parse(encoded).is_some_and(|name| {
                let is_limited = permitted.iter().any(|it| it.tag == name.tag);
                (!is_limited || permitted.iter().any(|it| it.includes(&name)))
                    && !excluded.iter().any(|it| it.includes(&name))
            });
            if !is_allowed {
                return Err(Violation::Name(String::from_utf8_lossy(encoded.contents).into()));
            }
        }
    }
    Ok(())
}

/// The elements of an extension, which may be absent. Returns `None` if it is malformed.
fn elements<'a>(certificate: &X509Certificate<'a>, oid: &Oid<'_>) -> Option<Vec<Element<'a>>> {
    let extension = certificate.get_extension_unique(oid).ok()?;
    extension.map_or(Some(Vec::new()), |it| der::sequence(it.value))
}

/// The email and URI constraints in one list. Returns `None` if any is malformed.
fn subtrees<'a>(issuer: &X509Certificate<'a>, tag: u8) -> Option<Vec<Name<'a>>> {
    let mut constraints = Vec::new();
    for list in elements(issuer, &OID_X509_EXT_NAME_CONSTRAINTS)?.iter().filter(|it| it.tag == tag)
    {
        for subtree in der::split(list.contents)? {
            let base = *der::sequence(subtree.encoded)?.first()?;
            if is_evaluated(&base) {
                constraints.push(Name::parse_constraint(base)?);
            }
        }
    }
    Some(constraints)
}

impl<'a> Name<'a> {
    fn parse(Element { tag, contents, .. }: Element<'a>) -> Option<Self> {
        let text = str::from_utf8(contents).ok()?;
        let (local, domain) = if tag == EMAIL {
            let (local, domain) = text.split_once('@')?;
            (Some(is_dotted(local, b"!#$%&'*+-/=?^_`{|}~").then_some(local)?), domain)
        } else {
            (None, uri_host(text)?)
        };
        is_domain(domain).then(|| Self { tag, local, domain: domain.to_ascii_lowercase() })
    }

    fn parse_constraint(base: Element<'a>) -> Option<Self> {
        let text = str::from_utf8(base.contents).ok()?;
        if base.tag == EMAIL && text.contains('@') {
            return Self::parse(base);
        }
        let is_valid = text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text));
        is_valid.then(|| Self { tag: base.tag, local: None, domain: text.to_ascii_lowercase() })
    }

    /// Whether this constraint includes `name`.
    fn includes(&self, name: &Name<'_>) -> bool {
        let Some(prefix) = name.domain.strip_suffix(&self.domain) else { return false };
        let is_match = match self.local {
            Some(_) => prefix.is_empty() && self.local == name.local,
            None if self.domain.is_empty() || self.domain.starts_with('.') => true,
            None => prefix.is_empty() || prefix.ends_with('.'),
        };
        is_match && self.tag == name.tag
    }
}

/// Returns what precedes the port in `SCHEME://HOST:PORT/PATH`. The port and path are optional.
fn uri_host(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    let is_escape = |after: &str| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_valid = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && is_dotted(scheme, b"+-")
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && rest.bytes().all(|byte| byte.is_ascii_graphic())
        && rest.split('%').skip(1).all(is_escape);
    is_valid.then_some(host)
}

fn is_domain(text: &str) -> bool {
    is_dotted(text, b"-_") && text.parse::<IpAddr>().is_err()
}

/// Whether `text` consists of words of letters, digits and `symbols`, separated by single dots.
fn is_dotted(text: &str, symbols: &[u8]) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || symbols.contains(&byte);
    text.split('.').all(|word| !word.is_empty() && word.bytes().all(is_allowed))
}
