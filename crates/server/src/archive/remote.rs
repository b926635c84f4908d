//! A directory or an S3 bucket as a [`Destination`].
//!
//! Requests run on a separate runtime, so that signing and TLS do not delay heartbeats, and a hung
//! file system cannot exhaust the server's blocking threads.

use std::{
    fmt,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{self, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{
    ClientConfigKey, Error, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    local::LocalFileSystem,
    path::Path,
};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinSet,
};

use super::{destination::Destination, format::Object};
use crate::environment::BoxFuture;

/// The default of ten retries in three minutes would hide an outage from the log.
const RETRIES_MAX: usize = 5;
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct Remote {
    store: Arc<dyn ObjectStore>,
    root: Path,
    /// The root, if it is a directory.
    dir: Option<PathBuf>,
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
        let (store, root, dir): (Arc<dyn ObjectStore>, _, _) = match url
            .split_once("://")
            .unwrap_or(("file", url))
        {
            ("s3", rest) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                (open_bucket(bucket)?, Path::parse(prefix), None)
            }
            ("file", dir)
                if !dir.is_empty() && !["s3:", "s3//"].iter().any(|typo| dir.starts_with(typo)) =>
            {
                let dir = resolve(dir.as_ref())?;
                (
                    Arc::new(LocalFileSystem::new().with_fsync(true)),
                    Path::from_absolute_path(&dir),
                    Some(dir),
                )
            }
            _ => {
                return Err(io::Error::other(
                    "expected a directory or s3://BUCKET/PREFIX; for S3 outside AWS, also set AWS_ENDPOINT_URL",
                ));
            }
        };
        let root = root.map_err(io::Error::other)?;
        let owned = Builder::new_current_thread().enable_all().build()?;
        let (runtime, (running, stopped)) = (owned.handle().clone(), oneshot::channel());
        thread::Builder::new()
            .name("kontiki-archive".to_owned())
            .spawn(move || owned.block_on(stopped))?;
        Ok(Self { store, root, dir, runtime, _running: running })
    }

    fn path(&self, name: &str) -> Path {
        self.root.parts().chain(name.split('/').map(Into::into)).collect()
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
fn describe(error: &Error) -> io::Error {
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
        _ if text.contains("as Duration") => {
            "AWS_TIMEOUT and the other timeouts need a unit, as in 60s: "
        }
        _ => "",
    };
    let text = format!("{advice}{text}");
    io::Error::other(if text.contains(&cause) { text } else { format!("{text}: {cause}") })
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

fn open_bucket(bucket: &str) -> io::Result<Arc<dyn ObjectStore>> {
    if bucket.is_empty()
        || !bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
    {
        return Err(io::Error::other(
            "invalid bucket name; set the endpoint and the credentials with AWS_* variables",
        ));
    }
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but builds without CMake")]
    let provider = rustls::crypto::ring::default_provider();
    // This fails only if the process already has a provider.
    drop(provider.install_default());
    let retry = RetryConfig {
        max_retries: RETRIES_MAX,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
    check_settings(&builder).map_err(io::Error::other)?;
    Ok(Arc::new(builder.build().map_err(|error| describe(&error))?))
}

/// Rejects the settings with which `object_store` would panic or fail at the first request.
fn check_settings(builder: &AmazonS3Builder) -> Result<(), String> {
    use AmazonS3ConfigKey::{
        AccessKeyId, Client, Endpoint, Region, S3Endpoint, SecretAccessKey, Token,
    };
    let get = |key| builder.get_config_value(&key);
    for key in [AccessKeyId, SecretAccessKey, Token, Region] {
        let is_valid = |byte: u8| {
            if key == Region {
                byte.is_ascii_alphanumeric() || b"-_".contains(&byte)
            } else if key == SecretAccessKey {
                !byte.is_ascii_control()
            } else {
                byte.is_ascii_graphic()
            }
        };
        if get(key).is_some_and(|value| !value.bytes().all(is_valid)) {
            return Err(format!(
                "{} contains an invalid character, such as a line break",
                key.as_ref().to_uppercase()
            ));
        }
    }
    let Some(endpoint) = get(S3Endpoint).or_else(|| get(Endpoint)) else { return Ok(()) };
    let url = reqwest::Url::parse(&endpoint).ok().and(endpoint.parse::<http::Uri>().ok());
    match url.as_ref().and_then(http::Uri::scheme_str) {
        Some("http") if get(Client(ClientConfigKey::AllowHttp)).is_none_or(|it| it == "false") => {
            Err("AWS_ENDPOINT_URL is not encrypted; use https, or set AWS_ALLOW_HTTP=true"
                .to_owned())
        }
        Some("http" | "https") => Ok(()),
        _ => Err(
            "AWS_ENDPOINT_URL must be a URL without spaces that starts with https:// or http://"
                .to_owned(),
        ),
    }
}

fn base_name(path: &Path) -> String {
    path.filename().unwrap_or_default().to_owned()
}

impl Destination for Remote {
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<bool>> {
        let (store, path) = (Arc::clone(&self.store), self.path(name));
        let timeline = self.dir.as_ref().zip(name.split_once('/'));
        let timeline =
            timeline.map(|(root, (it, _))| (root.join(it), name == Object::Segment(1).name(it)));
        self.run(async move {
            if let Some((dir, is_new)) = timeline {
                // `object_store` would let all users read the directory, and would recreate it under an
                // empty mount point.
                let result = if is_new {
                    DirBuilder::new().recursive(true).mode(0o700).create(&dir)
                } else {
                    fs::metadata(&dir).map(drop)
                };
                result.map_err(|error| Error::Generic {
                    store: "directory",
                    source: format!("{}: {error}", dir.display()).into(),
                })?;
            }
            match store.put_opts(&path, content.into(), PutMode::Create.into()).await {
                Err(Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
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
        let (store, path) = (Arc::clone(&self.store), self.path(dir));
        self.run(async move {
            store.list(Some(&path)).map_ok(|it| base_name(&it.location)).try_collect().await
        })
    }

    fn directories(&self) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let (store, root) = (Arc::clone(&self.store), self.root.clone());
        self.run(async move {
            Ok(store
                .list_with_delimiter(Some(&root))
                .await?
                .common_prefixes
                .iter()
                .map(base_name)
                .collect())
        })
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
