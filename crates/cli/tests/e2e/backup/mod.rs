//! Backing up a cluster, and restoring new clusters from the backup.

mod ids;
mod quorum;
mod recovery;

use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, symlink},
    path::Path,
    process::Command,
};

use crate::servers::{
    Process, Servers, binary, directory, free_ports, kontiki, run, shared, until,
};

fn says(endpoints: &str, line: &str) -> String {
    let mut args: Vec<&str> = line.split(' ').collect();
    args.extend(["--endpoints", endpoints]);
    let output = kontiki(&args);
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Starts three servers with their data directories under `dir`.
fn serve(dir: &Path, ports: &[u16], peers: &str) -> Vec<Process> {
    let start = |number: usize| {
        let mut command = Command::new(binary());
        command.args(["serve", "--heartbeat-interval=50", "--election-timeout=500"]);
        command.args(["--name", &format!("n{number}"), "--initial-cluster", peers, "--data-dir"]);
        command.arg(dir.join(format!("n{number}")));
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        command.args(["--listen-client-urls", &url(ports[2 * number - 2])]);
        command.args(["--listen-peer-urls", &url(ports[2 * number - 1])]);
        Process::silent(&mut command)
    };
    (1..=3).map(start).collect()
}

/// Waits until every server serves a linearizable read. A quorum can be up before the last server.
async fn until_all_serve(endpoints: &[String]) {
    for endpoint in endpoints {
        let read = ["get", "ready", "--endpoints", endpoint];
        until("the server responds", async || kontiki(&read).status.success().then_some(())).await;
    }
}

/// Ports, `--initial-cluster` and client endpoints of three servers.
fn plan() -> (Vec<u16>, String, [String; 3]) {
    let ports = free_ports(6);
    let peers = [1, 3, 5].map(|at| format!("n{}=http://127.0.0.1:{}", at / 2 + 1, ports[at]));
    let endpoints = [0, 2, 4].map(|at| format!("127.0.0.1:{}", ports[at]));
    (ports, peers.join(","), endpoints)
}

/// Restores the data directories of three servers. A second restore into one of them is rejected.
fn restore(file: &str, dir: &Path, ports: &[u16], peers: &str) {
    for number in 1..=3 {
        let name = format!("n{number}");
        let url = format!("http://127.0.0.1:{}", ports[2 * number - 1]);
        let data_dir = dir.join(&name);
        let mut args = vec!["snapshot", "restore", file, "--name", &name];
        args.extend(["--initial-cluster", peers, "--initial-advertise-peer-urls", &url]);
        args.extend(["--data-dir", data_dir.to_str().unwrap()]);
        let restored = kontiki(&args);
        assert!(restored.status.success(), "{restored:?}");
        let again = String::from_utf8(kontiki(&args).stderr).unwrap();
        assert!(again.contains("already contains data"), "{again}");
    }
}

/// One command restores all data directories, and they can be moved afterwards.
#[test]
fn one_command_restores_a_whole_cluster() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let (old, made, new) =
            (dir.path().join("old"), dir.path().join("made"), dir.path().join("new"));
        let file = dir.path().join("backup.db");
        let (ports, peers, at) = plan();
        let servers = serve(&old, &ports, &peers);
        until("the server is ready", async || {
            says(&at[0], "put a 1").starts_with("OK").then_some(())
        })
        .await;
        let fifo = dir.path().join("fifo");
        assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let refused = says(&at[0], &format!("snapshot save {}", fifo.display()));
        assert!(refused.contains("not a regular file"), "{refused}");
        assert!(fs::metadata(&fifo).unwrap().file_type().is_fifo());
        let link = dir.path().join("link");
        symlink("backup.db", &link).unwrap();
        fs::write(&file, "old").unwrap();
        says(&at[0], &format!("snapshot save {}", link.display()));
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        drop(servers);

        let (ports, peers, at) = plan();
        let restore = |flags: &[&str]| {
            let args = ["snapshot", "restore", file.to_str().unwrap(), "--all", "--data-dir"];
            let output = kontiki(&[&args[..], &[made.to_str().unwrap()], flags].concat());
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        assert!(restore(&[]).contains("--initial-cluster"), "the members must be specified");
        assert!(restore(&["--initial-cluster", "n1,n2"]).contains("`n1` is not NAME=URL"));
        assert!(
            restore(&["--initial-cluster", "../n1=http://h:1"])
                .contains("not a valid directory name")
        );
        // An existing file blocks the second directory. Once it is removed, the same command
        // succeeds.
        fs::create_dir_all(made.join("n2")).unwrap();
        fs::write(made.join("n2/mine"), "").unwrap();
        let refused = restore(&["--initial-cluster", &peers]);
        assert!(refused.contains("n2 already contains data"), "{refused}");
        fs::remove_file(made.join("n2/mine")).unwrap();
        let told = restore(&["--initial-cluster", &peers]);
        assert!(told.starts_with("Restored 1 key at revision 1000000002 into "), "{told}");
        assert_eq!(told.matches("kontiki serve --name n").count(), 3, "{told}");

        fs::rename(&made, &new).unwrap();
        let _servers = serve(&new, &ports, &peers);
        until_all_serve(&at).await;
        until("the server is ready", async || {
            says(&at[2], "put b 2").starts_with("OK").then_some(())
        })
        .await;
        for at in &at {
            assert_eq!(says(at, "get --prefix --print-value-only "), "1\n2\n");
        }
    });
}

#[test]
fn the_start_command_of_a_staged_restore_has_the_final_directory() {
    let _shared = shared();
    run(async {
        let mut servers = Servers::unstarted_with(1);
        servers.start_all().await;
        servers.command("snapshot save backup.db").unwrap();
        servers.set_env(0, "KONTIKI_DATA_DIR", "data".to_owned());
        fs::create_dir_all(servers.dir.path().join("data/staging")).unwrap();
        for (target, started) in [("data/staging", "data"), ("drill", "drill")] {
            let restore = format!("snapshot restore backup.db --data-dir {target}");
            let output = servers.command(&restore).unwrap();
            assert!(output.ends_with(&format!(" --data-dir {started} \u{2026}\n")), "{output}");
        }
    });
}

#[test]
fn a_backup_is_written_to_standard_output() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let (ports, peers, at) = plan();
        let _servers = serve(dir.path(), &ports, &peers);
        until_all_serve(&at).await;
        assert_eq!(says(&at[0], "put a 1"), "OK\n");
        let save = |file: &str| {
            let mut command = Command::new(binary());
            command.args(["snapshot", "save", file, "--endpoints", &at[0]]);
            let output = command.current_dir(dir.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        let streamed = save("-");
        assert!(!dir.path().join("-").exists());
        save("./-");
        assert!(streamed == fs::read(dir.path().join("-")).unwrap(), "the backups differ");
    });
}

#[test]
fn a_new_cluster_is_restored_from_a_backup() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        let file = dir.path().join("backup.db");
        let shown = file.to_str().unwrap();
        let (ports, peers, at) = plan();
        let servers = serve(&old, &ports, &peers);
        until_all_serve(&at).await;
        for line in ["put a 1", "put b 2", "put a 3", "put gone 4", "del gone", "user add root:r"] {
            let output = says(&at[1], line);
            assert!(!output.contains("Error"), "{line}: {output}");
        }
        let lease = says(&at[0], "lease grant 600");
        let lease = lease.split(' ').nth(1).unwrap().to_owned();
        assert_eq!(says(&at[0], &format!("put held 5 --lease {lease}")), "OK\n");
        let saved = says(&at[2], &format!("snapshot save {shown}"));
        assert_eq!(saved, format!("Snapshot saved at {shown}\nServer version 3.6.0\n"));
        #[cfg(unix)]
        {
            let mode = std::os::unix::fs::PermissionsExt::mode(
                &fs::metadata(&file).unwrap().permissions(),
            );
            assert_eq!(mode & 0o777, 0o600);
        }
        let before = says(&at[0], "get --prefix --sort-by=modify -w fields ");
        drop(servers);

        let damaged = dir.path().join("damaged.db");
        let mut bytes = fs::read(&file).unwrap();
        bytes.truncate(bytes.len() - 512);
        fs::write(&damaged, &bytes).unwrap();
        let told = kontiki(&["snapshot", "status", damaged.to_str().unwrap()]);
        let told = String::from_utf8(told.stderr).unwrap();
        assert!(told.contains("is corrupt or truncated"), "{told}");
        fs::write(&damaged, &bytes[..bytes.len() - 1]).unwrap();
        let told = kontiki(&["snapshot", "status", "--skip-hash-check", damaged.to_str().unwrap()]);
        let told = String::from_utf8(told.stderr).unwrap();
        assert!(told.trim_end().ends_with("invalid length; use another backup"), "{told}");

        let (ports, peers, at) = plan();
        restore(shown, &new, &ports, &peers);
        let _servers = serve(&new, &ports, &peers);
        until_all_serve(&at).await;
        until("the server is ready", async || {
            says(&at[0], "put new 1").starts_with("OK").then_some(())
        })
        .await;
        for at in &at {
            assert_eq!(says(at, "get --prefix --print-value-only --sort-by=key "), "3\n2\n5\n1\n");
            assert_eq!(says(at, "user list"), "root\n");
        }
        assert!(says(&at[1], "get a --rev 5").contains("compacted"), "history is not restored");
        let after = says(&at[2], "get --prefix --sort-by=modify -w fields ");
        let versions = |text: &str| {
            let is_meant = |line: &&str| line.contains("Version") || line.contains("CreateRev");
            text.lines().filter(is_meant).take(6).map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(versions(&before), versions(&after));
        assert!(says(&at[0], &format!("lease timetolive {lease} --keys")).contains("[held]"));
        assert_eq!(
            says(&at[0], &format!("lease revoke {lease}")),
            format!("lease {lease} revoked\n")
        );
        assert_eq!(says(&at[1], "get held"), "");
    });
}
