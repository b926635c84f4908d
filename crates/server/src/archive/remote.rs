//! A directory or a bucket as a [`Destination`].
//!
//! Requests run on a separate runtime, so that signing and TLS do not delay heartbeats, and a hung
//! file system cannot exhaust the server's blocking threads.
//!
//! In a directory, a crash can leave a temporary file whose name ends in `#1`. It is safe to
//! delete.

use std::{
    fmt,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{self, PathBuf},
    sync::Arc,
    thread,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use object_store::{
    Error, ObjectStore, ObjectStoreExt as _, PutMode, local::LocalFileSystem, path::Path,
};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinSet,
};

use super::{
    bucket::Bucket,
    destination::Destination,
    format::{Object, is_timeline},
};
use crate::environment::BoxFuture;

#[derive(Clone)]
enum Place {
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

pub(super) struct Remote {
    store: Arc<dyn ObjectStore>,
    root: Path,
    place: Place,
    runtime: Handle,
    /// Dropping this stops the runtime.
    _running: oneshot::Sender<()>,
}

impl fmt::Debug for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remote").field("root", &self.root).finish_non_exhaustive() // omits credentials
    }
}

impl Remote {
    pub(super) fn open(url: &str) -> io::Result<Self> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("file", url));
        let is_mistyped = ["s3:", "s3//", "gs//", "az//"].iter().any(|typo| rest.starts_with(typo));
        let (store, root, place): (Arc<dyn ObjectStore>, _, _) = match scheme {
            "s3" | "gs" | "az" => {
                let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let bucket = Bucket::open(scheme, name)?;
                (bucket.store(), Path::parse(prefix), Place::Bucket(Arc::new(bucket)))
            }
            "file" if !rest.is_empty() && !is_mistyped => {
                let dir = resolve(rest.as_ref())?;
                check_path(rest, &dir)?;
                let store = LocalFileSystem::new().with_fsync(true);
                (Arc::new(store), Path::from_absolute_path(&dir), Place::Directory(dir))
            }
            _ => {
                return Err(io::Error::other(
                    "expected a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; for S3 outside AWS, also set AWS_ENDPOINT_URL",
                ));
            }
        };
        let root = root.map_err(io::Error::other)?;
        let owned = Builder::new_current_thread().enable_all().build()?;
        let (runtime, (running, stopped)) = (owned.handle().clone(), oneshot::channel());
        thread::Builder::new()
            .name("kontiki-archive".to_owned())
            .spawn(move || owned.block_on(stopped))?;
        Ok(Self { store, root, place, runtime, _running: running })
    }

    fn path(&self, name: &str) -> Path {
        self.root
            .parts()
            .chain(name.split('/').filter(|it| !it.is_empty()).map(Into::into))
            .collect()
    }

    /// Lists the names in `dir`, at least those that start with one of `starts`.
    fn list_from(
        &self,
        dir: &str,
        starts: &'static [&str],
    ) -> BoxFuture<'static, io::Result<Vec<String>>> {
        match self.place.clone() {
            Place::Directory(root) => {
                let dir = root.join(dir);
                self.run_blocking(move || entries(&dir))
            }
            Place::Bucket(bucket) => {
                let dir = self.path(dir);
                self.run(async move { bucket.list(&dir, starts).await })
            }
        }
    }

    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let task = self.runtime.spawn_blocking(work);
        Box::pin(async move { task.await? })
    }

    /// Starts a request. Dropping the future cancels it.
    fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let mut task = JoinSet::new();
        task.spawn_on(request, &self.runtime);
        Box::pin(async move {
            let result = task.join_next().await.expect("the set has one task")?;
            result.map_err(|error| describe(&error))
        })
    }
}

/// The message of `object_store` repeats most of its causes, but not the operating system's error.
pub(super) fn describe(error: &Error) -> io::Error {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let (text, cause) =
        (error.to_string(), causes.last().map(ToString::to_string).unwrap_or_default());
    let advice = match error {
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            "check the credentials and their permissions: "
        }
        _ if text.contains("NoSuchBucket") => "the bucket does not exist: ",
        _ if cause.contains("UnknownIssuer") => {
            "the endpoint's certificate is not trusted; set SSL_CERT_FILE to its CA certificate: "
        }
        _ if cause.contains("CaUsedAsEndEntity") => {
            "the endpoint uses a CA certificate as its own; issue one with CA:FALSE: "
        }
        _ if cause.contains("No CA certificates") => {
            "check that SSL_CERT_FILE names a readable PEM file: "
        }
        _ if cause.contains("InvalidContentType") => {
            "the endpoint does not use TLS; check AWS_ENDPOINT_URL: "
        }
        _ if text.contains("`external_account") => {
            "Google's `external_account` credential files are unsupported; use a service account key or the metadata server: "
        }
        _ if text.contains("`impersonated_service_account`") => {
            "Google's `impersonated_service_account` credential files are unsupported; use a service account key or the metadata server: "
        }
        _ if text.contains("as Duration") => {
            "AWS_TIMEOUT and the other timeouts need a unit, as in 60s: "
        }
        _ => "",
    };
    let text = format!("{advice}{text}");
    io::Error::other(if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

/// `object_store` would let all users read the directory of a timeline, and would recreate it under an
/// empty mount point.
fn prepare_timeline(dir: &path::Path, is_new: bool) -> Result<(), Error> {
    let result = if is_new {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    } else {
        fs::metadata(dir).map(drop)
    };
    result
        .map_err(|it| Error::Generic { store: "directory", source: in_directory(dir, &it).into() })
}

/// Returns an absolute path without `..`, which `object_store` rejects. The path need not exist.
fn resolve(dir: &path::Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for component in path::absolute(dir)?.components() {
        resolved.push(component);
        if component == path::Component::ParentDir {
            resolved = fs::canonicalize(resolved)?;
        }
    }
    Ok(resolved)
}

/// Rejects the names of other kinds of locations, which are also valid relative paths. Earlier releases
/// accepted them, so one that holds an archive stays valid.
fn check_path(text: &str, dir: &path::Path) -> io::Result<()> {
    let first = text.split('/').next().unwrap_or_default();
    let advice = if first.starts_with("arn:") {
        "an ARN is not a location; use s3://BUCKET/PREFIX"
    } else if first.starts_with('~') {
        "only a shell expands `~`; use an absolute path"
    } else if first.contains(':') {
        "this looks like a network share or a mistyped URL; mount a share, and use its absolute path"
    } else {
        return Ok(());
    };
    let holds_archive = entries(dir).is_ok_and(|names| names.iter().any(|it| is_timeline(it)));
    if holds_archive { Ok(()) } else { Err(io::Error::other(advice)) }
}

/// Lists a directory. `object_store` would fail at a foreign name that it cannot represent.
fn entries(dir: &path::Path) -> io::Result<Vec<String>> {
    let listed = fs::read_dir(dir).and_then(|entries| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    });
    match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| in_directory(dir, &error)),
    }
}

fn in_directory(dir: &path::Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", dir.display()))
}

impl Destination for Remote {
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<bool>> {
        let (store, path) = (Arc::clone(&self.store), self.path(name));
        let place = self.place.clone();
        let timeline = name.split_once('/');
        let timeline = timeline.map(|(it, _)| (it.to_owned(), name == Object::Segment(1).name(it)));
        self.run(async move {
            let result = match place {
                Place::Bucket(bucket) => bucket.create(&path, content).await,
                Place::Directory(root) => {
                    if let Some((name, is_new)) = timeline {
                        prepare_timeline(&root.join(name), is_new)?;
                    }
                    store.put_opts(&path, content.into(), PutMode::Create.into()).await.map(drop)
                }
            };
            match result {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|()| true),
            }
        })
    }

    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Option<Bytes>>> {
        let (store, path) = (Arc::clone(&self.store), self.path(name));
        self.run(async move {
            match store.get(&path).await {
                Err(Error::NotFound { .. }) => Ok(None),
                result => result?.bytes().await.map(Some),
            }
        })
    }

    fn list(&self, dir: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        // Every sequence number starts with a zero.
        self.list_from(dir, &["0"])
    }

    fn directories(&self) -> BoxFuture<'static, io::Result<Vec<String>>> {
        // Every timeline starts with a year.
        self.list_from("", &["1", "2"])
    }

    fn remove_directory(&self, dir: &str) -> BoxFuture<'static, io::Result<()>> {
        let dir = self.local_path().map(|root| root.join(dir));
        self.run_blocking(move || {
            dir.map_or(Ok(()), |dir| {
                fs::remove_dir_all(&dir).map_err(|error| in_directory(&dir, &error))
            })
        })
    }

    fn local_path(&self) -> Option<&path::Path> {
        if let Place::Directory(dir) = &self.place { Some(dir) } else { None }
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'static, io::Result<()>> {
        let store = Arc::clone(&self.store);
        let paths: Vec<_> = names.iter().map(|name| self.path(name)).collect();
        self.run(async move {
            let mut results = store.delete_stream(stream::iter(paths).map(Ok).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use object_store::gcp::GoogleCloudStorageBuilder;

    use super::*;

    #[test]
    fn unsupported_google_credentials_are_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for kind in ["external_account", "impersonated_service_account"] {
            fs::write(&file, format!(r#"{{"type": "{kind}"}}"#)).unwrap();
            let builder = GoogleCloudStorageBuilder::new()
                .with_bucket_name("bucket")
                .with_application_credentials(file.path().to_str().unwrap());
            let error = describe(&builder.build().unwrap_err()).to_string();
            assert!(
                error.contains(&format!("`{kind}` credential files are unsupported")),
                "{error}"
            );
        }
    }
}
