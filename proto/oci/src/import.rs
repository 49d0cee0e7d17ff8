//! Imports images from files: an OCI layout as a directory or archive, or the output of `docker save`; plain or
//! compressed.
//!
//! An archive is read once, from front to end, so it may come through a pipe. Every file in it is written to `ingest`
//! under its digest. When the archive's index is known, the files that belong to an image are renamed into the store.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufReader, Read},
    path::{Path, PathBuf},
};

use serde::Deserialize;
use tar::{Archive, EntryType};

use crate::{
    BlobStore, Digest, ImageError, Reference, StoredImage,
    blob_store::{Ingest, read_bounded},
    decompress,
    manifest::{Configuration, Descriptor, INDEX_DEPTH_MAX, ManifestOrIndex, parse, plain_manifest},
};

/// The annotations in which tools store an image's name, the complete name first.
const NAME_ANNOTATIONS: &[&str] = &["io.containerd.image.name", "org.opencontainers.image.ref.name"];

/// Older versions of Docker write three files a layer, so this is a bundle of some hundred images. An archive with more
/// is mostly a root file system, and is better refused after seconds than after an hour.
const FILES_MAX: usize = 20_000;

pub type NamedImages = Vec<(Reference, StoredImage)>;

impl BlobStore {
    /// Imports all images of a file or directory. `name` is for a single image, and replaces the name in the file.
    pub fn import(&self, path: &Path, name: Option<&str>) -> Result<NamedImages, ImageError> {
        let what = path.display().to_string();
        if path.is_dir() {
            return Import { store: self, what, name: parse_name(name)?, source: Source::Layout(path.to_owned()) }
                .layout();
        }
        let file = File::open(path).map_err(ImageError::io(what.clone()))?;
        self.import_from(&mut BufReader::with_capacity(128 << 10, file), &what, name)
    }

    /// Imports from a stream; `what` names it in messages.
    pub fn import_from(
        &self,
        reader: &mut dyn Read,
        what: &str,
        name: Option<&str>,
    ) -> Result<NamedImages, ImageError> {
        let name = parse_name(name)?;
        let files = read_archive(self, reader, what)?;
        let is_layout = files.by_path.contains_key("index.json");
        let is_saved = files.by_path.contains_key("manifest.json");
        let mut import = Import { store: self, what: what.to_owned(), name, source: Source::Archive(files) };
        match (is_layout, is_saved) {
            // Docker writes both since version 25, and `manifest.json` has the plainer names.
            (true, true) => import.saved_as_layout(),
            (true, false) => import.layout(),
            (false, true) => import.saved(),
            (false, false) => Err(ImageError::Malformed(format!(
                "{what} is not an image: it has neither index.json (OCI) nor manifest.json (docker save)"
            ))),
        }
    }
}

fn parse_name(name: Option<&str>) -> Result<Option<Reference>, ImageError> {
    name.map(str::parse).transpose()
}

struct Import<'a> {
    store: &'a BlobStore,
    what: String,
    name: Option<Reference>,
    source: Source,
}

enum Source {
    /// A directory in OCI layout.
    Layout(PathBuf),
    Archive(ArchiveFiles),
}

/// The files of an archive, stored in `ingest`.
#[derive(Default)]
struct ArchiveFiles {
    by_path: BTreeMap<String, Digest>,
    content: BTreeMap<Digest, Ingest>,
}

/// An entry of `manifest.json`, as `docker save` writes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerSaveEntry {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

impl Import<'_> {
    fn layout(&mut self) -> Result<NamedImages, ImageError> {
        let entries = self.index_entries()?;
        let mut imported = Vec::new();
        for entry in &entries {
            let reference = self.reference_of(entry, entries.len())?;
            let (image, index) = self.resolve(entry)?;
            imported.push((reference, StoredImage { index, ..image }));
        }
        Ok(imported)
    }

    fn index_entries(&mut self) -> Result<Vec<Descriptor>, ImageError> {
        let what = format!("index.json of {}", self.what);
        let bytes = self.named("index.json")?;
        match ManifestOrIndex::parse(&bytes, &what)? {
            ManifestOrIndex::Index(entries) if entries.is_empty() => {
                Err(ImageError::Malformed(format!("{what} lists no image")))
            }
            ManifestOrIndex::Index(entries) => Ok(entries),
            ManifestOrIndex::Manifest(_) => Err(ImageError::Malformed(format!("{what} is not an image index"))),
        }
    }

    fn reference_of(&self, entry: &Descriptor, n_entries: usize) -> Result<Reference, ImageError> {
        if let Some(name) = &self.name {
            return match n_entries {
                1 => Ok(name.clone()),
                n => Err(ImageError::InvalidName(format!(
                    "{} contains {n} images, which cannot all be named {name}",
                    self.what
                ))),
            };
        }
        let annotations = entry.annotations.iter().flatten().collect::<BTreeMap<_, _>>();
        let noted = NAME_ANNOTATIONS.iter().find_map(|key| annotations.get(&(*key).to_owned()));
        match noted {
            // `latest` alone is a tag, and would be parsed as an image of Docker Hub.
            Some(name) if name.contains(['/', ':']) => name.parse(),
            Some(tag) => Err(ImageError::InvalidName(format!(
                "{} gives its image only the tag {tag:?}; specify a full image name",
                self.what
            ))),
            None => Err(ImageError::InvalidName(format!("{} has no name for its image; specify one", self.what))),
        }
    }

    /// Brings an image into the store. Also returns the digest of the index that it was found in, if any.
    fn resolve(&mut self, entry: &Descriptor) -> Result<(StoredImage, Option<Digest>), ImageError> {
        let mut entry = entry.clone();
        let mut index = None;
        for _ in 0..INDEX_DEPTH_MAX {
            self.take(&entry.digest)?;
            let what = format!("{} in {}", entry.digest, self.what);
            match ManifestOrIndex::parse(&self.store.read_document(&entry.digest)?, &what)? {
                ManifestOrIndex::Index(entries) => {
                    index.get_or_insert(entry.digest.clone());
                    entry = self.store.platform.select_manifest(&entries, &what)?.clone();
                }
                ManifestOrIndex::Manifest(manifest) => {
                    self.take(&manifest.config.digest)?;
                    manifest.layers.iter().try_for_each(|layer| self.take(&layer.digest))?;
                    return Ok((self.store.image_for_this_machine(&entry.digest, &what)?, index));
                }
            }
        }
        Err(ImageError::Malformed(format!("{} nests image indexes more than {INDEX_DEPTH_MAX} levels deep", self.what)))
    }

    fn saved_as_layout(&mut self) -> Result<NamedImages, ImageError> {
        let named = self.saved_table()?.iter().any(|saved| saved.repo_tags.iter().flatten().next().is_some());
        if !named {
            return self.layout();
        }

        match self.saved() {
            // `manifest.json` describes only the platform of the engine that wrote it, and the index has all.
            Err(mismatch @ ImageError::Missing(_)) => self.layout().or(Err(mismatch)),
            saved => saved,
        }
    }

    fn saved_table(&mut self) -> Result<Vec<DockerSaveEntry>, ImageError> {
        let what = format!("manifest.json of {}", self.what);
        parse(&self.named("manifest.json")?, &what)
    }

    fn saved(&mut self) -> Result<NamedImages, ImageError> {
        let table = self.saved_table()?;
        let n_images = table.len();
        let mut imported = Vec::new();
        for saved in table {
            let references = match (&self.name, saved.repo_tags.as_deref().unwrap_or_default()) {
                (Some(name), _) if n_images == 1 => vec![name.clone()],
                (Some(name), _) => {
                    return Err(ImageError::InvalidName(format!(
                        "{} contains {n_images} images, which cannot all be named {name}",
                        self.what
                    )));
                }
                (None, []) => {
                    return Err(ImageError::InvalidName(format!(
                        "{} has no name for its image; specify one",
                        self.what
                    )));
                }
                (None, tags) => tags.iter().map(|tag| tag.parse()).collect::<Result<Vec<Reference>, _>>()?,
            };
            let image = self.saved_image(&saved)?;
            imported.extend(references.into_iter().map(|reference| (reference, image.clone())));
        }
        Ok(imported)
    }

    /// Creates the manifest, which such an archive lacks.
    fn saved_image(&mut self, saved: &DockerSaveEntry) -> Result<StoredImage, ImageError> {
        let config = self.digest_of(&saved.config)?;
        self.take(&config)?;
        let configuration = self.store.read_document(&config)?;
        Configuration::parse(&configuration, &format!("{} in {}", saved.config, self.what))?;
        let mut layers = Vec::new();
        for path in &saved.layers {
            let digest = self.digest_of(path)?;
            self.take(&digest)?;
            let blob = self.store.blob_path(&digest);
            let size = blob.metadata().map_err(ImageError::io(blob.display().to_string()))?.len();
            layers.push((digest, size));
        }
        let manifest = self.store.put(&plain_manifest(&(config, configuration.len() as u64), &layers))?;
        self.store.image_for_this_machine(&manifest, &format!("{} in {}", saved.config, self.what))
    }

    fn digest_of(&self, path: &str) -> Result<Digest, ImageError> {
        let found = match &self.source {
            Source::Archive(files) => files.by_path.get(path).cloned(),
            Source::Layout(_) => None,
        };
        found.ok_or_else(|| self.lacks(path))
    }

    fn named(&mut self, path: &str) -> Result<Vec<u8>, ImageError> {
        match &self.source {
            Source::Layout(dir) => {
                let path = dir.join(path);
                let mut file = File::open(&path).map_err(ImageError::io(path.display().to_string()))?;
                read_bounded(&mut file, &path.display().to_string())
            }
            Source::Archive(files) => {
                let kept = files.by_path.get(path).and_then(|digest| files.content.get(digest));
                let mut file = File::open(kept.ok_or_else(|| self.lacks(path))?.path())
                    .map_err(ImageError::io(format!("{path} in {}", self.what)))?;
                read_bounded(&mut file, &format!("{path} in {}", self.what))
            }
        }
    }

    /// Makes sure that a blob is in the store.
    fn take(&mut self, digest: &Digest) -> Result<(), ImageError> {
        if self.store.has_blob(digest) {
            return Ok(());
        }
        match &mut self.source {
            Source::Layout(dir) => {
                let path = dir.join("blobs/sha256").join(digest.hex());
                let mut file = File::open(&path).map_err(ImageError::io(path.display().to_string()))?;
                self.store.ingest_all(&mut file)?.finish(Some(digest)).map(drop)
            }
            Source::Archive(files) => match files.content.remove(digest) {
                Some(ingest) => ingest.finish(Some(digest)).map(drop),
                None => Err(self.lacks(&digest.to_string())),
            },
        }
    }

    fn lacks(&self, path: &str) -> ImageError {
        ImageError::Malformed(format!("{} refers to {path}, which it does not contain", self.what))
    }
}

fn read_archive(store: &BlobStore, reader: &mut dyn Read, what: &str) -> Result<ArchiveFiles, ImageError> {
    let damaged = |error: std::io::Error| ImageError::Malformed(format!("{what} is not an image archive: {error}"));
    let mut files = ArchiveFiles::default();
    let mut links: Vec<(String, String)> = Vec::new();
    let mut archive = Archive::new(decompress(reader).map_err(damaged)?);
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        let path = normal(&String::from_utf8_lossy(&entry.path_bytes()), "");
        match entry.header().entry_type() {
            EntryType::Regular | EntryType::Continuous => {
                if files.by_path.len() == FILES_MAX {
                    return Err(ImageError::Malformed(format!(
                        "{what} has more than {FILES_MAX} files; save fewer images at a time, or use `image build` \
                         for a root file system"
                    )));
                }
                let named = path.strip_prefix("blobs/sha256/").and_then(|hex| format!("sha256:{hex}").parse().ok());
                if let Some(digest) = named.filter(|digest| store.has_blob(digest)) {
                    files.by_path.insert(path, digest);
                    continue;
                }

                let mut ingest = store.ingest_all(&mut entry)?;
                ingest.close()?;
                let digest = ingest.digest();
                files.by_path.insert(path, digest.clone());
                files.content.insert(digest, ingest);
            }
            // Old versions of Docker write a repeated layer once and link to it.
            EntryType::Symlink | EntryType::Link => {
                let Some(target) = entry.link_name_bytes() else { continue };
                let target = String::from_utf8_lossy(&target);
                let base = if entry.header().entry_type() == EntryType::Symlink { parent(&path) } else { "" };
                links.push((normal(&target, base), path));
            }
            _ => (),
        }
    }
    for (target, path) in links {
        if let Some(digest) = files.by_path.get(&target).cloned() {
            files.by_path.insert(path, digest);
        }
    }
    Ok(files)
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map(|(parent, _)| parent).unwrap_or_default()
}

/// Removes `.` and `..` from a path in an archive. The result is only used for look-ups.
fn normal(path: &str, base: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in base.split('/').chain(path.split('/')) {
        match part {
            "" | "." => (),
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    parts.join("/")
}
