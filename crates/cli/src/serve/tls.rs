//! The TLS flags of `kontiki serve`, for client and peer connections. They follow etcd.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use kontiki_server::{
    ServerOptions,
    tls::{TlsOptions, TlsVersion},
};

#[derive(Args, Debug)]
#[command(next_help_heading = "TLS (for https:// URLs)")]
pub(super) struct TlsArgs {
    /// Server certificate for client connections; all TLS files are reloaded automatically when
    /// they change
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,

    /// Private key for --cert-file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,

    /// CA for verifying client certificates; if set, every client must present a certificate
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,

    /// Use the common name of a client certificate as the user name (default: true if
    /// --trusted-ca-file is set, or false when run as `etcd`); setting it to false does not make certificates optional
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    client_cert_auth: Option<bool>,

    /// Certificate revocation list (CRL) for client certificates
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<PathBuf>,

    /// Accept only client certificates that are valid for one of these hosts
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    client_cert_allowed_hostname: Vec<String>,

    /// Generate a CA and a server certificate for client connections, in tls/client under the data
    /// directory
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    auto_tls: bool,

    /// Certificate for peer connections
    #[arg(long, value_name = "FILE")]
    peer_cert_file: Option<PathBuf>,

    /// Private key for --peer-cert-file
    #[arg(long, value_name = "FILE")]
    peer_key_file: Option<PathBuf>,

    /// Client certificate for outgoing peer connections (default: --peer-cert-file)
    #[arg(long, value_name = "FILE")]
    peer_client_cert_file: Option<PathBuf>,

    /// Private key for --peer-client-cert-file
    #[arg(long, value_name = "FILE")]
    peer_client_key_file: Option<PathBuf>,

    /// CA for verifying peer certificates; if set, every peer must present a certificate
    #[arg(long, value_name = "FILE")]
    peer_trusted_ca_file: Option<PathBuf>,

    /// Require peer certificates; implied by --peer-trusted-ca-file and invalid without it
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    peer_client_cert_auth: bool,

    /// Certificate revocation list (CRL) for peer certificates
    #[arg(long, value_name = "FILE")]
    peer_crl_file: Option<PathBuf>,

    /// Accept only peer certificates with one of these common names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    peer_cert_allowed_cn: Vec<String>,

    /// Accept only peer certificates that are valid for one of these hosts
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    peer_cert_allowed_hostname: Vec<String>,

    /// Do not check that a peer connects from an address in its certificate; needed behind NAT or a
    /// proxy
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    #[arg(alias = "experimental-peer-skip-client-san-verification")]
    peer_skip_client_san_verification: bool,

    /// Generate a peer certificate and do not verify peers; ignored with --peer-cert-file
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    peer_auto_tls: bool,

    /// Also allow plaintext peer connections, for migrating a cluster to TLS
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_value = "false", default_missing_value = "true", hide_default_value = true)]
    peer_allow_plain_text: bool,

    /// Allowed TLS 1.2 cipher suites, by IANA name (default: all supported suites)
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    cipher_suites: Vec<String>,

    /// Minimum TLS version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2", value_parser = version)]
    tls_min_version: TlsVersion,

    /// Maximum TLS version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", value_parser = version)]
    tls_max_version: Option<TlsVersion>,
}

impl TlsArgs {
    /// Validates the flags and stores them in `options`.
    pub(super) fn apply(&self, options: &mut ServerOptions) -> Result<(), String> {
        for (asks, ca, flag, side) in [
            (self.client_cert_auth == Some(true), &self.trusted_ca_file, "client-cert-auth", ""),
            (
                !self.client_cert_allowed_hostname.is_empty(),
                &self.trusted_ca_file,
                "client-cert-allowed-hostname",
                "",
            ),
            (self.peer_client_cert_auth, &self.peer_trusted_ca_file, "client-cert-auth", "peer-"),
            (
                !self.peer_cert_allowed_hostname.is_empty(),
                &self.peer_trusted_ca_file,
                "cert-allowed-hostname",
                "peer-",
            ),
            (
                !self.peer_cert_allowed_cn.is_empty(),
                &self.peer_trusted_ca_file,
                "cert-allowed-cn",
                "peer-",
            ),
        ] {
            if asks && ca.is_none() {
                return Err(format!("--{side}{flag} requires --{side}trusted-ca-file"));
            }
        }
        let mut common = TlsOptions::default();
        let suites = self.cipher_suites.iter().map(|suite| suite.trim().to_owned());
        common.cipher_suites = suites.filter(|suite| !suite.is_empty()).collect();
        common.min_version = Some(self.tls_min_version);
        common.max_version = self.tls_max_version;
        let mut peer = common.clone();

        let client = &mut options.client_tls;
        *client = common;
        client.cert_file.clone_from(&self.cert_file);
        client.key_file.clone_from(&self.key_file);
        client.trusted_ca_file.clone_from(&self.trusted_ca_file);
        client.crl_file.clone_from(&self.client_crl_file);
        client.allowed_hosts.clone_from(&self.client_cert_allowed_hostname);
        options.client_auto_tls = self.auto_tls;
        options.ignores_client_common_name = self.client_cert_auth == Some(false);

        peer.cert_file.clone_from(&self.peer_cert_file);
        peer.key_file.clone_from(&self.peer_key_file);
        peer.client_cert_file.clone_from(&self.peer_client_cert_file);
        peer.client_key_file.clone_from(&self.peer_client_key_file);
        peer.trusted_ca_file.clone_from(&self.peer_trusted_ca_file);
        peer.crl_file.clone_from(&self.peer_crl_file);
        peer.allowed_common_names.clone_from(&self.peer_cert_allowed_cn);
        peer.allowed_hosts.clone_from(&self.peer_cert_allowed_hostname);
        peer.verifies_client_address = !self.peer_skip_client_san_verification;
        peer.allows_plain_text = self.peer_allow_plain_text;
        options.peer_tls = peer;
        options.peer_auto_tls = self.peer_auto_tls;
        Ok(())
    }
}

fn version(text: &str) -> Result<TlsVersion, String> {
    match text {
        "TLS1.2" => Ok(TlsVersion::Tls12),
        "TLS1.3" => Ok(TlsVersion::Tls13),
        _ => Err("must be TLS1.2 or TLS1.3".to_owned()),
    }
}
