//! A directory of blobs, each under its digest in `blobs/sha256/`. They are written in `ingest/`, and appear whole.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    hash::{BuildHasher, Hasher as _, RandomState},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
};

use copepod_base::{os, sync_parent};

use crate::{
    Digest, ImageError, Platform, SizedBlob, StoredImage,
    digest::Hasher,
    image::assemble,
    manifest::{Configuration, DOCUMENT_BYTES_MAX, ManifestOrIndex, architecture},
};

/// Cheap to clone; any number of processes may open one directory.
#[derive(Clone, Debug)]
pub struct BlobStore {
    dir: Arc<PathBuf>,
    /// What images have to be for.
    pub platform: Platform,
    /// What has that platform, for messages.
    destination: &'static str,
    /// Whether a blob is synced before it gets its name.
    is_synced: bool,
}

impl BlobStore {
    /// Opens the store in `dir`, and creates it if it does not exist.
    pub fn open(dir: &Path) -> Result<BlobStore, ImageError> {
        let dir = std::path::absolute(dir).map_err(ImageError::io(format!("the image store {}", dir.display())))?;
        let store =
            BlobStore { dir: Arc::new(dir), platform: Platform::here(), destination: "this machine", is_synced: true };
        store.create_directories(&["", "blobs/sha256", "ingest"])?;
        Ok(store)
    }

    /// Only the owner may reach them, as unpacked layers hold foreign set-user-id programs.
    pub fn create_directories(&self, names: &[&str]) -> Result<(), ImageError> {
        names.iter().map(|name| self.dir.join(name)).try_for_each(|path| {
            let created = os::create_dir_all(&path, 0o700);
            created.map_err(ImageError::io(format!("the image store {}", path.display())))
        })
    }

    /// The same store, for images that are to run on another machine.
    pub fn for_architecture(self, name: &str) -> BlobStore {
        BlobStore { platform: Platform { architecture: architecture(name) }, destination: "the cluster", ..self }
    }

    /// The same store, for blobs that do not have to survive a power cut.
    pub fn without_syncs(self) -> BlobStore {
        BlobStore { is_synced: false, ..self }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads manifest and configuration; layers may be missing.
    pub fn image(&self, digest: &Digest) -> Result<StoredImage, ImageError> {
        let what = format!("the manifest {digest}");
        let ManifestOrIndex::Manifest(manifest) = ManifestOrIndex::parse(&self.read_document(digest)?, &what)? else {
            return Err(ImageError::Malformed(format!("{what} is an index")));
        };
        let configuration = self.configuration(&manifest.config.digest)?;
        assemble(digest.clone(), manifest, configuration)
    }

    /// As [`BlobStore::image`], but an error if the image is for another platform.
    pub fn image_for_this_machine(&self, digest: &Digest, what: &str) -> Result<StoredImage, ImageError> {
        let image = self.image(digest)?;
        let configuration = self.configuration(&image.id)?;
        let here = &self.platform.architecture;
        let os = configuration.os.filter(|os| !os.is_empty()).unwrap_or_else(|| "linux".into()).to_ascii_lowercase();
        let named = configuration.architecture.filter(|text| !text.is_empty());
        let architecture = named.map_or_else(|| here.clone(), |name| architecture(&name));
        if (os.as_str(), architecture.as_str()) != ("linux", here.as_str()) {
            let machine = self.destination;
            return Err(ImageError::Missing(format!(
                "{what} is built for {os}/{architecture}, but {machine} is linux/{here}"
            )));
        }
        Ok(image)
    }

    pub fn configuration(&self, digest: &Digest) -> Result<Configuration, ImageError> {
        Configuration::parse(&self.read_document(digest)?, &format!("the configuration {digest}"))
    }

    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }

    pub fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_path(digest).exists()
    }

    /// A file of another size is a blob that a power cut truncated.
    pub fn has_blob_of_size(&self, digest: &Digest, size: u64) -> bool {
        self.blob_path(digest).metadata().is_ok_and(|metadata| metadata.len() == size)
    }

    /// Reads a small blob and verifies its digest.
    pub fn read_document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.blob_path(digest);
        let mut file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ImageError::Missing(format!("{digest} is not in the image store")),
            _ => ImageError::io(path.display().to_string())(error),
        })?;
        let bytes = read_bounded(&mut file, &digest.to_string())?;
        if Digest::of(&bytes) != *digest {
            // A damaged document would be refused every time. Without it, the next pull or import brings a good one.
            let _ = fs::remove_file(&path);
            return Err(ImageError::Malformed(format!(
                "{} was corrupt and has been removed; pull or import the image again",
                path.display()
            )));
        }
        Ok(bytes)
    }

    pub fn put(&self, bytes: &[u8]) -> Result<Digest, ImageError> {
        let digest = Digest::of(bytes);
        if !self.has_blob(&digest) {
            let mut ingest = self.ingest()?;
            ingest.write(bytes)?;
            ingest.finish(Some(&digest))?;
        }
        Ok(digest)
    }

    pub fn ingest(&self) -> Result<Ingest, ImageError> {
        let path = self.temporary_path("blob");
        let file = os::create_new(&path, 0o600).map_err(ImageError::io(path.display().to_string()))?;
        Ok(Ingest { store: self.clone(), file: Some(file), hasher: Hasher::default(), path, finished: false })
    }

    /// Copies all of `reader` into a new blob.
    pub fn ingest_all(&self, reader: &mut dyn Read) -> Result<Ingest, ImageError> {
        let mut ingest = self.ingest()?;
        let mut buffer = vec![0; 128 << 10];
        loop {
            let n = match reader.read(&mut buffer) {
                Ok(0) => return Ok(ingest),
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ImageError::io("reading the content of an image")(error)),
            };
            ingest.write(&buffer[..n])?;
        }
    }

    /// A unique path in `ingest`.
    pub fn temporary_path(&self, what: &str) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        static PROCESS: LazyLock<u64> = LazyLock::new(|| RandomState::new().build_hasher().finish());
        // Not the process id: two processes in two namespaces may have the same.
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        self.dir.join("ingest").join(format!("{what}-{:016x}-{n}", *PROCESS))
    }

    /// The files of an image that a push sends: its manifest, its configuration and its layers, each once. An error if it
    /// is for another architecture.
    pub fn files_of(&self, image: &StoredImage) -> Result<BTreeMap<SizedBlob, PathBuf>, ImageError> {
        self.image_for_this_machine(&image.manifest, "it")?;
        let digests = [&image.manifest, &image.id].into_iter().chain(image.layers.iter().map(|layer| &layer.blob));
        let file = |digest: &Digest| {
            let path = self.blob_path(digest);
            let size = path.metadata().map_err(ImageError::io(path.display().to_string()))?.len();
            Ok(((digest.clone(), size), path))
        };
        digests.map(file).collect()
    }
}

/// A blob that is being written. If it is dropped before it is finished, its file is removed.
pub struct Ingest {
    store: BlobStore,
    /// `None` once the file is closed: an archive may hold more files than a process may have open.
    file: Option<File>,
    hasher: Hasher,
    path: PathBuf,
    finished: bool,
}

impl Ingest {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.hasher.update(bytes);
        let Some(file) = &mut self.file else {
            return Err(ImageError::Busy(format!("{} is already closed", self.path.display())));
        };
        file.write_all(bytes).map_err(ImageError::io(self.path.display().to_string()))
    }

    pub fn bytes(&self) -> u64 {
        self.hasher.bytes
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn digest(&self) -> Digest {
        self.hasher.clone().digest()
    }

    /// Syncs and closes the file.
    pub fn close(&mut self) -> Result<(), ImageError> {
        match self.file.take().filter(|_| self.store.is_synced) {
            Some(file) => file.sync_all().map_err(ImageError::io(self.path.display().to_string())),
            None => Ok(()),
        }
    }

    /// Moves the blob to its final name, if it has the expected digest.
    pub fn finish(mut self, expected: Option<&Digest>) -> Result<Digest, ImageError> {
        let digest = self.digest();
        if let Some(expected) = expected
            && *expected != digest
        {
            return Err(ImageError::Malformed(format!(
                "digest mismatch for {} bytes of content: expected {expected}, got {digest}",
                self.bytes()
            )));
        }
        self.close()?;

        let path = self.store.blob_path(&digest);
        if self.store.is_synced {
            publish(&self.path, &path)?;
        } else {
            fs::rename(&self.path, &path).map_err(ImageError::io(path.display().to_string()))?;
        }
        self.finished = true;
        Ok(digest)
    }
}

impl Write for Ingest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ingest::write(self, bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        if !self.finished {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Renames finished content to its final name, durably.
pub fn publish(from: &Path, to: &Path) -> Result<(), ImageError> {
    fs::rename(from, to).and_then(|()| sync_parent(to)).map_err(ImageError::io(to.display().to_string()))
}

pub fn read_bounded(reader: &mut dyn Read, what: &str) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    reader.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(ImageError::io(what.to_owned()))?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(ImageError::Malformed(format!(
            "{what} exceeds the size limit of {} MiB",
            DOCUMENT_BYTES_MAX >> 20
        )));
    }
    Ok(bytes)
}
