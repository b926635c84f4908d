//! Certificate policies (RFC 5280, 6.1), which webpki does not evaluate.
//!
//! As in etcd, every policy is acceptable. A chain therefore fails only if one of its certificates
//! requires an explicit policy, and no policy is valid for the whole chain. Only the last level of
//! the RFC's policy tree is needed to decide that.

use std::collections::BTreeSet;

use x509_parser::{
    certificate::X509Certificate,
    extensions::{ParsedExtension, X509Extension},
};

use crate::constraints::Violation;

/// The encoded identifier of `anyPolicy`, 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

/// The last number of the identifier of `certificatePolicies`.
const CERTIFICATE_POLICIES: u8 = 32;

/// Whether this module is responsible for an extension: `certificatePolicies`, `policyMappings`,
/// `policyConstraints` or `inhibitAnyPolicy`.
pub(crate) fn is_evaluated(extension: &X509Extension<'_>) -> bool {
    matches!(extension.oid.as_bytes(), [0x55, 29, CERTIFICATE_POLICIES | 33 | 36 | 54])
}

/// Numbers of certificates that may follow before a restriction applies.
#[derive(Clone, Copy)]
struct Allowances {
    no_policy: u32,
    mapping: u32,
    any_policy: u32,
}

impl Allowances {
    const UNLIMITED: Self = Self { no_policy: u32::MAX, mapping: u32::MAX, any_policy: u32::MAX };

    /// The allowances after a certificate that uses up `count`, and sets `limits`.
    fn after(self, count: u32, limits: Self) -> Self {
        Self {
            no_policy: self.no_policy.saturating_sub(count).min(limits.no_policy),
            mapping: self.mapping.saturating_sub(count).min(limits.mapping),
            any_policy: self.any_policy.saturating_sub(count).min(limits.any_policy),
        }
    }
}

/// The policy extensions of one certificate.
struct Declared<'a> {
    policies: BTreeSet<&'a [u8]>,
    /// Pairs of an issuer's policy and the subject's equivalent.
    mappings: Vec<[&'a [u8]; 2]>,
    limits: Allowances,
}

impl<'a> Declared<'a> {
    /// Returns `None` if an extension is malformed.
    fn of(certificate: &'a X509Certificate<'_>) -> Option<Self> {
        let (mut policies, mut mappings) = (BTreeSet::new(), Vec::new());
        let mut limits = Allowances::UNLIMITED;
        for extension in certificate.extensions().iter().filter(|it| is_evaluated(it)) {
            match extension.parsed_extension() {
                ParsedExtension::CertificatePolicies(listed) => {
                    policies.extend(listed.iter().map(|it| it.policy_id.as_bytes()));
                    if policies.len() != listed.len() {
                        return None;
                    }
                }
                ParsedExtension::PolicyMappings(listed) => {
                    mappings.extend(listed.mappings.iter().map(|it| {
                        [it.issuer_domain_policy.as_bytes(), it.subject_domain_policy.as_bytes()]
                    }));
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    limits.no_policy = constraints.require_explicit_policy.unwrap_or(u32::MAX);
                    limits.mapping = constraints.inhibit_policy_mapping.unwrap_or(u32::MAX);
                }
                ParsedExtension::InhibitAnyPolicy(it) => limits.any_policy = it.skip_certs,
                // Ignoring policies can only make a chain invalid.
                _ if !extension.critical
                    && extension.oid.as_bytes().ends_with(&[CERTIFICATE_POLICIES]) => {}
                _ => return None,
            }
        }
        (!mappings.as_flattened().contains(&ANY_POLICY)).then_some(Self {
            policies,
            mappings,
            limits,
        })
    }
}

/// Checks a chain that begins with the leaf and does not include the trusted certificate.
pub(crate) fn check(chain: &[X509Certificate<'_>]) -> Result<(), Violation> {
    // The policies that the next certificate may assert.
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let mut allowances = Allowances::UNLIMITED;
    for (index, certificate) in chain.iter().enumerate().rev() {
        let Declared { policies, mappings, limits } =
            Declared::of(certificate).ok_or(Violation::Malformed)?;
        let is_leaf = index == 0;
        let is_self_issued =
            !is_leaf && certificate.subject().as_raw() == certificate.issuer().as_raw();

        let inherits =
            policies.contains(ANY_POLICY) && (0 < allowances.any_policy || is_self_issued);
        let is_valid =
            |it: &&[u8]| *it != ANY_POLICY && (valid.contains(it) || valid.contains(ANY_POLICY));
        let mut asserted: BTreeSet<_> = policies.into_iter().filter(is_valid).collect();
        if inherits {
            asserted.append(&mut valid);
        }
        valid = asserted.clone();
        if !is_leaf {
            valid.retain(|policy| mappings.iter().all(|[from, _]| from != policy));
            let applies = |from| asserted.contains(from) || asserted.contains(ANY_POLICY);
            let mapped =
                mappings.iter().filter(|[from, _]| 0 < allowances.mapping && applies(from));
            valid.extend(mapped.map(|[_, to]| to));
        }
        allowances = allowances.after(u32::from(!is_self_issued), limits);
    }
    if allowances.no_policy == 0 && valid.is_empty() { Err(Violation::Policy) } else { Ok(()) }
}
