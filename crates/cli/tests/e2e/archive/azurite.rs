//! Runs Azurite, the emulator of Azure Blob Storage.

use std::{path::Path, process::Command};

use tokio::net::TcpStream;

use crate::servers::{Process, until};

const ACCOUNT: &str = "kontiki";
const KEY: &str = "dGVzdC1zZWNyZXQ=";

const CREATE_CONTAINER: &str = "
    const { ContainerClient, StorageSharedKeyCredential } = require('@azure/storage-blob');
    const [, url, account, key] = process.argv;
    new ContainerClient(url, new StorageSharedKeyCredential(account, key)).create();";

fn endpoint(port: u16) -> String {
    format!("http://127.0.0.1:{port}/{ACCOUNT}")
}

/// Starts the emulator with an empty container.
pub(super) async fn start(modules: &Path, dir: &Path, port: u16) -> Process {
    let mut command = Command::new(modules.join(".bin/azurite-blob"));
    command.args(["--disableTelemetry", "--skipApiVersionCheck", "--silent"]);
    command.args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string()]);
    command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}")).current_dir(dir);
    let server = Process::silent(&mut command);
    until("Azurite listens", async || TcpStream::connect(("127.0.0.1", port)).await.ok()).await;
    let mut create = Command::new("node");
    create.args(["--eval", CREATE_CONTAINER, &format!("{}/backups", endpoint(port)), ACCOUNT, KEY]);
    assert!(
        create.env("NODE_PATH", modules).env("NO_PROXY", "127.0.0.1").status().unwrap().success()
    );
    server
}

/// The environment of a server. The static key keeps it from asking a metadata service.
pub(super) fn variables(port: u16) -> Vec<(&'static str, String)> {
    [
        ("KONTIKI_ARCHIVE_URL", "az://backups/a/b"),
        ("AZURE_STORAGE_ENDPOINT", &endpoint(port)),
        ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT),
        ("AZURE_STORAGE_ACCOUNT_KEY", KEY),
        ("AZURE_ALLOW_HTTP", "true"),
        ("AZURE_SUBSCRIPTION_NAME", "not for Kontiki"),
    ]
    .map(|(name, value)| (name, value.to_owned()))
    .into()
}
