//! Connects to a bucket of Amazon S3, Google Cloud Storage or Azure Blob Storage.
//!
//! Without static credentials, S3 tries a web identity token, container credentials and the
//! instance metadata service. Google Cloud tries the credentials of `gcloud` and the metadata
//! server. Azure tries a workload identity and a managed identity. The variables also apply with
//! `--config-file`.

use std::{
    env, io,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use object_store::{
    ClientConfigKey, Error, ObjectStore, PutMode, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    list::{PaginatedListOptions, PaginatedListStore},
    path::Path,
};

use super::remote::describe;

/// The default of ten retries in three minutes would hide an outage from the log.
const RETRIES_MAX: usize = 5;
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct Bucket {
    store: Arc<dyn ObjectStore>,
    lister: Arc<dyn PaginatedListStore>,
    /// For S3, the same bucket with a checksum header in each upload. Object Lock requires that
    /// header, but not every implementation of S3 accepts it.
    with_checksums: Option<Arc<dyn ObjectStore>>,
    needs_checksums: AtomicBool,
    /// An S3 directory bucket lists only prefixes that end in a slash.
    lists_only_directories: AtomicBool,
}

impl Bucket {
    /// `scheme` is `s3`, `gs` or `az`.
    pub(super) fn open(scheme: &str, name: &str) -> io::Result<Self> {
        if name.is_empty()
            || !name.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it))
        {
            return Err(io::Error::other(
                "invalid bucket name; set the endpoint and the credentials with AWS_*, GOOGLE_* or AZURE_* variables",
            ));
        }
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum algorithms, but builds without CMake"
        )]
        let provider = rustls::crypto::ring::default_provider();
        // This fails only if the process already has a provider.
        drop(provider.install_default());
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIMEOUT,
            ..RetryConfig::default()
        };
        let bucket = match scheme {
            "gs" => {
                check_variables::<GoogleConfigKey>("GOOGLE_")?;
                let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(name);
                builder.with_retry(retry).build().map(Self::new)
            }
            "az" => {
                check_variables::<AzureConfigKey>("AZURE_")?;
                let builder = MicrosoftAzureBuilder::from_env().with_container_name(name);
                builder.with_retry(retry).build().map(Self::new)
            }
            _ => {
                let builder = AmazonS3Builder::from_env().with_bucket_name(name).with_retry(retry);
                check_s3_settings(&builder).map_err(io::Error::other)?;
                Self::open_s3(builder)
            }
        };
        bucket.map_err(|error| describe(&error))
    }

    fn open_s3(builder: AmazonS3Builder) -> Result<Self, Error> {
        let bucket = Self::new(builder.clone().build()?);
        let with_checksums = builder.with_checksum_algorithm(Checksum::SHA256).build()?;
        Ok(Self { with_checksums: Some(Arc::new(with_checksums)), ..bucket })
    }

    fn new(store: impl ObjectStore + PaginatedListStore) -> Self {
        let store = Arc::new(store);
        Self {
            lister: store.clone(),
            store,
            with_checksums: None,
            needs_checksums: AtomicBool::new(false),
            lists_only_directories: AtomicBool::new(false),
        }
    }

    pub(super) fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store)
    }

    pub(super) async fn create(&self, path: &Path, content: Bytes) -> Result<(), Error> {
        let put = async |store: &dyn ObjectStore| {
            store.put_opts(path, content.clone().into(), PutMode::Create.into()).await.map(drop)
        };
        let Some(with_checksums) = self.with_checksums.as_deref() else {
            return put(&*self.store).await;
        };
        if self.needs_checksums.load(Ordering::Relaxed) {
            return put(with_checksums).await;
        }
        match put(&*self.store).await {
            Err(error) if is_bad_request(&error) => {
                let result = put(with_checksums).await;
                let is_accepted = matches!(result, Ok(()) | Err(Error::AlreadyExists { .. }));
                self.needs_checksums.store(is_accepted, Ordering::Relaxed);
                result
            }
            result => result,
        }
    }

    /// Lists the objects and directories in `dir`, at least those whose names start with one of
    /// `starts`. A complete listing is the last resort, because it fails at a foreign name that
    /// `object_store` cannot represent, such as an empty one.
    pub(super) async fn list(&self, dir: &Path, starts: &[&str]) -> Result<Vec<String>, Error> {
        if !self.lists_only_directories.load(Ordering::Relaxed) {
            match self.list_from(dir, starts).await {
                Err(error) if is_bad_request(&error) => {}
                result => return result,
            }
        }
        let result = self.list_from(dir, &[""]).await;
        self.lists_only_directories.store(result.is_ok(), Ordering::Relaxed);
        result
    }

    async fn list_from(&self, dir: &Path, starts: &[&str]) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for start in starts {
            let prefix = format!("{dir}/{start}");
            let prefix = Some(prefix.trim_start_matches('/')).filter(|prefix| !prefix.is_empty());
            let mut options =
                PaginatedListOptions { delimiter: Some("/".into()), ..Default::default() };
            loop {
                let page = self.lister.list_paginated(prefix, options.clone()).await?;
                let objects = page.result.objects.iter().map(|it| &it.location);
                let paths = objects.chain(&page.result.common_prefixes);
                names.extend(paths.filter_map(Path::filename).map(str::to_owned));
                options.page_token = page.page_token.filter(|it| !it.is_empty());
                if options.page_token.is_none() {
                    break;
                }
            }
        }
        Ok(names)
    }
}

/// `object_store` does not expose the status.
fn is_bad_request(error: &Error) -> bool {
    error.to_string().contains("400 Bad Request")
}

fn parse_url(text: &str) -> Option<http::Uri> {
    reqwest::Url::parse(text).ok().and(text.parse().ok())
}

/// Rejects the values that `object_store` would put into a URL or a header unchecked, and then panic.
/// It reads only the variables that name a `Key`. Others with that prefix belong to other programs.
fn check_variables<Key: FromStr>(prefix: &str) -> io::Result<()> {
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        let is_valid = if ["_URL", "_ENDPOINT", "_HOST"].iter().any(|it| name.ends_with(it)) {
            parse_url(&value).is_some_and(|it| it.host().is_some())
        } else if ["_NAME", "_TOKEN", "_ID"].iter().any(|it| name.ends_with(it)) {
            value.bytes().all(|it| it.is_ascii_graphic())
        } else {
            true
        };
        let is_read = name.starts_with(prefix) && name.to_ascii_lowercase().parse::<Key>().is_ok();
        if is_read && !is_valid {
            return Err(io::Error::other(format!(
                "{name} is invalid; check it for spaces and line breaks, and that a URL starts with https://"
            )));
        }
    }
    Ok(())
}

/// Rejects the settings with which `object_store` would panic or fail at the first request.
fn check_s3_settings(builder: &AmazonS3Builder) -> Result<(), String> {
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
    match parse_url(&endpoint).as_ref().and_then(http::Uri::scheme_str) {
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
