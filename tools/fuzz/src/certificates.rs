//! Certificates and revocation lists, when they are loaded and in a handshake over loopback.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kontiki_tls::{Tls, TlsOptions, common_name, make_certificates};
use pem::Pem;
use tokio::net::{TcpListener, TcpStream};

use crate::{Target, numbered, runtime, select};

#[derive(Clone, Copy)]
enum Role {
    Leaf,
    /// The signature of a trusted CA is not verified, so a mutated one reaches the later checks.
    Authority,
    RevocationList,
}

async fn handshake(tls: &Tls, listener: &TcpListener) -> io::Result<()> {
    let outgoing = TcpStream::connect(listener.local_addr()?).await?;
    let (incoming, _) = listener.accept().await?;
    outgoing.set_nodelay(true)?;
    incoming.set_nodelay(true)?;
    let hosts = ["localhost".to_owned()];
    let (_, accepted) = tokio::try_join!(tls.connect(outgoing, &hosts), tls.accept(incoming))?;
    _ = common_name(&accepted);
    Ok(())
}

/// `keys` outlasts the run, because the corpus contains certificates for them.
pub fn target(scratch: PathBuf, keys: &Path) -> Target {
    let made = make_certificates(keys, vec!["localhost".into(), "127.0.0.1".into()]).unwrap();
    let der = |path: &Path| pem::parse(fs::read(path).unwrap()).unwrap().into_contents();
    let seeds = numbered([der(&made.cert_file), der(&made.ca_file)]);
    let runtime = runtime();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    Target::new(seeds, move |input| {
        let roles = [Role::Leaf, Role::Authority, Role::RevocationList];
        let Some((role, der)) = select(&roles, input) else { return false };
        let mut options = TlsOptions::default();
        options.cert_file = Some(made.cert_file.clone());
        options.key_file = Some(made.key_file.clone());
        options.trusted_ca_file = Some(made.ca_file.clone());
        let (file, label) = match role {
            Role::Leaf => (&mut options.cert_file, "CERTIFICATE"),
            Role::Authority => (&mut options.trusted_ca_file, "CERTIFICATE"),
            Role::RevocationList => (&mut options.crl_file, "X509 CRL"),
        };
        let path = file.insert(scratch.join("mutated.pem"));
        fs::write(path, pem::encode(&Pem::new(label, der))).unwrap();
        let Ok(tls) = Tls::new(options) else { return false };
        _ = tls.names("localhost");
        runtime.block_on(handshake(&tls, &listener)).is_ok()
    })
}
