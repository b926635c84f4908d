//! The live page as a browser gets it: its files, their policy, and who may see what a server does.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Instant,
};

use kontiki_server::{Server, ServerOptions, page::WebPage};
use serde_json::{Value, json};

use crate::harness::{Cluster, PATIENCE, runtime};

/// The head of an answer: its status and its headers in lower case.
struct Head(u16, BTreeMap<String, String>);

impl Head {
    fn get(&self, name: &str) -> &str {
        self.1.get(name).map_or("", String::as_str)
    }
}

fn begin(to: SocketAddr, line: &str, more: &str, body: &str) -> (Head, BufReader<TcpStream>) {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let length = body.len();
    let request = format!(
        "{line} HTTP/1.1\r\nHost: {to}\r\nContent-Length: {length}\r\nConnection: close\r\n{more}\
         \r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut answer = BufReader::new(stream);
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

/// All of an answer.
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

/// The status of an answer to a request for the stream, and its first object.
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
fn a_browser_gets_the_page_and_may_load_nothing_from_elsewhere() {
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
        // What was not there is not there.
        for line in ["POST /", "GET /page", "GET /page/", "GET /page/../status", "GET /index.html"]
        {
            let (head, body) = ask(to, line, "", "").await;
            assert_eq!((head.0, body.as_str()), (404, "404 page not found\n"), "{line}");
        }
        cluster.stop_all().await;
    });
}

#[test]
fn a_page_can_be_off_or_for_reading() {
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
fn pages_of_members_see_what_a_server_does_and_others_do_not() {
    runtime().block_on(async {
        let mut cluster = Cluster::start(3).await;
        let to = [0, 1].map(|at| cluster.server(at).client_addresses()[0]);
        let (_, line) = first(to[0], "").await;
        assert_eq!(line["name"], "n1");
        assert_eq!(line["members"].as_array().unwrap().len(), 3);
        let places =
            ["applied", "committed", "durable", "end"].map(|place| line["log"][place].as_u64());
        assert!(places.iter().all(|place| place.is_some_and(|place| 0 < place)), "{line}");

        // A server hears of the others' addresses soon after its start.
        let member = format!("Origin: http://{}\r\n", to[1]);
        let began = Instant::now();
        let head = loop {
            let (head, _) = first(to[0], &member).await;
            if head.0 == 200 {
                break head;
            }
            assert!(began.elapsed() < PATIENCE, "a member is refused");
        };
        assert_eq!(head.get("access-control-allow-origin"), format!("http://{}", to[1]));

        for foreign in [
            "Origin: http://evil.example\r\n",
            "Origin: null\r\n",
            "Sec-Fetch-Site: cross-site\r\n",
        ] {
            let (head, said) = first(to[0], foreign).await;
            assert_eq!((head.0, head.get("access-control-allow-origin")), (403, ""), "{foreign}");
            assert!(said["error"].as_str().unwrap().contains("advertises"), "{said}");
        }
        // To read is not to write: the gateway is as closed to pages of members as to others.
        let (head, _) = ask(to[0], "POST /v3/kv/put", &member, "{\"key\":\"Zm9v\"}").await;
        assert_eq!(head.0, 403);
        cluster.stop_all().await;
    });
}

#[test]
fn with_users_only_they_see_what_a_server_does() {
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
            let (head, said) =
                ask(to, &format!("POST /v3/auth/{path}"), "", &body.to_string()).await;
            assert_eq!(head.0, 200, "{path}: {said}");
        }
        assert_eq!(ask(to, "GET /", "", "").await.0.0, 200, "the page has the log-in");
        for nobody in ["", "Authorization: forged\r\n"] {
            let (head, said) = first(to, nobody).await;
            assert!(400 <= head.0 && said.get("error").is_some(), "{said}");
        }
        let body = json!({"name": "ann", "password": "hers"}).to_string();
        let (_, said) = ask(to, "POST /v3/auth/authenticate", "", &body).await;
        let said: Value = serde_json::from_str(&said).unwrap();
        let token = format!("Authorization: {}\r\n", said["token"].as_str().unwrap());
        let (head, line) = first(to, &token).await;
        assert_eq!((head.0, &line["has_users"]), (200, &json!(true)));
        cluster.stop_all().await;
    });
}

/// A page that is open holds no server up that is to stop.
#[test]
fn a_server_that_stops_ends_the_stream() {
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
        assert!(began.elapsed() < std::time::Duration::from_millis(1500), "{:?}", began.elapsed());
    });
}
