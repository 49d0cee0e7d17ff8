//! Builds an image from files: one layer, no base image, nothing executed.
//!
//! The same files give the same digest on every machine and day: entries are sorted, belong to root and have the
//! modification time zero. The layer is not compressed, since it is used in this store only.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Component, Path, PathBuf},
};

use copepod_api::{CollectMap, json::set_field};
use copepod_oci::{
    blob_store::Ingest,
    manifest::{OCI_CONFIG, OCI_LAYER_TAR, OCI_MANIFEST},
};
use serde_json::json;
use tar::{Builder, EntryType, Header};

use crate::{ImageError, ImageRunConfig, Platform, Reference, Store, StoredImage};

/// What an image is built from.
#[derive(Clone, Debug, Default)]
pub struct BuildSpec {
    pub reference: String,
    /// Later entries replace what earlier ones put at the same path.
    pub contents: Vec<BuildContent>,
    pub config: ImageRunConfig,
    /// `8080/tcp`
    pub exposed_ports: Vec<String>,
    pub labels: BTreeMap<String, String>,
}

/// A file, or a directory with its content, and its path in the image.
#[derive(Clone, Debug)]
pub struct BuildContent {
    pub source: PathBuf,
    /// `/` for a directory that is the whole image.
    pub target: PathBuf,
}

impl Store {
    pub fn build(&self, spec: &BuildSpec) -> Result<StoredImage, ImageError> {
        let reference: Reference = spec.reference.parse()?;
        if reference.digest().is_some() {
            return Err(ImageError::InvalidName(format!(
                "{reference} contains a digest, which is known only after the build; use a tag"
            )));
        }
        let _shared = self.lock_shared()?;
        let mut entries = BTreeMap::new();
        for content in &spec.contents {
            collect(content, &mut entries)?;
        }
        let ingest = write_archive(self.ingest()?, entries)?;
        let size = ingest.bytes();
        let layer = ingest.finish(None)?;
        let ImageRunConfig { entrypoint, cmd, env, working_dir, user, stop_signal, volumes, health_check } =
            &spec.config;
        let exposed: BTreeMap<&str, serde_json::Value> =
            spec.exposed_ports.iter().map(|port| (port.as_str(), json!({}))).collect_map();
        let mut configuration = json!({
            "architecture": Platform::here().architecture,
            "os": "linux",
            "created": "1970-01-01T00:00:00Z",
            "config": {
                "Entrypoint": entrypoint,
                "Cmd": cmd,
                "Env": env,
                "WorkingDir": working_dir,
                "User": user,
                "StopSignal": stop_signal,
                "ExposedPorts": exposed,
                "Labels": spec.labels,
            },
            "rootfs": { "type": "layers", "diff_ids": [&layer] },
        });
        // Left out if there are none, so that the same input keeps its digest.
        if !volumes.is_empty() {
            set_field(
                &mut configuration,
                ["config", "Volumes"],
                volumes.iter().map(|path| (path.clone(), json!({}))).collect(),
            );
        }
        if let Some(check) = health_check {
            set_field(&mut configuration, ["config", "Healthcheck"], check.clone());
        }
        let configuration = configuration.to_string().into_bytes();
        let config = self.put(&configuration)?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": { "mediaType": OCI_CONFIG, "digest": config, "size": configuration.len() },
            "layers": [{ "mediaType": OCI_LAYER_TAR, "digest": &layer, "size": size }],
        });
        let manifest = self.put(manifest.to_string().as_bytes())?;
        let image = self.image(&manifest)?;
        self.name(&reference, &image, None, None)?;
        Ok(image)
    }
}

enum Source {
    /// A parent directory that is not part of the given content.
    Implied,
    Given(PathBuf, fs::Metadata),
}

fn collect(content: &BuildContent, entries: &mut BTreeMap<PathBuf, Source>) -> Result<(), ImageError> {
    let target = inside(&content.target)?;
    let metadata =
        fs::metadata(&content.source).map_err(ImageError::io(format!("the file {}", content.source.display())))?;
    for parent in target.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty()) {
        entries.entry(parent.to_owned()).or_insert(Source::Implied);
    }
    if metadata.is_dir() {
        return collect_directory(&content.source, &target, metadata, entries);
    }
    if target.as_os_str().is_empty() {
        return Err(ImageError::Malformed(format!(
            "{} is a file and cannot be the image root; specify a target path for it",
            content.source.display()
        )));
    }
    entries.insert(target, Source::Given(content.source.clone(), metadata));
    Ok(())
}

fn collect_directory(
    source: &Path,
    target: &Path,
    metadata: fs::Metadata,
    entries: &mut BTreeMap<PathBuf, Source>,
) -> Result<(), ImageError> {
    let what = || source.display().to_string();
    if !target.as_os_str().is_empty() {
        entries.insert(target.to_owned(), Source::Given(source.to_owned(), metadata));
    }
    for entry in fs::read_dir(source).map_err(ImageError::io(what()))? {
        let entry = entry.map_err(ImageError::io(what()))?;
        let (source, target) = (entry.path(), target.join(entry.file_name()));
        let metadata = entry.metadata().map_err(ImageError::io(source.display().to_string()))?;
        if metadata.is_dir() {
            collect_directory(&source, &target, metadata, entries)?;
        } else if metadata.is_file() || metadata.is_symlink() {
            entries.insert(target, Source::Given(source, metadata));
        } else {
            return Err(ImageError::Malformed(format!(
                "{} is a device, pipe or socket; images can contain only files, directories and links",
                source.display()
            )));
        }
    }
    Ok(())
}

fn write_archive(ingest: Ingest, entries: BTreeMap<PathBuf, Source>) -> Result<Ingest, ImageError> {
    let mut archive = Builder::new(ingest);
    for (target, source) in entries {
        let what = match &source {
            Source::Implied => target.display().to_string(),
            Source::Given(source, _) => source.display().to_string(),
        };
        append(&mut archive, &target, source).map_err(ImageError::io(what))?;
    }
    archive.into_inner().map_err(ImageError::io("the archive of the layer"))
}

fn append(archive: &mut Builder<Ingest>, target: &Path, source: Source) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    match source {
        Source::Implied => {
            header.set_entry_type(EntryType::Directory);
            header.set_mode(0o755);
            archive.append_data(&mut header, target, io::empty())
        }
        Source::Given(source, metadata) => {
            header.set_mode(metadata.permissions().mode() & 0o7777);
            if metadata.is_dir() {
                header.set_entry_type(EntryType::Directory);
                archive.append_data(&mut header, target, io::empty())
            } else if metadata.is_symlink() {
                header.set_entry_type(EntryType::Symlink);
                archive.append_link(&mut header, target, fs::read_link(&source)?)
            } else {
                let file = File::open(&source)?;
                // The size of the open file, and no more is read: the file may grow meanwhile.
                let size = file.metadata()?.size();
                header.set_entry_type(EntryType::Regular);
                header.set_size(size);
                archive.append_data(&mut header, target, io::Read::take(file, size))
            }
        }
    }
}

/// The path in the image, relative to its root.
fn inside(target: &Path) -> Result<PathBuf, ImageError> {
    let mut inside = PathBuf::new();
    for component in target.components() {
        match component {
            Component::RootDir | Component::CurDir => (),
            Component::Normal(name) => inside.push(name),
            Component::ParentDir | Component::Prefix(_) => {
                return Err(ImageError::Malformed(format!("{} is outside the image root", target.display())));
            }
        }
    }
    Ok(inside)
}
