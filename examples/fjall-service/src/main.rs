//! One node of the service. Its settings come from the environment.

use std::{env, error::Error, path::PathBuf, process::ExitCode, time::Duration};

use fjall_service::{backups, routes, store::Store};
use kontiki::{Raft, tls::Secret};
use kontiki_http::{Peers, trust_network};

const USAGE: &str = "\
    NAME                 the service's own ID for this node
    ADDRESS              this node's HTTP address, as HOST:PORT
    SEEDS                the addresses of the first nodes, separated by commas
    DATA_DIR             where the node keeps its files
    SECRET_FILE          the output of `openssl rand -hex 32`, the same on every node
    TRUST_NETWORK        1 to serve clients beyond loopback; they use plaintext HTTP and no token
    OTHER_SECRET_FILE    optional: another secret to accept, during a rotation
    IMPORT_FILE          optional: the old service's snapshot, to bootstrap the cluster from
    RESTORE_FILE         optional: a backup, to bootstrap the cluster from
    BACKUP_SECONDS       optional: the interval between backups

Set IMPORT_FILE or RESTORE_FILE on every node, and copy the file to every seed.";

fn required(name: &str) -> Result<String, String> {
    env::var(name).map_err(|_| format!("{name} is not set. The settings are:\n    {USAGE}"))
}

async fn run() -> Result<(), Box<dyn Error>> {
    let address = required("ADDRESS")?;
    let dir = PathBuf::from(required("DATA_DIR")?);
    let backup_interval = match env::var("BACKUP_SECONDS") {
        Ok(text) => Duration::from_secs(text.parse::<u64>()?.max(1)),
        Err(_) => Duration::from_secs(3_600),
    };
    let mut secret = Secret::from_file(required("SECRET_FILE")?)?;
    if let Ok(path) = env::var("OTHER_SECRET_FILE") {
        secret = secret.also_accept(&Secret::from_file(path)?);
    }
    let peers = Peers::with_secret(secret)?;

    // The port opens first, because a new node needs its peers in order to start.
    let port = match env::var("TRUST_NETWORK").as_deref() {
        Ok("1") => peers.listen(trust_network(&address)).await?,
        _ => peers.listen(&address).await?,
    };

    let builder = Raft::joiner(Store::open(&dir.join("state"))?)
        .data_dir(dir.join("raft"))
        .application_name("fjall-service")
        .advertise(address)
        .seeds(required("SEEDS")?.split(','))
        .context(required("NAME")?)
        .streams(peers.streams());
    let builder = match (env::var("RESTORE_FILE"), env::var("IMPORT_FILE")) {
        (Ok(backup), _) => builder.restore_file(backup),
        (_, Ok(snapshot)) => builder.import_snapshot(snapshot),
        _ => builder,
    };
    let raft = builder.start().await?;

    tokio::select! {
        () = port.serve(routes::router(raft.clone())) => Ok(()),
        fault = raft.stopped() => Err(fault.into()),
        never = backups::run(&raft, dir.join("backups"), backup_interval) => match never {},
        _ = tokio::signal::ctrl_c() => Ok(raft.clone().shutdown().await?),
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("{}", kontiki::with_causes(&*error));
    ExitCode::FAILURE
}
