//! Extracts command blocks from the manual and adapts them to a test host.

use std::{fs, path::Path};

/// A fenced `sh` block.
#[derive(Clone, Debug)]
pub(super) struct Block {
    /// The page, relative to `docs/`.
    pub(super) page: &'static str,
    /// The enclosing `##` heading.
    pub(super) section: String,
    /// The enclosing `###` heading, or an empty string.
    pub(super) step: String,
    pub(super) commands: String,
}

impl Block {
    /// Where the block runs, according to its leading `# On ...` comment.
    pub(super) fn location(&self) -> &str {
        let first_line = self.commands.lines().next().unwrap_or_default();
        let location = first_line.strip_prefix("# On ");
        let location = location.unwrap_or_else(|| panic!("no `# On ...` comment in {self:#?}"));
        location.split(',').next().unwrap()
    }
}

/// Reads a file, given relative to the root of the repository.
pub(super) fn read(path: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    fs::read_to_string(file).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// All `sh` blocks of a page, in order.
pub(super) fn blocks(page: &'static str) -> Vec<Block> {
    let text = read(&format!("docs/{page}"));
    let mut blocks = Vec::new();
    let (mut section, mut step) = ("", "");
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(heading) = line.strip_prefix("## ") {
            (section, step) = (heading, "");
        } else if let Some(heading) = line.strip_prefix("### ") {
            step = heading;
        } else if let Some(language) = line.trim().strip_prefix("```") {
            let body: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
            if language == "sh" {
                let (section, step) = (section.to_owned(), step.to_owned());
                blocks.push(Block { page, section, step, commands: body.join("\n") });
            }
        }
    }
    blocks
}

/// The example ports for clients, peers and monitoring.
const EXAMPLE_PORTS: [&str; 3] = ["2379", "2380", "2381"];

/// Directories that exist separately for each test host.
const HOST_PATHS: [&str; 9] = [
    "/mnt/kontiki-archive",
    "/var/log/kontiki",
    "/etc/default/etcd",
    "/var/lib/etcd",
    "/etc/default/kontiki",
    "/etc/kontiki",
    "/var/lib/kontiki",
    "/usr/bin/kontiki",
    "/usr/lib/kontiki",
];

/// Maps example addresses and paths to those of one test host.
pub(super) struct Substitutions<'a> {
    /// The directory that stands in for `/`.
    pub(super) root: &'a str,
    pub(super) ports: &'a [u16],
}

impl Substitutions<'_> {
    /// Fails if the result could reach another machine or a file outside the test directory.
    pub(super) fn apply(&self, text: &str) -> Result<String, String> {
        let mut text = text.replace("10.0.0.", "127.0.0.");
        // Split first, so that a port such as 23790 is not substituted again.
        let parts = text.split(':').enumerate().map(|(index, part)| {
            let (number, rest) = part.split_at(count_digits(part));
            match EXAMPLE_PORTS.iter().position(|port| *port == number) {
                Some(port) if index > 0 => format!("{}{rest}", self.ports[port]),
                _ => part.to_owned(),
            }
        });
        text = parts.collect::<Vec<_>>().join(":");
        for path in HOST_PATHS {
            text = text.replace(path, &format!("{}{path}", self.root));
        }
        let is_separator = |c: char| c.is_whitespace() || "=,;|<>()'\"".contains(c);
        match text.split(is_separator).find(|word| !self.is_confined(word)) {
            Some(word) => Err(format!("`{word}` is not an address or path of the test cluster")),
            None => Ok(text),
        }
    }

    fn is_confined(&self, word: &str) -> bool {
        if word.starts_with('/') {
            // `/CN` starts a certificate subject.
            return ["/dev/null", "/CN"].contains(&word)
                || (word.starts_with(self.root) && !word.contains(".."));
        }
        let is_ipv4 = |run: &&str| run.split('.').filter(|part| !part.is_empty()).count() == 4;
        let mut addresses = word.split(|c: char| !c.is_ascii_digit() && c != '.').filter(is_ipv4);
        if addresses.any(|address| !address.starts_with("127.0.0.")) {
            return false;
        }
        let url = word.split_once("://").map(|(_, rest)| rest.split('/').next().unwrap());
        let endpoint = url.unwrap_or(word).rsplit_once(':');
        match endpoint.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?))) {
            Some((host, port)) => {
                let is_loopback =
                    host.strip_prefix("127.0.0.").is_some_and(|last| last.parse::<u8>().is_ok());
                (is_loopback || host == "$ADDRESS") && self.ports.contains(&port)
            }
            None => url.is_none(),
        }
    }
}

fn count_digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

#[test]
fn commands_that_could_leave_the_test_cluster_are_rejected() {
    let substitutions = Substitutions { root: "/test", ports: &[23800, 23801, 23802] };
    assert_eq!(
        substitutions.apply("curl https://10.0.0.2:2379/a > /var/lib/kontiki/b").unwrap(),
        "curl https://127.0.0.2:23800/a > /test/var/lib/kontiki/b"
    );
    for command in [
        "ADDRESS=10.0.1.1",
        "curl http://192.0.2.1:2381/readyz",
        "curl https://example.com/",
        "curl http://127.0.0.1.example.com:2379",
        "curl http://10.0.0.1:9090",
        "kontiki status --endpoints n1.example:2379",
        "echo x >/etc/hosts",
        "rm /var/lib/kontiki/../../../../x",
    ] {
        assert!(substitutions.apply(command).is_err(), "{command}");
    }
}
