//! Stores files in an object store: S3 and compatible services, Google Cloud Storage, or Azure.
//!
//! `ObjectStore` implements the blocking `Store` interface on a private async runtime. The `object_store`
//! crate reads credentials, regions and endpoints from the environment (`AWS_...`, `GOOGLE_...`,
//! `AZURE_...`).
//!
//! If a writer crashes during an upload, it leaves parts that do not appear in listings. A lifecycle rule on
//! the bucket can remove them.

use std::fmt::Display;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_util::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt, PutPayload, RetryConfig, WriteMultipart};
use tokio::runtime::{Builder, Runtime};

use crate::content::{ByteChunks, CHUNK_BYTES};
use crate::error::StoreError;
use crate::name;
use crate::store::{Store, StoredFile};

/// The maximum number of parts in a multipart upload. It leaves a margin below S3's limit of 10,000.
const UPLOAD_PARTS_MAX: u64 = 9_000;
/// The number of parts that are uploaded concurrently. Each one holds a copy of its data.
const CONCURRENT_PARTS_MAX: usize = 2;
/// The maximum number of retries of a failed request. The next constant limits their total duration.
const RETRIES: usize = 5;
/// The maximum total time to spend retrying one request.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// A store under a prefix in an object storage bucket.
#[derive(Debug)]
pub struct ObjectStore {
    /// The client for the cloud storage service.
    service: Arc<dyn object_store::ObjectStore>,
    /// The store's URL, without a trailing slash.
    location: String,
    bucket: String,
    /// The path within the bucket under which all files are stored.
    prefix: Path,
    /// The runtime that executes requests. It is `None` only while the store is being dropped.
    runtime: Option<Runtime>,
}

impl ObjectStore {
    /// Opens `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`, without sending a
    /// request.
    ///
    /// # Errors
    /// If the location or the configuration in the environment is invalid.
    pub fn open(location: &str) -> Result<Self, StoreError> {
        let invalid_location = |reason: &dyn Display| StoreError::InvalidLocation {
            location: location.to_owned(),
            reason: reason.to_string(),
        };
        let form = "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";
        let (scheme, rest) = location.split_once("://").ok_or_else(|| invalid_location(&form))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() {
            return Err(invalid_location(&form));
        }
        let prefix = Path::parse(prefix.trim_end_matches('/')).map_err(|error| invalid_location(&error))?;
        // The HTTP client uses the process's default crypto provider. Installing one fails only if one is
        // already installed.
        #[expect(deprecated, reason = "ring is the only provider that Windlass builds")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry =
            RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        let service: Result<Arc<dyn object_store::ObjectStore>, Error> = match scheme {
            "s3" => AmazonS3Builder::from_env()
                .with_bucket_name(bucket)
                .with_retry(retry)
                .build()
                .map(|service| Arc::new(service) as _),
            "gs" => GoogleCloudStorageBuilder::from_env()
                .with_bucket_name(bucket)
                .with_retry(retry)
                .build()
                .map(|service| Arc::new(service) as _),
            "az" => MicrosoftAzureBuilder::from_env()
                .with_container_name(bucket)
                .with_retry(retry)
                .build()
                .map(|service| Arc::new(service) as _),
            _ => return Err(invalid_location(&form)),
        };
        let service = service.map_err(|error| invalid_location(&error))?;
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(|error| invalid_location(&error))?;
        Ok(Self {
            service,
            location: location.trim_end_matches('/').to_owned(),
            bucket: bucket.to_owned(),
            prefix,
            runtime: Some(runtime),
        })
    }

    /// Blocks on a request, using a dedicated thread because the calling thread may belong to another
    /// runtime.
    fn block_on<T: Send>(&self, request: impl Future<Output = T> + Send) -> T {
        let runtime = self.runtime.as_ref().expect("the runtime is there until the store is dropped");
        thread::scope(|scope| match scope.spawn(|| runtime.block_on(request)).join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        })
    }

    fn path(&self, name: &str) -> Result<Path, StoreError> {
        let (directory, file) = name::split_name(name)?;
        Ok(self.prefix.clone().join(directory).join(file))
    }

    /// Uploads a file in parts of `CHUNK_BYTES`, or in larger parts if there would be too many.
    async fn upload(&self, path: &Path, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), Error> {
        let read_error = |error: io::Error| Error::Generic { store: "source", source: error.into() };
        if bytes <= CHUNK_BYTES {
            let whole = pieces.collect::<io::Result<Vec<_>>>().map_err(read_error)?.concat();
            self.service.put(path, PutPayload::from(whole)).await?;
            return Ok(());
        }
        let part_bytes = bytes.div_ceil(UPLOAD_PARTS_MAX).max(CHUNK_BYTES) as usize;
        let upload = self.service.put_multipart(path).await?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, part_bytes);
        let written = async {
            for piece in pieces {
                for part in piece.map_err(read_error)?.chunks(part_bytes) {
                    upload.wait_for_capacity(CONCURRENT_PARTS_MAX).await?;
                    upload.write(part);
                }
            }
            Ok(())
        };
        if let Err(error) = written.await {
            // Report the original error, even if the abort also fails.
            let _ = upload.abort().await;
            return Err(error);
        }
        upload.finish().await?;
        Ok(())
    }

    /// Checks that the bucket exists and is reachable.
    async fn probe(&self) -> Result<(), Error> {
        self.service.list(Some(&self.prefix)).try_next().await.map(|_| ())
    }

    fn store_error(&self, operation: &'static str, name: &str, error: &Error) -> StoreError {
        let target = if name.is_empty() { self.place() } else { format!("{}/{name}", self.location) };
        let text = error.to_string();
        let (kind, reason) = match error {
            Error::NotFound { .. } => (ErrorKind::NotFound, format!("bucket {} does not exist", self.bucket)),
            // For a listing, `object_store` returns a generic error that quotes S3's XML response.
            _ if text.contains("<Code>NoSuchBucket</Code>") => {
                (ErrorKind::NotFound, format!("bucket {} does not exist", self.bucket))
            }
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
                (ErrorKind::PermissionDenied, text)
            }
            _ => (ErrorKind::Other, text),
        };
        StoreError::failed(operation, target, &io::Error::new(kind, reason))
    }
}

impl Store for ObjectStore {
    fn put_pieces(&self, name: &str, bytes: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
        let path = self.path(name)?;
        self.block_on(self.upload(&path, bytes, pieces))
            .map_err(|error| self.store_error("write", name, &error))
    }

    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
        let path = self.path(name)?;
        let object = self.block_on(async {
            match self.service.head(&path).await {
                Err(Error::NotFound { .. }) => match self.probe().await {
                    Ok(()) => Err(StoreError::Missing { location: self.place(), name: name.to_owned() }),
                    Err(error) => Err(self.store_error("read", name, &error)),
                },
                result => result.map_err(|error| self.store_error("read", name, &error)),
            }
        })?;
        let reader = Box::new(Download { store: self, path, rest: 0..object.size });
        Ok(StoredFile { location: format!("{}/{name}", self.location), bytes: object.size, reader })
    }

    fn list(&self) -> Result<Vec<String>, StoreError> {
        let found: Result<Vec<_>, Error> = self.block_on(self.service.list(Some(&self.prefix)).try_collect());
        let found = found.map_err(|error| self.store_error("list", "", &error))?;
        let mut files = Vec::new();
        for object in found {
            let Some(rest) = object.location.prefix_match(&self.prefix) else { continue };
            let name = rest.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/");
            if name::split_name(&name).is_ok() {
                files.push(name);
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path(name)?;
        let result = self.block_on(async {
            match self.service.delete(&path).await {
                Err(Error::NotFound { .. }) => self.probe().await,
                result => result,
            }
        });
        result.map_err(|error| self.store_error("delete", name, &error))
    }

    fn place(&self) -> String {
        self.location.clone()
    }
}

/// Reads an object with one range request per chunk, because each request has the same timeout regardless of
/// its size.
struct Download<'a> {
    store: &'a ObjectStore,
    path: Path,
    /// The byte range of the object that has not been read yet.
    rest: Range<u64>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let range =
            self.rest.start..self.rest.end.min(self.rest.start + CHUNK_BYTES.min(buffer.len() as u64));
        if range.is_empty() {
            return Ok(0);
        }
        let piece = self.store.block_on(self.store.service.get_range(&self.path, range))?;
        let count = (&piece[..]).read(buffer)?;
        self.rest.start += count as u64;
        Ok(count)
    }
}

impl Drop for ObjectStore {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which is not allowed on a thread of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
