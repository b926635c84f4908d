//! A minimal S3 server with one bucket, in which a test can make single requests fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

use crate::servers::Servers;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    /// Rejects every write.
    pub(super) is_full: bool,
    /// These objects are listed, but their download is rejected.
    pub(super) unreadable: BTreeSet<String>,
    /// These objects are deleted at the next download of a snapshot part.
    pub(super) expiring: Vec<String>,
    /// Uploads to this directory conflict with another request, and store nothing.
    pub(super) conflicts: Option<&'static str>,
    /// Rejects uploads without a checksum header, as Object Lock does.
    pub(super) needs_checksums: bool,
    pub(super) rejects_deletions: bool,
    /// Returns the status with which a listing of this prefix fails, if it does.
    pub(super) listing_failure: Option<fn(&str) -> Option<u16>>,
    /// The number of listings within a timeline. Listing all of its objects takes three.
    pub(super) listings: usize,
}

pub(super) struct S3 {
    pub(super) url: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3 {
    /// Starts the server, and makes it the destination of the first member.
    pub(super) fn start_for(servers: &mut Servers) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        for (name, value) in [
            ("KONTIKI_ARCHIVE_URL", "s3://b"),
            ("AWS_ENDPOINT_URL", &url),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ] {
            servers.set_env(0, name, value.to_owned());
        }
        let bucket = Arc::new(Mutex::default());
        let shared = Arc::clone(&bucket);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = Arc::clone(&shared);
                thread::spawn(move || serve(stream, &bucket));
            }
        });
        Self { url, bucket }
    }

    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    /// The names of the objects in a directory of the timeline, in order.
    pub(super) fn names(&self, dir: &str) -> Vec<String> {
        self.bucket()
            .objects
            .keys()
            .filter(|it| it.contains(&format!("/{dir}/")))
            .cloned()
            .collect()
    }
}

fn serve(mut stream: TcpStream, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut input = BufReader::new(stream.try_clone()?);
    loop {
        let lines = input.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
        let Some([method, target, _]) =
            head.first().and_then(|it| <[&str; 3]>::try_from(Vec::from_iter(it.split(' '))).ok())
        else {
            return Ok(());
        };
        let length = head.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        input.read_exact(&mut body)?;
        let target = target.replace("%2F", "/");
        let has_checksum = head.iter().any(|it| it.starts_with("x-amz-checksum-"));
        let (status, body) = bucket.lock().unwrap().respond(method, &target, has_checksum, body);
        let head =
            format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\netag: 1\r\n\r\n", body.len());
        stream.write_all(&[head.into_bytes(), body].concat())?;
    }
}

impl Bucket {
    fn respond(
        &mut self,
        method: &str,
        target: &str,
        has_checksum: bool,
        body: Vec<u8>,
    ) -> (u16, Vec<u8>) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let name = path.strip_prefix("/b/").unwrap_or_default();
        match method {
            "PUT" if self.is_full => (403, Vec::new()),
            "PUT" if self.needs_checksums && !has_checksum => (400, Vec::new()),
            "PUT" if self.conflicts.is_some_and(|dir| name.contains(dir)) => (409, Vec::new()),
            "POST" if self.rejects_deletions => (403, Vec::new()),
            "PUT" if self.objects.contains_key(name) => (412, Vec::new()),
            "PUT" => {
                self.objects.insert(name.to_owned(), body);
                (200, Vec::new())
            }
            "POST" => (200, self.delete(&String::from_utf8(body).unwrap()).into()),
            _ if name.is_empty() => self.list(query),
            _ if self.unreadable.contains(name) => (403, Vec::new()),
            _ => {
                if name.contains("/parts/") {
                    self.expiring.drain(..).for_each(|name| drop(self.objects.remove(&name)));
                }
                self.objects.get(name).map_or((404, Vec::new()), |it| (200, it.clone()))
            }
        }
    }

    fn delete(&mut self, request: &str) -> String {
        let mut response = String::new();
        for (name, _) in request.split("<Key>").filter_map(|it| it.split_once("</Key>")) {
            self.objects.remove(name);
            response += &format!("<Deleted><Key>{name}</Key></Deleted>");
        }
        format!("<DeleteResult>{response}</DeleteResult>")
    }

    fn list(&mut self, query: &str) -> (u16, Vec<u8>) {
        let prefix = query.split('&').find_map(|it| it.strip_prefix("prefix=")).unwrap_or_default();
        if let Some(status) = self.listing_failure.and_then(|failure| failure(prefix)) {
            return (status, Vec::new());
        }
        self.listings += usize::from(prefix.contains('/'));
        let item = |name: &String| {
            let dir =
                name.strip_prefix(prefix)?.split_once('/').filter(|_| query.contains("delimiter="));
            Some(match dir {
                Some((dir, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>")
                }
                None => {
                    let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                    format!("<Contents><Key>{name}</Key><Size>1</Size>{time}</Contents>")
                }
            })
        };
        let items = BTreeSet::from_iter(self.objects.keys().filter_map(item));
        (200, format!("<ListBucketResult>{}</ListBucketResult>", String::from_iter(items)).into())
    }
}
