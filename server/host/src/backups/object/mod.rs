//! A backup store in an S3-compatible bucket.
//!
//! [`BackupStore`] is synchronous, like the engine, but the S3 client is async. So each store has
//! its own runtime with one thread. Encrypting and uploading a backup then never competes with Raft
//! on the node's runtime, and continues while that runtime shuts down. All calls block, so they
//! must not be made from an async task. The stores of named databases share one such runtime.
//!
//! | guarantee | implementation |
//! | --- | --- |
//! | objects appear atomically | one PUT, or a multipart upload that is invisible until it completes |
//! | durable on return | the service's response to the PUT or to the completion |
//! | a dropped writer leaves nothing | the upload is aborted |
//! | a read past the end is empty | a rejected range is compared with the object's size |
//!
//! `upload.rs` also frees the uploads of killed processes, and `locks.rs` keeps the locks. Both
//! store small objects in folders of their own, which listings omit.
//!
//! Memory holds one piece being filled and [`PIECES_UNDER_WAY`] being uploaded, of [`PIECE_BYTES`]
//! each.
//!
//! The endpoint and credentials come from the environment: `AWS_ENDPOINT_URL` (or `AWS_ENDPOINT`),
//! `AWS_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_ALLOW_HTTP=true` for a service
//! without TLS, and the other variables that `object_store` reads. Transient failures (5xx, broken
//! connections) are retried; see [`RetryPolicy`].

mod locks;
mod upload;
mod variables;

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use calamus_engine::backup::{
    BackupStore, LockMode, ObjectInfo, ObjectLock, ObjectWriter, StoreError,
};
use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{BackoffConfig, Error, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use self::upload::Upload;
use self::variables::Variables;
use super::DATABASES;
use crate::failure::Failure;

/// The size of one piece of a multipart upload. This is the minimum that S3 allows, except for the
/// last piece.
pub const PIECE_BYTES: usize = 5 << 20;
/// The number of pieces uploaded concurrently.
pub const PIECES_UNDER_WAY: usize = 3;
/// So many objects are not in order by chance.
const PROOF_OF_ORDER: usize = 16;

/// How failed requests are retried.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The number of retries after the first attempt.
    pub retries: usize,
    /// The delay before the first retry. It grows exponentially.
    pub first_wait: Duration,
}

impl Default for RetryPolicy {
    /// Retries for about 15 seconds. A backup that fails after that resumes when it is run again.
    fn default() -> Self {
        Self {
            retries: 8,
            first_wait: Duration::from_millis(100),
        }
    }
}

/// The runtime for a store's requests.
struct StoreRuntime(Option<Runtime>);

impl StoreRuntime {
    fn new() -> std::io::Result<Arc<Self>> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("object-store")
            .enable_all()
            .build()?;
        Ok(Arc::new(Self(Some(runtime))))
    }

    /// One runtime for many stores. Its thread ends with the last of them.
    fn shared() -> std::io::Result<Arc<Self>> {
        static SHARED: Mutex<Weak<StoreRuntime>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock();
        if let Some(runtime) = shared.upgrade() {
            return Ok(runtime);
        }
        let runtime = Self::new()?;
        *shared = Arc::downgrade(&runtime);
        Ok(runtime)
    }

    /// Blocks until `future` completes.
    ///
    /// # Panics
    /// If called from an async task.
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.0
            .as_ref()
            .expect("taken only on drop")
            .block_on(future)
    }
}

impl Drop for StoreRuntime {
    fn drop(&mut self) {
        // Do not block: this may run on another runtime. No caller is waiting for a request.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A bucket, or a prefix within a bucket.
#[derive(Clone)]
pub struct BucketStore {
    runtime: Arc<StoreRuntime>,
    bucket: Arc<AmazonS3>,
    prefix: Path,
}

impl BucketStore {
    /// Opens the store under `prefix`. Sends no request yet.
    ///
    /// # Errors
    /// If the environment lacks a valid S3 configuration.
    pub fn open(bucket: &str, prefix: &str, policy: RetryPolicy) -> Result<Self, Failure> {
        Self::from_environment(bucket, prefix, policy, StoreRuntime::new)
    }

    /// Like [`Self::open`], but configured by `builder` instead of the environment.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn with(
        builder: AmazonS3Builder,
        bucket: &str,
        prefix: &str,
        policy: RetryPolicy,
    ) -> Result<Self, Failure> {
        Self::build(builder, bucket, prefix, policy, StoreRuntime::new)
    }

    /// Like [`Self::open`], for a named database.
    pub(super) fn open_on_shared_thread(bucket: &str, prefix: &str) -> Result<Self, Failure> {
        let policy = RetryPolicy::default();
        Self::from_environment(bucket, prefix, policy, StoreRuntime::shared)
    }

    fn from_environment(
        bucket: &str,
        prefix: &str,
        policy: RetryPolicy,
        runtime: fn() -> std::io::Result<Arc<StoreRuntime>>,
    ) -> Result<Self, Failure> {
        let variables = Variables::from_environment()?;
        let built = Self::build(variables.builder(), bucket, prefix, policy, runtime);
        built.map_err(|failure| variables.find_rejected().unwrap_or(failure))
    }

    fn build(
        builder: AmazonS3Builder,
        bucket: &str,
        prefix: &str,
        policy: RetryPolicy,
        runtime: fn() -> std::io::Result<Arc<StoreRuntime>>,
    ) -> Result<Self, Failure> {
        // This fails only if a provider is already installed, which is fine.
        #[expect(deprecated, reason = "`ring` has no post-quantum key exchange")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let backoff = BackoffConfig {
            init_backoff: policy.first_wait,
            max_backoff: Duration::from_secs(5),
            base: 2.0,
        };
        let retry = RetryConfig {
            backoff,
            max_retries: policy.retries,
            retry_timeout: Duration::from_secs(120),
        };
        // Objects are removed one by one, and not every service has DeleteObjects.
        let builder = builder.with_disable_bulk_delete(true);
        let builder = builder.with_bucket_name(bucket).with_retry(retry);
        let built = builder.build().map_err(|error| {
            let next = "check the environment: AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID, \
                 AWS_SECRET_ACCESS_KEY";
            Failure::new(format!("cannot use the bucket {bucket}"), error, next)
        })?;
        let prefix = Path::parse(prefix).map_err(|error| {
            Failure::new(
                format!("cannot use the prefix `{prefix}` of a bucket"),
                error,
                "choose another one",
            )
        })?;
        let runtime =
            runtime().map_err(|error| Failure::resource_limit("cannot start a thread", error))?;
        Ok(Self {
            runtime,
            bucket: Arc::new(built),
            prefix,
        })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix
            .parts()
            .chain(Path::from(name).parts())
            .collect()
    }

    /// The objects in a folder and below it, with their names in this store.
    async fn objects_in(&self, folder: &str) -> Result<Vec<(String, ObjectMeta)>, Error> {
        let listed: Vec<ObjectMeta> = self
            .bucket
            .list(Some(&self.path(folder)))
            .try_collect()
            .await?;
        let named = listed
            .into_iter()
            .filter_map(|object| Some((self.name_of(&object.location)?, object)));
        Ok(named.collect())
    }

    /// As [`Self::objects_in`], without the objects of named databases, which may be millions.
    async fn own_objects_in(&self, folder: &str) -> Result<Vec<(String, ObjectMeta)>, Error> {
        let mut listing = self.bucket.list(Some(&self.path(folder)));
        let mut found = Vec::new();
        while let Some(object) = listing.try_next().await? {
            match self.name_of(&object.location) {
                Some(name) if name.starts_with(DATABASES) => {
                    return self.list_by_folder(found).await;
                }
                Some(name) => found.push((name, object)),
                None => {}
            }
        }
        Ok(found)
    }

    /// Completes a listing that has reached the folder of the named databases, with a request for
    /// each other folder. Not every service lists in order. But if many objects have come in order,
    /// this one does, and the folders before that of the named databases are complete.
    async fn list_by_folder(
        &self,
        mut found: Vec<(String, ObjectMeta)>,
    ) -> Result<Vec<(String, ObjectMeta)>, Error> {
        let is_in_order = found.len() >= PROOF_OF_ORDER
            && found.is_sorted_by_key(|(name, _)| name)
            && found.iter().all(|(name, _)| name.as_str() < DATABASES);
        if !is_in_order {
            found.clear();
        }
        let is_missing = |name: &str| !is_in_order || name > DATABASES;

        let top = self.bucket.list_with_delimiter(Some(&self.prefix)).await?;
        for object in top.objects {
            if let Some(name) = self.name_of(&object.location)
                && is_missing(&name)
            {
                found.push((name, object));
            }
        }
        for folder in top.common_prefixes {
            if folder != self.path(DATABASES)
                && let Some(name) = self.name_of(&folder)
                && is_missing(&format!("{name}/"))
            {
                found.extend(self.objects_in(&name).await?);
            }
        }
        Ok(found)
    }

    /// The names of the folders of named databases.
    pub(super) fn database_folders(&self) -> Result<Vec<String>, StoreError> {
        let path = self.path(DATABASES);
        let listed = self
            .runtime
            .block_on(self.bucket.list_with_delimiter(Some(&path)))
            .map_err(|error| failed("listing", DATABASES, &error))?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    }

    fn name_of(&self, path: &Path) -> Option<String> {
        let parts: Vec<_> = path.prefix_match(&self.prefix)?.collect();
        let names: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
        Some(names.join("/"))
    }
}

fn failed(operation: &'static str, name: &str, error: &dyn std::fmt::Display) -> StoreError {
    StoreError::Other {
        operation,
        name: name.to_owned(),
        message: error.to_string(),
    }
}

impl BackupStore for BucketStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        Ok(Box::new(Upload::new(self.clone(), name)))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        let path = self.path(name);
        let payload = Bytes::copy_from_slice(bytes).into();
        let put = self.runtime.block_on(self.bucket.put(&path, payload));
        put.map(|_| ())
            .map_err(|error| failed("upload", name, &error))
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        let path = self.path(name);
        let read = self.runtime.block_on(async {
            let read = self
                .bucket
                .get_range(&path, offset..offset.saturating_add(length as u64))
                .await;
            match read {
                Err(Error::NotFound { .. }) | Ok(_) => read,
                // Some services reject a range that starts at or past the end of the object.
                Err(error) => match self.bucket.head(&path).await {
                    Ok(object) if object.size <= offset => Ok(Bytes::new()),
                    _ => Err(error),
                },
            }
        });
        match read {
            Ok(bytes) => Ok(bytes.into()),
            Err(Error::NotFound { .. }) => Err(StoreError::NotFound {
                name: name.to_owned(),
            }),
            Err(error) => Err(failed("download", name, &error)),
        }
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        // The client lists only by whole path segments. The rest of the prefix is filtered below.
        let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
        let listed = self.runtime.block_on(self.own_objects_in(folder));
        let mut found = Vec::new();
        for (name, object) in listed.map_err(|error| failed("listing", prefix, &error))? {
            let is_internal = name.starts_with(locks::FOLDER) || name.starts_with(upload::FOLDER);
            if name.starts_with(prefix) && !is_internal {
                found.push(ObjectInfo {
                    name,
                    bytes: object.size,
                });
            }
        }
        found.sort();
        Ok(found)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        match self.runtime.block_on(self.bucket.delete(&self.path(name))) {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failed("deletion", name, &error)),
        }
    }

    fn lock(&self, name: &str, mode: LockMode) -> Result<Option<ObjectLock>, StoreError> {
        locks::take(self, name, mode).map_err(|error| failed("locking", name, &error))
    }

    fn discard_unfinished(&self, is_abandoned: &dyn Fn(&str) -> bool) -> Result<(), StoreError> {
        let discarded = self.runtime.block_on(upload::discard(self, is_abandoned));
        discarded.map_err(|error| failed("clean-up", upload::FOLDER, &error))
    }
}
