//! Downloads a blob, and resumes after interruptions.
//!
//! The blob is written under its lock to a file that keeps its name across attempts. So what was received before the
//! connection broke or the agent was restarted is not downloaded again. If several agents want one blob at the same
//! time, one downloads it and the others wait.

use std::{
    fs,
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::Backoff;
use copepod_oci::digest::{Hasher, HashingReader};
use tokio::{
    fs::File,
    io::{AsyncSeekExt, AsyncWriteExt},
};

use crate::{
    Digest, ImageError, Store,
    pull::{
        fetch::{FetchError, blocking},
        reuse::ReusableContent,
    },
    registry::{RegistryClient, RegistryError},
    store::free_space::BYTES_PER_READING,
};

/// How often a download is resumed without any progress before the next endpoint is tried.
const STALLED_ATTEMPTS_MAX: u32 = 3;

const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));

/// How often a blob's lock is tried. A thread that waited for it would outlive a pull that is cancelled.
const LOCK_INTERVAL: Duration = Duration::from_millis(50);

/// Makes sure that the store has a blob, and downloads it from the registry unless it can be reused.
pub(crate) async fn fetch_blob(
    store: &Store,
    (registry, reusable): (&RegistryClient<'_>, &ReusableContent),
    digest: &Digest,
    size: u64,
) -> Result<(), FetchError> {
    if reusable.has_blob(digest) && store.has_blob_of_size(digest, size) {
        return Ok(());
    }
    let lock = loop {
        let store = store.clone();
        let digest = digest.clone();
        match blocking(move || store.try_lock_content("blob", &digest)).await? {
            Some(lock) => break lock,
            None => tokio::time::sleep(LOCK_INTERVAL).await,
        }
    };
    let lock_error = || ImageError::io(format!("the lock of blob {digest}"));
    let was_served = reusable.was_served(&lock).map_err(lock_error())?;
    if was_served && store.has_blob_of_size(digest, size) {
        return Ok(());
    }
    let path = store.partial_path(digest);
    let mut partial = PartialBlob::open(&path).await?;
    store.check_space_for_pod(size.saturating_sub(partial.hasher.bytes))?;
    let (mut fruitless, mut most) = (0, partial.hasher.bytes);
    while !partial.is_complete(digest, size).await? {
        match partial.receive(store, registry, digest, size).await {
            Ok(()) => (),
            Err(FetchError::Refused(refusal @ (RegistryError::Unreachable(_) | RegistryError::Throttled(_)))) => {
                // Only a new maximum counts as progress: some registries start from the beginning each time.
                fruitless = if partial.hasher.bytes > most { 0 } else { fruitless + 1 };
                most = most.max(partial.hasher.bytes);
                if fruitless == STALLED_ATTEMPTS_MAX {
                    return Err(refusal.into());
                }
                let reason = refusal.reason();
                tracing::debug!(%digest, reason, received = partial.hasher.bytes, "a blob is taken up again");
                tokio::time::sleep(RESUME_BACKOFF.delay(fruitless + 1)).await;
            }
            Err(trouble) => {
                // If the disk is full, the partial download must not keep it full.
                if matches!(trouble, FetchError::Local(_)) {
                    let _ = fs::remove_file(&path);
                }
                return Err(trouble);
            }
        }
    }
    let to = store.blob_path(digest);
    // There is no fsync. If a power cut damages the blob, its digest shows that, and it is downloaded again.
    let renamed =
        blocking(move || fs::rename(&path, &to).map(|()| lock).map_err(ImageError::io(to.display().to_string())));
    Ok(reusable.note_served(&renamed.await?, registry.used_login().is_some()).map_err(lock_error())?)
}

/// A partly downloaded blob, and the state of its hash.
struct PartialBlob {
    file: File,
    hasher: Hasher,
    path: PathBuf,
}

impl PartialBlob {
    async fn open(path: &Path) -> Result<PartialBlob, ImageError> {
        let what = path.to_owned();
        let (file, hasher) = blocking(move || {
            let open = || {
                let file = fs::File::options().read(true).write(true).create(true).truncate(false).open(&what)?;
                let mut earlier = HashingReader::new(file.try_clone()?);
                io::copy(&mut earlier, &mut io::sink())?;
                Ok((file, earlier.hasher))
            };
            open().map_err(partial_error(&what))
        })
        .await?;
        // Both handles share one file offset, which is at the end.
        Ok(PartialBlob { file: File::from_std(file), hasher, path: path.to_owned() })
    }

    /// Data from an earlier attempt that is wrong is discarded here. Data from this attempt is checked in `receive`.
    async fn is_complete(&mut self, digest: &Digest, size: u64) -> Result<bool, FetchError> {
        if self.hasher.bytes < size {
            return Ok(false);
        }
        if self.hasher.bytes == size && self.hasher.clone().digest() == *digest {
            return Ok(true);
        }
        self.restart().await?;
        // A blob of size zero with another digest than that of no bytes would be requested forever.
        if size == 0 {
            Err(RegistryError::Content(format!("{digest} has an invalid size of 0 bytes")).into())
        } else {
            Ok(false)
        }
    }

    async fn receive(
        &mut self,
        store: &Store,
        registry: &RegistryClient<'_>,
        digest: &Digest,
        size: u64,
    ) -> Result<(), FetchError> {
        let (begins, mut content) = registry.blob(digest, self.hasher.bytes).await?;
        let resumed = begins > 0;
        if begins != self.hasher.bytes {
            self.restart().await?;
        }
        let mut next_reading_at = self.hasher.bytes + BYTES_PER_READING;
        loop {
            // Other layers are downloaded at the same time, and take the same free space.
            if self.hasher.bytes >= next_reading_at {
                next_reading_at = self.hasher.bytes + BYTES_PER_READING;
                store.check_space_for_pod(size - self.hasher.bytes)?;
            }
            let bytes = match content.next().await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(refusal) => {
                    self.flush().await?;
                    return Err(refusal.into());
                }
            };
            if self.hasher.bytes + bytes.len() as u64 > size {
                self.restart().await?;
                return Err(RegistryError::Content(format!(
                    "{digest} is larger than its declared size of {size} bytes"
                ))
                .into());
            }
            self.hasher.update(&bytes);
            self.file.write_all(&bytes).await.map_err(partial_error(&self.path))?;
        }
        self.flush().await?;
        if self.hasher.bytes < size {
            let received = self.hasher.bytes;
            return Err(
                RegistryError::Unreachable(format!("{digest} is truncated after {received} of {size} bytes")).into()
            );
        }
        let found = self.hasher.clone().digest();
        // After a resumed download, the part that was received earlier may be the damaged one. After a complete
        // response, the registry is at fault.
        if found != *digest && !resumed {
            self.restart().await?;
            return Err(RegistryError::Content(format!("digest mismatch: expected {digest}, got {found}")).into());
        }
        Ok(())
    }

    async fn restart(&mut self) -> Result<(), ImageError> {
        self.hasher = Hasher::default();
        self.flush().await?;
        self.file.set_len(0).await.map_err(partial_error(&self.path))?;
        self.file.seek(SeekFrom::Start(0)).await.map_err(partial_error(&self.path))?;
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), ImageError> {
        self.file.flush().await.map_err(partial_error(&self.path))
    }
}

fn partial_error(path: &Path) -> impl FnOnce(io::Error) -> ImageError {
    ImageError::io(path.display().to_string())
}
