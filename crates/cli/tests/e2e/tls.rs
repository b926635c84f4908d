//! A server with TLS, and the commands that connect to it.

use std::{
    fs::{self, File},
    path::Path,
    process::Command,
};

use kontiki_server::tls::{SelfMade, make_certificates};

use crate::servers::{Process, binary, directory, free_ports, kontiki, run, shared, until};

/// Starts a single-member cluster. `flags` may add TLS settings.
fn serve(dir: &Path, port: u16, scheme: &str, flags: &[&str]) -> Process {
    let peer = format!("http://127.0.0.1:{}", free_ports(1)[0]);
    let mut command = Command::new(binary());
    command.args(["serve", "--listen-peer-urls", &peer, "--data-dir"]).arg(dir.join("data"));
    command.args(["--listen-client-urls", &format!("{scheme}://127.0.0.1:{port}")]).args(flags);
    Process::silent(&mut command)
}

fn told(args: &[&str]) -> String {
    String::from_utf8(kontiki(args).stderr).unwrap()
}

#[test]
fn commands_use_tls_and_report_tls_errors() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let ports = free_ports(2);
        let (secure, plain) = (ports[0], ports[1]);
        let (first, second) = (dir.path().join("a"), dir.path().join("b"));
        let _secure = serve(&first, secure, "https", &["--auto-tls"]);
        let _plain = serve(&second, plain, "http", &[]);
        let ca = first.join("data/tls/client/ca.crt");
        let ca = ca.to_str().unwrap();
        let secure = format!("127.0.0.1:{secure}");
        until("the server is ready", async || {
            let put = ["put", "k", "v", "--endpoints", &secure, "--cacert", ca];
            kontiki(&put).status.success().then_some(())
        })
        .await;
        until("the other server is ready", async || {
            let at = format!("127.0.0.1:{plain}");
            kontiki(&["put", "k", "v", "--endpoints", &at]).status.success().then_some(())
        })
        .await;
        let url = format!("https://{secure}");
        let got = kontiki(&["get", "k", "--endpoints", &url, "--insecure-skip-tls-verify"]);
        assert_eq!(got.stdout, b"k\nv\n");

        let unknown = told(&["get", "k", "--endpoints", &url]);
        assert!(unknown.contains("is not signed by a CA"), "{unknown}");
        let none = format!("https://127.0.0.1:{plain}");
        let none = told(&["get", "k", "--endpoints", &none, "--cacert", ca]);
        assert!(none.contains("is not using TLS"), "{none}");
        let without = told(&["get", "k", "--endpoints", &secure]);
        assert!(without.contains("https://"), "{without}");
        let missing = kontiki(&["get", "k", "--endpoints", &url, "--cacert", "/no/ca"]);
        assert_eq!(missing.status.code(), Some(2), "{missing:?}");
    });
}

/// In TLS 1.3, the client completes its handshake before the server verifies its certificate.
#[test]
fn a_rejected_client_certificate_is_reported_with_cause_and_remedy() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let make = |name: &str| {
            make_certificates(&dir.path().join(name), vec!["127.0.0.1".into()]).unwrap()
        };
        let (ours, theirs) = (make("ours"), make("theirs"));
        let path = |path: &Path| path.to_str().unwrap().to_owned();
        let ca = path(&ours.ca_file);
        let ports = free_ports(2);
        let files = ["--cert-file", &path(&ours.cert_file), "--key-file", &path(&ours.key_file)];
        let flags = [&files[..], &["--trusted-ca-file", &ca]].concat();
        let _all = serve(&dir.path().join("a"), ports[0], "https", &flags);
        let named = [&flags[..], &["--client-cert-allowed-hostname", "db.example"]].concat();
        let _named = serve(&dir.path().join("b"), ports[1], "https", &named);
        let get = |port: u16, shown: Option<&SelfMade>| {
            let url = format!("https://127.0.0.1:{port}");
            let shown = shown.map(|it| [path(&it.cert_file), path(&it.key_file)]);
            let mut args = vec!["get", "k", "--endpoints", &url, "--cacert", &ca];
            if let Some([cert, key]) = &shown {
                args.extend(["--cert", cert, "--key", key]);
            }
            let output = kontiki(&args);
            (output.status.success(), String::from_utf8(output.stderr).unwrap())
        };
        until("the server is ready", async || get(ports[0], Some(&ours)).0.then_some(())).await;
        until("the other server is ready", async || {
            get(ports[1], Some(&ours)).1.contains("rejected our").then_some(())
        })
        .await;
        let another = "; pass a different certificate with --cert and --key\n";
        let unlisted = ": its name may not be on the allowlist, or one of its CAs may be invalid";
        for (port, shown, why) in [
            (ports[0], Some(&theirs), [": it is not signed by a trusted CA", another]),
            (ports[1], Some(&ours), [unlisted, another]),
            (ports[0], None, ["requires a client certificate", "; pass --cert and --key\n"]),
        ] {
            let (_, told) = get(port, shown);
            assert!(told.starts_with("Error: cannot reach https://127.0.0.1"), "{told}");
            assert!(told.ends_with(&why.concat()), "{told}");
        }
    });
}

const EMPTY: &str = "Error: the password must not be empty; pass it with --new-user-password or on \
     stdin, or use --no-password for a user that authenticates with a certificate\n";

const EMPTY_NEW: &str =
    "Error: the password must not be empty; enter it at the prompt or pass it on stdin\n";

/// Control characters in names are escaped in the output, and the stored names are unchanged.
fn assert_names_are_escaped(says: &impl Fn(&str) -> String) {
    for (line, expected_output) in [
        ("user add e\u{1b}[2J:x", "User e\\x1b[2J created\n"),
        ("role add r\u{202e}", "Role r\\u202e created\n"),
        ("user grant-role e\u{1b}[2J r\u{202e}", "Role r\\u202e is granted to user e\\x1b[2J\n"),
        ("user list", "ann\ne\\x1b[2J\nroot\n"),
        ("user get e\u{1b}[2J", "User: e\\x1b[2J\nRoles: r\\u202e\n"),
        ("role list", "reader\nr\\u202e\n"),
        ("user delete e\u{1b}[2J", "User e\\x1b[2J deleted\n"),
        ("role delete r\u{202e}", "Role r\\u202e deleted\n"),
    ] {
        assert_eq!(says(line), expected_output, "{line:?}");
    }
}

/// Uses TLS, because the requests carry passwords.
#[test]
fn users_are_created_and_authentication_is_required() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let port = free_ports(1)[0];
        let _server = serve(dir.path(), port, "https", &["--auto-tls", "--bcrypt-cost=4"]);
        let ca = dir.path().join("data/tls/client/ca.crt");
        let url = format!("https://127.0.0.1:{port}");
        let says = |line: &str| {
            let mut args: Vec<&str> = line.split(' ').collect();
            args.extend(["--endpoints", &url, "--cacert", ca.to_str().unwrap()]);
            let output = kontiki(&args);
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        };
        until("the server is ready", async || says("put app/1 v").starts_with("OK").then_some(()))
            .await;
        for (line, expected_output) in [
            (
                "auth enable",
                "Error: cannot enable authentication: the root user does not exist; run `kontiki \
                 user add root`\n",
            ),
            ("user add root:", EMPTY),
            ("user add root", EMPTY),
            ("user add root:r", "User root created\n"),
            ("user passwd root", EMPTY_NEW),
            ("user add ann --new-user-password b", "User ann created\n"),
            ("user passwd ann:a", "Password updated\n"),
            ("user passwd ann:", EMPTY_NEW),
            ("role add reader", "Role reader created\n"),
            ("role grant-permission reader read app/ --prefix", "Role reader updated\n"),
            ("role grant-permission reader readwrite x", "Role reader updated\n"),
            ("user grant-role ann reader", "Role reader is granted to user ann\n"),
            ("auth enable", "Authentication Enabled\n"),
            (
                "get app/1",
                "Error: etcdserver: user name is empty: authentication is required; pass --user NAME\n",
            ),
            ("get app/1 --user ann:a", "app/1\nv\n"),
            ("get app/1 --user ann --password a", "app/1\nv\n"),
            ("put app/1 w --user ann:a", "Error: etcdserver: permission denied\n"),
            ("user get ann --user ann:a", "User: ann\nRoles: reader\n"),
            (
                "role get reader --user root:r",
                "Role reader\nKV Read:\n\t[app/, app0) (prefix app/)\n\tx\nKV Write:\n\tx\n",
            ),
            (
                "role revoke-permission reader app/ --prefix --user root:r",
                "Permission of range [app/, app0) is revoked from role reader\n",
            ),
            ("get app/1 --user ann:a", "Error: etcdserver: permission denied\n"),
            ("auth status", "Authentication Status: true\nAuthRevision: 10\n"),
            ("auth disable --user root:r", "Authentication Disabled\n"),
            // Two spaces pass an empty key.
            ("role grant-permission reader read  --from-key", "Role reader updated\n"),
            (
                "role revoke-permission reader  --from-key",
                "Permission of range [, <open ended> is revoked from role reader\n",
            ),
            ("get app/1 --user ann:a", "app/1\nv\n"),
        ] {
            assert_eq!(says(line), expected_output, "{line}");
        }
        assert_names_are_escaped(&says);
        assert_auth_output_formats(&says);
    });
}

/// Checks the JSON and field formats against those of etcdctl.
fn assert_auth_output_formats(says: &dyn Fn(&str) -> String) {
    for (line, more) in [
        ("role get reader", r#","perm":[{"permType":2,"key":"eA=="}]"#),
        ("user get ann", r#","roles":["reader"]"#),
        ("user revoke-role ann reader", ""),
        ("user get ann", ""),
        ("auth status", r#","authRevision":19"#),
    ] {
        let printed = says(&format!("{line} -w json"));
        let (header, rest) = printed.split_once('}').unwrap();
        assert!(header.starts_with(r#"{"header":{"cluster_id":"#), "{printed}");
        assert_eq!(rest, format!("{more}}}\n"), "{line}");
    }
    let fields = says("role get reader -w fields");
    assert!(
        fields.ends_with("\"PermType\" :  READWRITE\n\"Key\" : \"x\"\n\"RangeEnd\" : \"\"\n"),
        "{fields}"
    );
}

#[test]
fn a_server_reports_certificate_errors() {
    for (args, why) in [
        (&["--listen-client-urls", "https://127.0.0.1:0"][..], "set --cert-file and --key-file"),
        (&["--listen-peer-urls", "https://127.0.0.1:0"], "set --peer-cert-file"),
        (&["--client-cert-auth"], "--client-cert-auth requires --trusted-ca-file"),
        (&["--tls-min-version", "TLS1.0"], "must be TLS1.2 or TLS1.3"),
    ] {
        let dir = directory();
        let data = dir.path().join("data");
        let mut all = vec!["serve", "--data-dir", data.to_str().unwrap()];
        all.extend(args);
        let output = kontiki(&all);
        let told = String::from_utf8(output.stderr).unwrap();
        assert!(told.contains(why), "{args:?}: {told}");
        assert_eq!(output.status.code(), Some(2), "{args:?}");
    }
}

/// Both members connect from 127.0.0.1, with the certificate of another address.
#[test]
fn a_peer_with_the_certificate_of_another_machine_is_rejected() {
    let _shared = shared();
    for skips_check in [false, true] {
        let dir = directory();
        let dir = dir.path();
        let [own, other] = [("own", "127.0.0.1"), ("other", "127.0.0.9")].map(|(name, address)| {
            let made = make_certificates(&dir.join(name), vec![address.into()]).unwrap();
            fs::read_to_string(made.ca_file).unwrap()
        });
        fs::write(dir.join("ca.crt"), own + &other).unwrap();
        let ports = free_ports(4);
        let peer = |member: usize| format!("https://127.0.0.1:{}", ports[member]);
        let client = |member: usize| format!("http://127.0.0.1:{}", ports[2 + member]);
        let _members = [0, 1].map(|member| {
            let mut line = format!(
                "serve --name n{member} --listen-client-urls {} --listen-peer-urls {} \
                 --initial-cluster n0={},n1={} --peer-trusted-ca-file ca.crt \
                 --peer-cert-file own/server.crt --peer-key-file own/server.key \
                 --peer-client-cert-file other/server.crt --peer-client-key-file other/server.key",
                client(member),
                peer(member),
                peer(0),
                peer(1),
            );
            if skips_check {
                line += " --peer-skip-client-san-verification";
            }
            let log = File::create(dir.join(format!("{member}.log"))).unwrap();
            Process::start(shell(dir, &line).stderr(log))
        });
        let is_served = run(until("a write or a rejection", async || {
            let logs = ["0.log", "1.log"].map(|name| fs::read_to_string(dir.join(name)).unwrap());
            if logs
                .concat()
                .contains("from 127.0.0.1, but the certificate is valid only for 127.0.0.9")
            {
                return Some(false);
            }
            let put = ["put", "k", "v", "--endpoints", &client(0), "--command-timeout=1s"];
            kontiki(&put).status.success().then_some(true)
        }));
        assert_eq!(is_served, skips_check);
    }
}

/// Runs `kontiki ARGUMENTS` through a shell in `dir`.
fn shell(dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new("sh");
    command.current_dir(dir).arg("-c").arg(format!("exec \"$0\" {arguments}")).arg(binary());
    command
}

/// Extracts the arguments of the start command from the output of `members add` or `replace`.
fn start_arguments(output: &str) -> String {
    let (_, rest) = output.split_once("\n  kontiki serve ").unwrap();
    format!("serve {}", rest.split_once("\n\n").unwrap().0)
}

#[test]
fn the_printed_start_command_joins_a_tls_cluster() {
    let _shared = shared();
    run(async {
        let dir = directory();
        let dir = dir.path();
        // Clients and peers have separate CAs. The files get the placeholder names.
        for (suffix, ca) in [("", "ca.crt"), ("-peer", "peer-ca.crt")] {
            let generated = dir.join(format!("generated{suffix}"));
            let generated = make_certificates(&generated, vec!["127.0.0.1".into()]).unwrap();
            fs::copy(&generated.ca_file, dir.join(ca)).unwrap();
            for name in ["n1", "n2", "n3"] {
                fs::copy(&generated.cert_file, dir.join(format!("{name}{suffix}.crt"))).unwrap();
                fs::copy(&generated.key_file, dir.join(format!("{name}{suffix}.key"))).unwrap();
            }
        }
        let urls: Vec<String> =
            free_ports(6).iter().map(|port| format!("https://127.0.0.1:{port}")).collect();
        let [client1, peer1, client2, peer2, client3, peer3] = &urls[..] else { unreachable!() };
        let request = |endpoint: &str, arguments: &str| {
            let line = format!("{arguments} --endpoints {endpoint} --cacert ca.crt");
            let output = shell(dir, &line).output().unwrap();
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        };
        let with_cert = |endpoint: &str, arguments: &str| {
            request(endpoint, &format!("{arguments} --cert n1.crt --key n1.key"))
        };
        let assert_joined = async |count: usize| {
            until("all members are voters and n2 serves reads", async || {
                let members = with_cert(client2, "members")?;
                let voters = members.lines().filter(|line| line.ends_with(", false")).count();
                (voters == count && members.lines().count() == count).then_some(())?;
                with_cert(client2, "get k").filter(|value| value == "k\nv\n")
            })
            .await;
            assert_eq!(request(client2, "get k"), None, "n2 must require a client certificate");
        };

        let first = format!(
            "serve --name n1 --listen-client-urls {client1} --listen-peer-urls {peer1} \
             --cert-file n1.crt --key-file n1.key --trusted-ca-file ca.crt \
             --peer-cert-file n1-peer.crt --peer-key-file n1-peer.key \
             --peer-trusted-ca-file peer-ca.crt"
        );
        let _n1 = Process::silent(&mut shell(dir, &first));
        until("n1 serves writes", async || with_cert(client1, "put k v")).await;

        let add = |name: &str, peer_url: &str, client_url: &str| {
            let added = with_cert(client1, &format!("members add {name} --peer-urls {peer_url}"));
            // Tests cannot use the default client port.
            let added = added.unwrap();
            let (before, after) = added.split_once("https://127.0.0.1:2379 ").unwrap();
            let arguments = start_arguments(&format!("{before}{client_url} {after}"));
            Process::silent(&mut shell(dir, &arguments))
        };
        let n2 = add("n2", peer2, client2);
        assert_joined(2).await;
        let _n3 = add("n3", peer3, client3);
        assert_joined(3).await;

        drop(n2);
        fs::remove_dir_all(dir.join("n2.kontiki")).unwrap();
        let replaced = until("n2 is replaced", async || with_cert(client1, "members replace n2"));
        let _n2 = Process::silent(&mut shell(dir, &start_arguments(&replaced.await)));
        assert_joined(3).await;
    });
}
