//! How the command line obtains a password, and how it reports a wrong one.

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    process::{Command, Stdio},
};

use crate::servers::{Process, Servers, binary, end_of, run, shared, until};

const PASSWORD: &str = "s3cret";

/// One server that requires a login, and has the key `k`.
async fn protected_server() -> Servers {
    let mut servers = Servers::unstarted_with(1);
    servers.set_flag("--bcrypt-cost=4");
    servers.start_all().await;
    for line in ["put k found", &format!("user add root:{PASSWORD}"), "auth enable"] {
        servers.command(line).unwrap();
    }
    servers
}

/// A shell command on a pseudoterminal. `$K` is the binary.
struct Terminal {
    script: Process,
    dir: PathBuf,
}

impl Terminal {
    fn start(servers: &Servers, line: &str) -> Self {
        let dir = servers.dir.path().to_owned();
        let script = Process::start(
            Command::new("script")
                .args(["-qefc", &format!("tty >device; {line}"), "/dev/null"])
                .envs([("SHELL", "/bin/sh"), ("K", binary())])
                .env("KONTIKI_ENDPOINTS", servers.endpoint(0))
                .current_dir(&dir)
                .stdin(Stdio::piped())
                .stdout(File::create(dir.join("screen")).unwrap()),
        );
        Self { script, dir }
    }

    fn screen(&self) -> String {
        fs::read_to_string(self.dir.join("screen")).unwrap()
    }

    async fn type_password(&mut self) {
        until("the prompt", async || self.screen().contains("Password of root: ").then_some(()))
            .await;
        // Disabling the echo discards earlier input.
        let device = fs::read_to_string(self.dir.join("device")).unwrap();
        until("the echo is disabled", async || {
            let modes = Command::new("stty").args(["-a", "-F", device.trim()]).output().unwrap();
            let modes = String::from_utf8(modes.stdout).unwrap();
            modes.split_whitespace().any(|mode| mode == "-echo").then_some(())
        })
        .await;
        writeln!(self.script.stdin.as_ref().unwrap(), "{PASSWORD}").unwrap();
    }

    /// Returns the screen once the command has succeeded.
    async fn finish(mut self) -> String {
        let status = end_of(&mut self.script, "the command exits").await;
        assert!(status.success(), "{}", self.screen());
        self.screen()
    }
}

#[test]
fn a_typed_password_is_prompted_for_and_hidden_whatever_is_redirected() {
    let _shared = shared();
    run(async {
        let servers = protected_server().await;
        for (line, expected) in [
            (r#""$K" get k --user root 2>errors"#, "found"),
            (r#"echo value | "$K" put other --user root"#, "OK"),
        ] {
            let mut terminal = Terminal::start(&servers, line);
            terminal.type_password().await;
            let screen = terminal.finish().await;
            assert!(screen.contains(expected) && !screen.contains(PASSWORD), "{screen}");
        }
    });
}

#[test]
fn a_password_from_stdin_or_the_variables_is_used_under_a_terminal() {
    let _shared = shared();
    run(async {
        let servers = protected_server().await;
        fs::write(servers.dir.path().join("notepad"), format!("\u{feff}{PASSWORD}\r\n")).unwrap();
        for line in [
            format!(r#"echo {PASSWORD} | "$K" get k --user root"#),
            r#""$K" get k --user root <notepad"#.to_owned(),
            format!(r#"KONTIKI_USER=root KONTIKI_PASSWORD={PASSWORD} "$K" get k"#),
            // The child gets the rest of the input.
            format!(r#"printf '%s\n' {PASSWORD} found | "$K" --user root lock l cat"#),
            // Without a watcher, the command ends with its input.
            format!(r#"echo {PASSWORD} | "$K" watch -i --user root && echo found"#),
        ] {
            let screen = Terminal::start(&servers, &line).finish().await;
            assert_eq!(screen.lines().last(), Some("found"), "{line}: {screen}");
        }
    });
}

#[test]
fn a_wrong_password_is_reported_once() {
    let _shared = shared();
    run(async {
        let servers = protected_server().await;
        let endpoints = vec![servers.endpoint(0); 3].join(",");
        for command in [
            "get k",
            "status",
            "endpoint health",
            "endpoint status",
            "defrag",
            "snapshot save backup.db",
            "safe-to-stop",
            "top --once",
        ] {
            let line = format!("{command} --user root:wrong --endpoints {endpoints}");
            let error = servers.command(&line).unwrap_err();
            assert_eq!(error.matches("authentication failed").count(), 1, "{command}: {error}");
        }
    });
}
