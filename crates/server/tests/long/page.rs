//! The web UI: its assets, their security policy, and access control for the status stream.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read},
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Instant,
};

use kontiki_server::{
    Server, ServerConfig, ServerOptions, WebPage, page::page_file, tls::make_certificates,
};
use kontiki_test_support::raw;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{Cluster, TIMEOUT, free_ports, runtime};

/// A response head: the status and the lowercased headers.
struct Head(u16, BTreeMap<String, String>);

impl Head {
    fn get(&self, name: &str) -> &str {
        self.1.get(name).map_or("", String::as_str)
    }
}

fn begin(to: SocketAddr, line: &str, more: &str, body: &str) -> (Head, BufReader<TcpStream>) {
    let head = format!("{line} HTTP/1.1\r\nHost: {to}\r\n{more}");
    let mut answer = BufReader::new(raw::send(to, head.trim_end(), body.as_bytes()).unwrap());
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        answer.read_line(&mut line).unwrap();
        match line.trim_end() {
            "" => break,
            text => lines.push(text.to_owned()),
        }
    }
    let status = lines[0].split(' ').nth(1).unwrap().parse().unwrap();
    let fields = lines[1..].iter().filter_map(|line| line.split_once(": "));
    let fields = fields.map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    (Head(status, fields.collect()), answer)
}

/// Sends a request, and returns the entire response.
async fn ask(to: SocketAddr, line: &str, more: &str, body: &str) -> (Head, String) {
    let (line, more, body) = (line.to_owned(), more.to_owned(), body.to_owned());
    let asked = tokio::task::spawn_blocking(move || {
        let (head, mut answer) = begin(to, &line, &more, &body);
        let mut text = String::new();
        answer.read_to_string(&mut text).unwrap();
        (head, text)
    });
    asked.await.unwrap()
}

/// Requests the status stream, and returns the HTTP status and the first object.
async fn first(to: SocketAddr, more: &str) -> (Head, Value) {
    let more = more.to_owned();
    let asked = tokio::task::spawn_blocking(move || {
        let (head, answer) = begin(to, "GET /page/status", &more, "");
        let object = answer.lines().map(Result::unwrap).find(|line| line.starts_with('{'));
        (head, serde_json::from_str(&object.unwrap()).unwrap())
    });
    asked.await.unwrap()
}

#[test]
fn the_web_ui_is_served_with_a_same_origin_content_security_policy() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let (head, page) = ask(to, "GET /", "", "").await;
        assert_eq!((head.0, head.get("content-type")), (200, "text/html; charset=utf-8"));
        assert!(page.starts_with("<!doctype html>"), "{page}");
        assert!(!page.contains("<style") && !page.contains(" style="), "the policy forbids it");
        let policy = head.get("content-security-policy");
        for rule in [
            "default-src 'none';".to_owned(),
            "script-src 'self';".to_owned(),
            "frame-ancestors 'none';".to_owned(),
            format!("connect-src 'self' http://{to}"),
        ] {
            assert!(policy.contains(&rule), "{policy}");
        }
        assert!(!policy.contains("unsafe"), "{policy}");
        assert_eq!(head.get("x-frame-options"), "DENY");
        assert_eq!(head.get("access-control-allow-origin"), "", "no other page may read it");

        let known = format!("If-None-Match: W/{}\r\n", head.get("etag"));
        let (again, body) = ask(to, "GET /", &known, "").await;
        assert_eq!((again.0, body.as_str()), (304, ""));
        assert_eq!(ask(to, "GET /", "If-None-Match: \"other\"\r\n", "").await.0.0, 200);
        let (short, body) = ask(to, "HEAD /", "", "").await;
        assert_eq!((short.0, short.get("content-length")), (200, page.len().to_string().as_str()));
        assert_eq!(body, "");

        let scripts = page.split('"').filter(|text| text.starts_with("page/"));
        for (path, kind) in scripts.zip(["image/svg+xml", "text/css", "text/javascript"]) {
            let (head, _) = ask(to, &format!("GET /{path}"), "", "").await;
            assert!(head.0 == 200 && head.get("content-type").starts_with(kind), "{path}");
        }
        // Other paths and methods return 404.
        for line in ["POST /", "GET /page", "GET /page/", "GET /page/../status", "GET /index.html"]
        {
            let (head, body) = ask(to, line, "", "").await;
            assert_eq!((head.0, body.as_str()), (404, "404 page not found\n"), "{line}");
        }
        cluster.stop_all().await;
    });
}

#[test]
fn the_web_ui_can_be_disabled_or_read_only() {
    runtime().block_on(async {
        for (kind, status, can_write) in [
            (WebPage::Off, 404, None),
            (WebPage::Read, 200, Some(false)),
            (WebPage::On, 200, Some(true)),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut options = ServerOptions::default();
            options.web_page = kind;
            let server = Server::start_with(crate::harness::alone(&dir), options).await.unwrap();
            let to = server.client_addresses()[0];
            assert_eq!(ask(to, "GET /", "", "").await.0.0, status, "{kind:?}");
            if let Some(can_write) = can_write {
                assert_eq!(first(to, "").await.1["can_write"], can_write, "{kind:?}");
            } else {
                assert_eq!(ask(to, "GET /page/status", "", "").await.0.0, status);
            }
            server.shutdown().await.unwrap();
        }
    });
}

#[test]
fn only_member_origins_may_read_server_activity() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let to = [0, 1].map(|at| cluster.server(at).client_addresses()[0]);
        let (_, line) = first(to[0], "").await;
        assert_eq!(line["name"], "n1");
        assert_eq!(line["members"].as_array().unwrap().len(), 3);
        let places =
            ["applied", "committed", "durable", "end"].map(|place| line["log"][place].as_u64());
        assert!(places.iter().all(|place| place.is_some_and(|place| 0 < place)), "{line}");

        // A server learns its peers' client URLs soon after it starts.
        let member = format!("Origin: http://{}\r\n", to[1]);
        let began = Instant::now();
        let head = loop {
            let (head, _) = first(to[0], &member).await;
            if head.0 == 200 {
                break head;
            }
            assert!(began.elapsed() < TIMEOUT, "a member origin is rejected");
        };
        assert_eq!(head.get("access-control-allow-origin"), format!("http://{}", to[1]));

        for foreign in [
            "Origin: http://evil.example\r\n",
            "Origin: null\r\n",
            "Sec-Fetch-Site: cross-site\r\n",
        ] {
            let (head, reply) = first(to[0], foreign).await;
            assert_eq!((head.0, head.get("access-control-allow-origin")), (403, ""), "{foreign}");
            assert!(reply["error"].as_str().unwrap().contains("advertises"), "{reply}");
        }
        // Member origins may only read the status. The gateway rejects them like any other origin.
        let (head, _) = ask(to[0], "POST /v3/kv/put", &member, "{\"key\":\"Zm9v\"}").await;
        assert_eq!(head.0, 403);
        cluster.stop_all().await;
    });
}

#[test]
fn with_authentication_only_users_may_read_server_activity() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        for (path, body) in [
            ("user/add", json!({"name": "root", "password": "secret"})),
            ("role/add", json!({"name": "root"})),
            ("user/grant", json!({"user": "root", "role": "root"})),
            ("user/add", json!({"name": "ann", "password": "hers"})),
            ("enable", json!({})),
        ] {
            let (head, reply) =
                ask(to, &format!("POST /v3/auth/{path}"), "", &body.to_string()).await;
            assert_eq!(head.0, 200, "{path}: {reply}");
        }
        assert_eq!(ask(to, "GET /", "", "").await.0.0, 200, "the login page needs no token");
        for nobody in ["", "Authorization: forged\r\n"] {
            let (head, reply) = first(to, nobody).await;
            assert!(400 <= head.0 && reply.get("error").is_some(), "{reply}");
        }
        let body = json!({"name": "ann", "password": "hers"}).to_string();
        let (_, reply) = ask(to, "POST /v3/auth/authenticate", "", &body).await;
        let reply: Value = serde_json::from_str(&reply).unwrap();
        let token = format!("Authorization: {}\r\n", reply["token"].as_str().unwrap());
        let (head, line) = first(to, &token).await;
        assert_eq!((head.0, &line["has_users"]), (200, &json!(true)));
        cluster.stop_all().await;
    });
}

/// An open status stream does not delay shutdown.
#[test]
fn shutdown_ends_the_status_stream() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(1).await;
        let to = cluster.server(0).client_addresses()[0];
        let (open, is_open) = tokio::sync::oneshot::channel();
        let listener = tokio::task::spawn_blocking(move || {
            let (head, mut answer) = begin(to, "GET /page/status", "", "");
            let mut line = String::new();
            answer.read_line(&mut line).unwrap();
            open.send(head.0).unwrap();
            answer.read_to_string(&mut line).unwrap();
        });
        assert_eq!(is_open.await.unwrap(), 200);
        let began = Instant::now();
        cluster.stop_all().await;
        listener.await.unwrap();
        // Only `.ci/run slow_tests` enforces the time limit, because it needs an idle machine.
        if std::env::var_os("KONTIKI_SLOW_TESTS").is_some() {
            assert!(began.elapsed().as_millis() < 1500, "{:?}", began.elapsed());
        }
    });
}

/// Returns the first relayed line for each of `count` members that `is_wanted` accepts.
async fn relayed(
    to: SocketAddr,
    headers: &str,
    count: usize,
    is_wanted: fn(&Value) -> bool,
) -> Vec<Value> {
    let headers = headers.to_owned();
    let reader = tokio::task::spawn_blocking(move || {
        let (head, body) = begin(to, "GET /page/status?relay", &headers, "");
        assert_eq!(head.0, 200);
        let (started, mut found) = (Instant::now(), BTreeMap::new());
        for line in objects(body) {
            assert!(started.elapsed() < TIMEOUT, "last line: {line}");
            if let Some(member) = line["relayed"].as_str().filter(|_| is_wanted(&line)) {
                found.entry(member.to_owned()).or_insert_with(|| line.clone());
            }
            if found.len() == count {
                return found.into_values().collect();
            }
        }
        panic!("the stream ended");
    });
    reader.await.unwrap()
}

fn objects(body: BufReader<TcpStream>) -> impl Iterator<Item = Value> {
    let lines = body.lines().map(Result::unwrap).filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str(&line).unwrap())
}

fn is_status(line: &Value) -> bool {
    line.get("status").is_some()
}

fn is_failure(line: &Value) -> bool {
    line.get("failure").is_some()
}

/// Starts two members, after `change` has adjusted the settings of each.
async fn start_pair(
    cluster: &mut Cluster,
    change: impl Fn(usize, &mut ServerConfig, &mut ServerOptions),
) -> SocketAddr {
    for at in 0..2 {
        let (mut config, mut options) = (cluster.config(at), ServerOptions::default());
        change(at, &mut config, &mut options);
        cluster.servers[at] = Some(Server::start_with(config, options).await.unwrap());
    }
    cluster.ready(0).await;
    cluster.ready(1).await;
    cluster.server(0).client_addresses()[0] // plaintext listeners come first
}

/// Adds a TLS listener and advertises only that one.
fn serve_tls(config: &mut ServerConfig) {
    let url = format!("https://127.0.0.1:{}", free_ports(1)[0]);
    config.listen_client_urls.push(url.clone());
    config.advertise_client_urls = vec![url];
}

/// Enables authentication, and returns the header with a token for `root`.
async fn enable_auth(to: SocketAddr) -> String {
    let root = json!({"name": "root", "password": "secret"});
    let mut response = String::new();
    for (path, body) in [
        ("user/add", root.clone()),
        ("role/add", json!({"name": "root"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("enable", json!({})),
        ("authenticate", root),
    ] {
        let head;
        (head, response) = ask(to, &format!("POST /v3/auth/{path}"), "", &body.to_string()).await;
        assert_eq!(head.0, 200, "{path}: {response}");
    }
    let response: Value = serde_json::from_str(&response).unwrap();
    format!("Authorization: {}\r\n", response["token"].as_str().unwrap())
}

#[test]
fn a_member_relays_the_status_of_the_others() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let to = cluster.server(0).client_addresses()[0];
        let lines = relayed(to, "", 2, is_status).await;
        let mut names: Vec<_> = lines.iter().map(|line| line["status"]["name"].as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, [Some("n2"), Some("n3")]);
        assert!(lines.iter().all(|line| line["relayed"] == line["status"]["member"]));

        let foreign = "Origin: http://evil.example\r\n";
        assert_eq!(ask(to, "GET /page/status?relay", foreign, "").await.0.0, 403);

        cluster.stop(2).await;
        assert_eq!(relayed(to, "", 1, is_failure).await[0]["failure"]["kind"], "unreachable");
        cluster.stop_all().await;
    });
}

#[test]
fn the_relay_works_with_client_certificates_and_ends_with_the_token() {
    runtime().block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let made = make_certificates(dir.path(), vec!["127.0.0.1".to_owned()]).unwrap();
        let mut cluster = Cluster::configured(2, |_| {});
        let to = start_pair(&mut cluster, |_, config, options| {
            serve_tls(config);
            options.client_tls.cert_file = Some(made.cert_file.clone());
            options.client_tls.key_file = Some(made.key_file.clone());
            options.client_tls.trusted_ca_file = Some(made.ca_file.clone());
            options.bcrypt_cost = Some(4);
        })
        .await;
        assert_eq!(relayed(to, "", 1, is_status).await[0]["status"]["name"], "n2");

        let token = enable_auth(to).await;
        // The common name of the members' certificate is a user, which must not matter.
        let user = json!({"name": "kontiki", "password": "secret"}).to_string();
        assert_eq!(ask(to, "POST /v3/auth/user/add", &token, &user).await.0.0, 200);
        for headers in ["", "Authorization: forged\r\n"] {
            let (head, body) = ask(to, "GET /page/status?relay", headers, "").await;
            assert!(400 <= head.0 && !body.contains("relayed"), "{body}");
        }
        assert_eq!(relayed(to, &token, 1, is_status).await[0]["status"]["has_users"], true);

        let headers = token.clone();
        let open = move || begin(to, "GET /page/status?relay", &headers, "").1;
        let body = tokio::task::spawn_blocking(open).await.unwrap();
        let change = json!({"name": "root", "password": "changed"}).to_string();
        assert_eq!(ask(to, "POST /v3/auth/user/changepw", &token, &change).await.0.0, 200);
        let last = tokio::task::spawn_blocking(|| objects(body).last()).await.unwrap().unwrap();
        assert!(last["error"].as_str().unwrap().contains("invalid auth token"), "{last}");
        cluster.stop_all().await;
    });
}

#[test]
fn the_relay_verifies_certificates() {
    runtime().block_on(async {
        for appends_ca in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let made = ["n1", "n2"].map(|name| {
                make_certificates(&dir.path().join(name), vec!["127.0.0.1".to_owned()]).unwrap()
            });
            if appends_ca {
                let files = [&made[0].cert_file, &made[1].ca_file];
                let chain = files.map(|file| std::fs::read(file).unwrap()).concat();
                std::fs::write(&made[0].cert_file, chain).unwrap();
            }
            let mut cluster = Cluster::configured(2, |_| {});
            let to = start_pair(&mut cluster, |at, config, options| {
                serve_tls(config);
                options.client_tls.cert_file = Some(made[at].cert_file.clone());
                options.client_tls.key_file = Some(made[at].key_file.clone());
            })
            .await;
            let line = &relayed(to, "", 1, |_| true).await[0];
            assert_eq!(is_status(line), appends_ca, "{line}");
            assert_eq!(line.to_string().contains("TLS handshake failed"), !appends_ca, "{line}");
            cluster.stop_all().await;
        }
    });
}

#[test]
fn the_relay_does_not_forward_a_token_over_an_insecure_connection() {
    runtime().block_on(async {
        for is_plaintext in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let made = make_certificates(dir.path(), vec!["127.0.0.1".to_owned()]).unwrap();
            let mut cluster = Cluster::configured(2, |_| {});
            let to = start_pair(&mut cluster, |at, config, options| {
                options.bcrypt_cost = Some(4);
                if !is_plaintext {
                    serve_tls(config);
                    options.client_auto_tls = true;
                } else if at == 0 {
                    serve_tls(config);
                    options.client_tls.cert_file = Some(made.cert_file.clone());
                    options.client_tls.key_file = Some(made.key_file.clone());
                }
            })
            .await;
            relayed(to, "", 1, is_status).await;
            let token = enable_auth(to).await;
            let line = &relayed(to, &token, 1, |_| true).await[0];
            assert!(line.to_string().contains("token is not forwarded"), "{line}");
            cluster.stop_all().await;
        }
    });
}

#[test]
fn the_relay_forwards_only_the_member_status() {
    let ok = "HTTP/1.1 200 OK\r\n\r\n";
    let cases = [
        (format!("{ok}private\n"), "not a status stream"),
        (format!("{ok}{{\"member\":\"1\",\"private\":1}}\n"), "a different server"),
        (format!("{ok}{}", "private".repeat(10_000)), "size limit"),
        ("HTTP/1.1 404 Not Found\r\n\r\nprivate".to_owned(), "web UI is disabled"),
        ("HTTP/1.1 401 Unauthorized\r\n\r\nprivate".to_owned(), "unauthorized"),
        ("HTTP/1.1 302 Found\r\nLocation: /private\r\n\r\n".to_owned(), "HTTP 302"),
        (ok.to_owned(), "timeout"),
    ];
    runtime().block_on(async {
        let mock = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut cluster = Cluster::configured(2, |_| {});
        let to = start_pair(&mut cluster, |at, config, _| {
            if at == 1 {
                config.advertise_client_urls =
                    vec![format!("http://{}", mock.local_addr().unwrap())];
            }
        })
        .await;
        for (response, expected) in cases {
            let serve = async {
                let (mut socket, _) = mock.accept().await.unwrap();
                let mut request = [0; 1024];
                let length = socket.read(&mut request).await.unwrap();
                assert!(request[..length].starts_with(b"GET /page/status HTTP/1.1\r\n"));
                socket.write_all(response.as_bytes()).await.unwrap();
                socket // stays open until the relay has reported
            };
            let (_socket, lines) = tokio::join!(serve, relayed(to, "", 1, |_| true));
            let line = lines[0].to_string();
            assert!(line.contains(expected) && !line.contains("private"), "{line}");
        }
        cluster.stop_all().await;
    });
}

#[test]
fn relays_are_limited_and_end_when_their_clients_disconnect() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(2).await;
        let to = cluster.server(0).client_addresses()[0];
        let open = move || {
            let mut lines = objects(begin(to, "GET /page/status?relay", "", "").1);
            lines.find(is_status).unwrap();
            lines
        };
        let open_all = move || std::iter::repeat_with(open).take(32).collect::<Vec<_>>();
        let streams = tokio::task::spawn_blocking(open_all).await.unwrap();
        let line = &relayed(to, "", 1, |_| true).await[0];
        assert!(line.to_string().contains("too many"), "{line}");
        drop(streams);
        relayed(to, "", 1, is_status).await;
        cluster.stop_all().await;
    });
}

/// A file that is not embedded would otherwise only fail in the browser.
#[test]
fn every_file_is_served_and_every_manual_page_is_listed() {
    let index = page_file("page/operations.md").unwrap().text;
    for dir in ["page", "page/manual/operations", "page/manual/troubleshooting"] {
        for entry in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(dir)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let path = format!("{dir}/{name}");
            let is_served = !["index.html", "manual"].contains(&name.as_str());
            assert_eq!(page_file(&path).is_some(), is_served, "{path}: update files.rs");
            if dir != "page" {
                let title = page_file(&path).unwrap().text.lines().next().unwrap();
                let link = format!("[{}]({})", &title["# ".len()..], &path["page/".len()..]);
                assert!(index.contains(&link), "page/operations.md lacks {link}");
            }
        }
    }
}

#[test]
fn every_alert_links_to_a_heading_of_the_runbook() {
    let anchor = |heading: &str| -> String {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).collect()
    };
    let alerts = page_file("page/alerts.js").unwrap().text;
    let glance = page_file("page/glance.js").unwrap().text;
    let links: Vec<&str> = (alerts.split("runbook: '").skip(1))
        .chain(glance.split("'#/runbook/").skip(1))
        .filter_map(|rest| rest.split('\'').next())
        .collect();
    assert_eq!(links.len(), alerts.matches("title: `").count() + 1);
    for link in links {
        let (page, heading) = link.rsplit_once('/').unwrap();
        let page = page_file(&format!("page/manual/{page}.md")).expect(link).text;
        let mut headings = page.lines().filter(|line| line.starts_with("##"));
        assert!(headings.any(|line| anchor(line) == heading), "{link}");
    }
}
