//! The certificates that an endpoint must reject: each property at each position of a chain, for
//! each role. `tests/differential/test_rejections.py` compares the same rules with etcd.

use std::{fs, io, path::Path};

use kontiki_tls::{Stream, Tls, TlsOptions, TlsVersion, common_name};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose as Purpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use tempfile::TempDir;

use crate::common::{error_text, handshake, tls};
use Position::{Intermediate, Leaf, Listed, Root};
use Role::{Client, DialedPeer, InboundPeer};

/// The role of the endpoint whose certificate is verified.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Role {
    Client,
    InboundPeer,
    DialedPeer,
}

const ROLES: &[Role] = &[Client, InboundPeer, DialedPeer];

/// The certificate that has the property under test.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Position {
    /// A self-signed leaf that is listed in the CA file.
    Listed,
    Root,
    Intermediate,
    Leaf,
}

const ANYWHERE: &[Position] = &[Listed, Root, Intermediate, Leaf];
const ISSUERS: &[Position] = &[Root, Intermediate];

const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

type Change = fn(&mut CertificateParams);

/// A name, the change that produces the property, and the positions and roles that are rejected.
type Property = (&'static str, Change, &'static [Position], &'static [Role]);

const PROPERTIES: &[Property] = &[
    ("valid", |_| {}, &[], ROLES),
    ("expired", |it| it.not_after = date_time_ymd(2001, 1, 1), ANYWHERE, ROLES),
    ("not yet valid", |it| it.not_before = date_time_ymd(4000, 1, 1), ANYWHERE, ROLES),
    ("CA:FALSE", |it| it.is_ca = IsCa::ExplicitNoCa, ISSUERS, ROLES),
    ("no basic constraints", |it| it.is_ca = IsCa::NoCa, ISSUERS, ROLES),
    // Every chain has one intermediate, so only the root's limit can be exceeded.
    ("pathlen:0", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), &[Root], ROLES),
    ("pathlen:1", |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)), &[], ROLES),
    ("keyCertSign", |it| it.key_usages = vec![KeyUsagePurpose::KeyCertSign], &[], ROLES),
    ("no keyCertSign", |it| it.key_usages = vec![KeyUsagePurpose::CrlSign], ISSUERS, ROLES),
    (
        "serverAuth",
        |it| it.extended_key_usages = vec![Purpose::ServerAuth],
        ANYWHERE,
        &[Client, InboundPeer],
    ),
    (
        "clientAuth",
        |it| it.extended_key_usages = vec![Purpose::ClientAuth],
        ANYWHERE,
        &[DialedPeer],
    ),
    ("codeSigning", |it| it.extended_key_usages = vec![Purpose::CodeSigning], ANYWHERE, ROLES),
    ("any purpose", |it| it.extended_key_usages = vec![Purpose::Any], &[], ROLES),
    ("no purposes", |it| extend(it, &[2, 5, 29, 37], EMPTY, false), &[], ROLES),
    ("unknown extension", |it| extend(it, &[1, 2, 3, 4], NULL, false), &[], ROLES),
    ("unknown critical extension", |it| extend(it, &[1, 2, 3, 4], NULL, true), ANYWHERE, ROLES),
    ("critical policy", |it| extend(it, &[2, 5, 29, 32], POLICIES, true), &[], ROLES),
    ("malformed critical policy", |it| extend(it, &[2, 5, 29, 32], NULL, true), ANYWHERE, ROLES),
    (
        "requires a policy",
        |it| extend(it, &[2, 5, 29, 36], REQUIRE_POLICY, false),
        &[Intermediate, Leaf],
        ROLES,
    ),
    ("permits the name", |it| permit(it, "localhost"), &[], ROLES),
    ("permits another name", |it| permit(it, "other.test"), ISSUERS, ROLES),
    (
        "critical constraint of an unknown type",
        |it| extend(it, &[2, 5, 29, 30], EXCLUDED_ID, true),
        ANYWHERE,
        ROLES,
    ),
];

/// DER values of extensions: `NULL`, an empty sequence, the policy 1.2.3, and a name constraint
/// that excludes the registered ID 1.2.3.
const NULL: &[u8] = &[5, 0];
const EMPTY: &[u8] = &[0x30, 0];
const POLICIES: &[u8] = &[0x30, 6, 0x30, 4, 6, 2, 42, 3];
const EXCLUDED_ID: &[u8] = &[0x30, 8, 0xa1, 6, 0x30, 4, 0x88, 2, 42, 3];

/// Policy constraints that require an explicit policy from this certificate on.
const REQUIRE_POLICY: &[u8] = &[0x30, 3, 0x80, 1, 0];

fn extend(params: &mut CertificateParams, oid: &[u64], value: &[u8], is_critical: bool) {
    let mut extension = CustomExtension::from_oid_content(oid, value.to_vec());
    extension.set_criticality(is_critical);
    params.custom_extensions.push(extension);
}

fn permit(params: &mut CertificateParams, name: &str) {
    let permitted_subtrees = vec![GeneralSubtree::DnsName(name.to_owned())];
    params.name_constraints =
        Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
}

/// rcgen's default curve, P-384, is several times slower in a debug build.
fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key")
}

fn params(name: &str, is_ca: IsCa) -> CertificateParams {
    let mut params =
        CertificateParams::new(["localhost", "127.0.0.1"].map(str::to_owned)).expect("valid names");
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = is_ca;
    params
}

/// The contents of the verifier's CA file, and the chain and key that are presented to it.
struct Chain {
    trusted: String,
    presented: String,
}

impl Chain {
    /// Each certificate issues the next. The first is self-signed and trusted.
    fn of(certificates: Vec<CertificateParams>) -> Self {
        let (mut pems, mut issuer) = (Vec::new(), None::<Issuer<'_, KeyPair>>);
        for params in certificates {
            let key = key();
            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            pems.push(certificate.expect("a certificate").pem());
            issuer = Some(Issuer::new(params, key));
        }
        let trusted = pems[0].clone();
        pems.reverse();
        Self { trusted, presented: pems.concat() + &issuer.expect("a leaf").key().serialize_pem() }
    }

    fn with(change: Change, position: Position, leaf: IsCa) -> Self {
        let leaf = params("app", leaf);
        let mut certificates = match position {
            Listed => vec![leaf],
            _ => vec![params("root", CA), params("intermediate", CA), leaf],
        };
        change(match position {
            Listed | Root => &mut certificates[0],
            Intermediate => &mut certificates[1],
            Leaf => &mut certificates[2],
        });
        Self::of(certificates)
    }

    /// Returns the endpoint that presents the chain, and the options of the one that verifies it.
    fn endpoints(&self, dir: &Path) -> (Tls, TlsOptions) {
        let write = |name, contents: &str| {
            fs::write(dir.join(name), contents).expect("a file");
            Some(dir.join(name))
        };
        let (mut presenter, mut verifier) = (TlsOptions::default(), TlsOptions::default());
        presenter.cert_file = write("presenter", &self.presented);
        presenter.skips_verification = true;
        verifier.cert_file =
            write("verifier", &Self::of(vec![params("own", IsCa::NoCa)]).presented);
        verifier.trusted_ca_file = write("trusted", &self.trusted);
        (tls(&presenter), verifier)
    }
}

/// Returns the verifier's side of a connection with `presenter`.
async fn verify(presenter: &Tls, role: Role, verifier: &TlsOptions) -> io::Result<Stream> {
    let mut verifier = verifier.clone();
    verifier.verifies_client_address = role != Client;
    if role == DialedPeer {
        let [connected, _] = handshake(&tls(&verifier), presenter, "localhost").await;
        connected
    } else {
        let [_, accepted] = handshake(presenter, &tls(&verifier), "localhost").await;
        accepted
    }
}

/// An ordinary leaf and a `CA:TRUE` leaf take different code paths.
async fn check_matrix(leaf: IsCa, version: TlsVersion) {
    let dir = TempDir::new().expect("a directory");
    let mut failures = Vec::new();
    for &(name, change, positions, roles) in PROPERTIES {
        for &position in ANYWHERE {
            let (presenter, mut verifier) =
                Chain::with(change, position, leaf).endpoints(dir.path());
            verifier.max_version = Some(version);
            for &role in ROLES {
                let error = verify(&presenter, role, &verifier).await.err();
                if error.is_some() != (positions.contains(&position) && roles.contains(&role)) {
                    failures.push(format!("{role:?}, {position:?}, {name}: error is {error:?}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{} wrong results:\n{}", failures.len(), failures.join("\n"));
}

#[tokio::test]
async fn invalid_chains_with_an_ordinary_leaf_are_rejected() {
    check_matrix(IsCa::ExplicitNoCa, TlsVersion::Tls13).await;
}

#[tokio::test]
async fn invalid_chains_with_a_leaf_marked_as_ca_are_rejected() {
    check_matrix(CA, TlsVersion::Tls12).await;
}

/// Whether the chain is accepted, which must not depend on the role.
async fn is_accepted(chain: &Chain) -> bool {
    let dir = TempDir::new().expect("a directory");
    let (presenter, verifier) = chain.endpoints(dir.path());
    let as_client = verify(&presenter, Client, &verifier).await;
    assert_eq!(verify(&presenter, DialedPeer, &verifier).await.is_ok(), as_client.is_ok());
    as_client.is_ok()
}

/// Encodes a short DER element.
fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    [&[tag, u8::try_from(contents.len()).expect("a short element")], contents].concat()
}

const EMAIL: u8 = 0x81;
const URI: u8 = 0x86;

/// Adds a name constraint to the list of permitted (0) or excluded (1) names.
fn constrain(params: &mut CertificateParams, list: u8, tag: u8, base: &str) {
    let subtree = der(0x30, &der(tag, base.as_bytes()));
    extend(params, &[2, 5, 29, 30], &der(0x30, &der(0xa0 + list, &subtree)), true);
}

fn add_name(params: &mut CertificateParams, tag: u8, name: &str) {
    let name = name.try_into().expect("an ASCII name");
    params.subject_alt_names.push(if tag == URI {
        SanType::URI(name)
    } else {
        SanType::Rfc822Name(name)
    });
}

#[tokio::test]
async fn name_constraints_apply_to_uris_and_email_addresses() {
    // Whether the constraint includes the name, or `None` if the two cannot be compared.
    for (tag, constraint, name, is_included) in [
        (URI, "a.test", "spiffe://a.test/ns/app", Some(true)),
        (URI, "A.test", "https://b.a.TEST:8443?q", Some(true)),
        (URI, ".a.test", "spiffe://b.a.test", Some(true)),
        (URI, ".a.test", "spiffe://a.test", Some(false)),
        (URI, "a.test", "spiffe://ba.test", Some(false)),
        (URI, "a.test", "spiffe://b.test/a.test", Some(false)),
        (URI, "a.test", "spiffe://a.test:1@b.test", None),
        (URI, "a.test", "spiffe://a.test./app", None),
        (URI, "a.test", "spiffe://127.0.0.1/app", None),
        (URI, "a.test", "urn:a.test", None),
        (URI, "a..test", "spiffe://b.test", None),
        (EMAIL, "a.test", "ann@a.test", Some(true)),
        (EMAIL, "ann@a.test", "ann@A.test", Some(true)),
        (EMAIL, "ann@a.test", "Ann@a.test", Some(false)),
        (EMAIL, "ann@a.test", "ann@b.a.test", Some(false)),
        (EMAIL, "a.test", "ann@b.test@a.test", None),
    ] {
        // The first number is the position of the constraint, and the second that of the name.
        for (issuer, subject, list) in [(0, 2, 0), (0, 1, 1), (1, 2, 0), (1, 2, 1)] {
            let mut chain = vec![params("root", CA), params("ca", CA), params("app", IsCa::NoCa)];
            constrain(&mut chain[issuer], list, tag, constraint);
            add_name(&mut chain[subject], tag, name);
            let expected = is_included == Some(list == 0);
            assert_eq!(
                is_accepted(&Chain::of(chain)).await,
                expected,
                "{constraint} {name} {list}"
            );
        }
    }
}

/// webpki sees the same bytes for both certificates, because they differ only in a URI.
#[tokio::test]
async fn a_certificate_cannot_borrow_the_signature_of_one_with_a_forbidden_name() {
    let (root_key, key) = (key(), key());
    let mut root = params("root", CA);
    constrain(&mut root, 0, URI, "a.test");
    let trusted = root.self_signed(&root_key).unwrap().pem();
    let issuer = Issuer::new(root, root_key);
    let mut leaf = params("app", IsCa::NoCa);
    add_name(&mut leaf, URI, "spiffe://b.test");
    let genuine = leaf.signed_by(&key, &issuer).unwrap();
    let mut forged = genuine.der().to_vec();
    let at = forged.windows(6).position(|it| it == b"b.test").unwrap();
    forged[at] = b'a';
    let forged = pem::encode(&pem::Pem::new("CERTIFICATE", forged));
    let presented = forged + &genuine.pem() + &key.serialize_pem();
    assert!(!is_accepted(&Chain { trusted, presented }).await);
}

#[tokio::test]
async fn a_required_policy_must_be_valid_for_the_whole_chain() {
    const A: &[u8] = &[6, 2, 42, 3];
    const B: &[u8] = &[6, 2, 42, 4];
    const ANY: &[u8] = &[6, 4, 0x55, 29, 32, 0];
    let list = |item: &[u8]| der(0x30, &der(0x30, item));
    let policy = |id| (32, list(id));
    let map = |from: &[u8], to| (33, list(&[from, to].concat()));
    let require = |skip| (36, vec![0x30, 3, 0x80, 1, skip]);
    let require_unmapped = || (36, vec![0x30, 6, 0x80, 1, 0, 0x81, 1, 0]);
    let inhibit_any = || (54, vec![2, 1, 0]);
    // The extensions of two intermediates and the leaf.
    let cases = [
        ([vec![policy(A)], vec![policy(B)], vec![]], true),
        ([vec![policy(A), require(0)], vec![policy(A)], vec![policy(A)]], true),
        ([vec![policy(A), require(0)], vec![policy(A)], vec![policy(B)]], false),
        ([vec![policy(A), require(0)], vec![], vec![policy(A)]], false),
        ([vec![policy(A), require(0)], vec![policy(ANY)], vec![policy(A)]], true),
        ([vec![policy(A), require(0)], vec![policy(ANY)], vec![policy(B)]], false),
        ([vec![policy(A), require(0), inhibit_any()], vec![policy(ANY)], vec![policy(A)]], false),
        ([vec![policy(ANY), require(0)], vec![policy(B)], vec![policy(B)]], true),
        ([vec![policy(A), require(0)], vec![policy(A), map(A, B)], vec![policy(B)]], true),
        ([vec![policy(A), require(0)], vec![policy(A), map(A, B)], vec![policy(A)]], false),
        ([vec![policy(A), require_unmapped()], vec![policy(A), map(A, B)], vec![policy(B)]], false),
        ([vec![policy(A)], vec![policy(A), map(A, ANY)], vec![policy(A)]], false),
        ([vec![require(2)], vec![], vec![]], false),
        ([vec![require(3)], vec![], vec![]], true),
    ];
    for (extensions, expected) in cases {
        let mut chain =
            vec![params("root", CA), params("1", CA), params("2", CA), params("app", IsCa::NoCa)];
        for (params, extensions) in chain[1..].iter_mut().zip(&extensions) {
            for (id, value) in extensions {
                extend(params, &[2, 5, 29, *id], value, true);
            }
        }
        assert_eq!(is_accepted(&Chain::of(chain)).await, expected, "{extensions:?}");
    }
}

#[tokio::test]
async fn a_listed_leaf_cannot_issue_certificates() {
    let dir = TempDir::new().unwrap();
    let chain = Chain::of(vec![params("app", IsCa::ExplicitNoCa), params("root", IsCa::NoCa)]);
    let (presenter, verifier) = chain.endpoints(dir.path());
    for &role in ROLES {
        assert_eq!(
            error_text(&verify(&presenter, role, &verifier).await),
            "the trusted certificate \"CN=app\" is not marked CA:TRUE, so it cannot issue \
             certificates"
        );
    }
}

#[tokio::test]
async fn a_renewed_root_is_used_although_the_expired_one_is_still_listed() {
    let dir = TempDir::new().unwrap();
    let (root_key, key) = (key(), key());
    let mut root = params("root", CA);
    let renewed = root.self_signed(&root_key).unwrap().pem();
    root.not_after = date_time_ymd(2001, 1, 1);
    let expired = root.self_signed(&root_key).unwrap().pem();
    let leaf = params("app", IsCa::NoCa).signed_by(&key, &Issuer::new(root, root_key)).unwrap();
    for trusted in [format!("{expired}{renewed}"), format!("{renewed}{expired}")] {
        let chain = Chain { trusted, presented: leaf.pem() + &key.serialize_pem() };
        let (presenter, verifier) = chain.endpoints(dir.path());
        for &role in ROLES {
            verify(&presenter, role, &verifier).await.unwrap();
        }
    }
}

#[tokio::test]
async fn allowlists_apply_in_both_directions() {
    let dir = TempDir::new().unwrap();
    let strings = |all: &[&str]| all.iter().copied().map(str::to_owned).collect();
    let lists: [(&[&str], &[&str], bool); 6] = [
        (&["other", "app"], &[], true),
        (&["other"], &[], false),
        (&[], &["other.test", "127.0.0.1"], true),
        (&[], &["other.test"], false),
        (&["app"], &["other.test"], false),
        (&["other"], &["localhost"], false),
    ];
    for position in [Listed, Leaf] {
        let (presenter, mut verifier) =
            Chain::with(|_| {}, position, IsCa::NoCa).endpoints(dir.path());
        for (names, hosts, is_accepted) in lists {
            verifier.allowed_common_names = strings(names);
            verifier.allowed_hosts = strings(hosts);
            for &role in ROLES {
                let result = verify(&presenter, role, &verifier).await;
                assert_eq!(result.is_ok(), is_accepted, "{role:?} {verifier:?}: {result:?}");
            }
        }
    }
}

/// Anyone can put an allowed name into a certificate that is not verified.
#[tokio::test]
async fn an_allowlist_requires_verification() {
    let dir = TempDir::new().unwrap();
    let mut chain = Chain::of(vec![params("app", IsCa::NoCa)]);
    chain.trusted = Chain::of(vec![params("root", CA)]).trusted;
    let (presenter, mut verifier) = chain.endpoints(dir.path());
    verifier.skips_verification = true;
    verify(&presenter, DialedPeer, &verifier).await.unwrap();
    verifier.allowed_common_names = vec!["app".to_owned()];
    assert!(
        error_text(&verify(&presenter, DialedPeer, &verifier).await).contains("not signed by a CA")
    );
}

#[tokio::test]
async fn the_last_common_name_identifies_a_certificate() {
    let dir = TempDir::new().unwrap();
    let mut leaf = params("root", IsCa::NoCa);
    // rcgen keeps one value per attribute type, so the second name is given by its OID.
    leaf.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "app");
    let (presenter, mut verifier) = Chain::of(vec![params("ca", CA), leaf]).endpoints(dir.path());
    let stream = verify(&presenter, Client, &verifier).await.unwrap();
    assert_eq!(common_name(&stream).as_deref(), Some("app"));
    for name in ["root", "app"] {
        verifier.allowed_common_names = vec![name.to_owned()];
        for &role in ROLES {
            let result = verify(&presenter, role, &verifier).await;
            assert_eq!(result.is_ok(), name == "app", "{role:?} {name}: {result:?}");
        }
    }
}
