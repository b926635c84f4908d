//! The certificates that an endpoint must reject: each property at each position of a chain, for
//! each role. `tests/differential/test_rejections.py` compares the same rules with etcd.

use std::{fs, io, path::Path};

use kontiki_tls::{Stream, Tls, TlsOptions, TlsVersion, common_name};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose as Purpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, PKCS_ECDSA_P256_SHA256, date_time_ymd,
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
    // Deviation: etcd accepts this at every position. webpki does not.
    ("any purpose", |it| it.extended_key_usages = vec![Purpose::Any], &[Intermediate, Leaf], ROLES),
    // Deviation: etcd accepts this at every position. webpki does not.
    ("no purposes", |it| extend(it, &[2, 5, 29, 37], EMPTY, false), &[Intermediate, Leaf], ROLES),
    ("unknown extension", |it| extend(it, &[1, 2, 3, 4], NULL, false), &[], ROLES),
    ("unknown critical extension", |it| extend(it, &[1, 2, 3, 4], NULL, true), ANYWHERE, ROLES),
    // Deviation: etcd accepts this at every position. webpki does not.
    (
        "critical policy",
        |it| extend(it, &[2, 5, 29, 32], POLICIES, true),
        &[Listed, Intermediate, Leaf],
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
