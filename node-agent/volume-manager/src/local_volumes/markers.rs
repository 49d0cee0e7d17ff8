//! The `CopyMarker` of each directory: a file in `.copies/`, outside of the directory, where no pod can change it.
//!
//! People move directories by hand. So a marker names the inode that it was written for, and is void for another
//! directory of that name.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use copepod_api::volume_copies::{CopyMarker, CopyRole};
use copepod_archive::{ContentId, about};
use copepod_base::{Durability, create_directories, entries_if_exists, remove_if_exists, replace_file};
use serde::{Deserialize, Serialize};

const MARKERS: &str = ".copies";
const VERSION: u32 = 1;

/// The directory of the copies that are set aside.
pub(super) const OLD_COPIES: &str = ".old";

/// The directory of the standbys of other nodes' volumes.
pub(super) const STANDBYS: &str = ".standby";

/// Where a copy is, by the name of its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CopyPlace {
    Live(String),
    Old(String),
    Standby(String),
}

/// Tells a directory from a later one that has got its name, and perhaps its inode number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DirectoryIdentity {
    pub number: u64,
    /// In nanoseconds since 1970; zero if the file system does not record it.
    pub born: u64,
}

/// What is known of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyRecord {
    pub handle: String,
    pub marker: CopyMarker,
    /// The quota project of a copy that is set aside.
    pub project: Option<u32>,
    /// When it ceased to be the current copy, in seconds since 1970.
    pub left_at: Option<i64>,
    /// Of a standby: the version of its tree after its last pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tree: Option<ContentId>,
    /// The `StoredCopy::covers_until` of a volume's directory when it was set aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub covers_until: Option<copepod_api::Timestamp>,
}

#[derive(Serialize, Deserialize)]
struct MarkerFile {
    version: u32,
    record: CopyRecord,
    directory: DirectoryIdentity,
    /// Of `.copies/`. If that has changed too, the whole storage was copied to another disk, and the marker holds.
    markers: DirectoryIdentity,
}

impl DirectoryIdentity {
    pub fn of(path: &Path) -> io::Result<DirectoryIdentity> {
        let found = fs::symlink_metadata(path)?;
        let born = found.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
        Ok(DirectoryIdentity { number: found.ino(), born: born.map_or(0, |born| born.as_nanos() as u64) })
    }
}

impl CopyPlace {
    pub fn directory(&self, storage: &Path) -> PathBuf {
        match self {
            CopyPlace::Live(name) => storage.join(name),
            CopyPlace::Old(name) => storage.join(OLD_COPIES).join(name),
            CopyPlace::Standby(name) => storage.join(STANDBYS).join(name),
        }
    }

    fn marker_file(&self, storage: &Path) -> PathBuf {
        storage.join(MARKERS).join(match self {
            CopyPlace::Live(name) => format!("{name}.json"),
            CopyPlace::Old(name) => format!(".old-{name}.json"),
            CopyPlace::Standby(name) => format!(".standby-{name}.json"),
        })
    }

    /// `None` if there is no such directory.
    pub fn read(&self, storage: &Path) -> io::Result<Option<CopyRecord>> {
        let directory = match DirectoryIdentity::of(&self.directory(storage)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            found => found?,
        };
        let path = self.marker_file(storage);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(self.unmarked())),
            text => text.map_err(about(path.display()))?,
        };
        let file = serde_json::from_slice::<MarkerFile>(&text).ok().filter(|file| file.version == VERSION);
        let file = file.ok_or_else(|| {
            io::Error::other(format!(
                "{} is damaged or of a later version; delete it to use the directory without knowing its generation",
                path.display()
            ))
        })?;
        let is_void = file.directory != directory && file.markers == DirectoryIdentity::of(&storage.join(MARKERS))?;
        Ok(Some(if is_void { self.unmarked() } else { file.record }))
    }

    fn unmarked(&self) -> CopyRecord {
        let (handle, role) = match self {
            CopyPlace::Live(name) => (name, CopyRole::Live),
            CopyPlace::Old(name) => (name, CopyRole::Moved),
            CopyPlace::Standby(name) => (name, CopyRole::Standby),
        };
        CopyRecord {
            handle: handle.clone(),
            marker: CopyMarker { role, ..CopyMarker::default() },
            ..CopyRecord::default()
        }
    }

    /// Writes the marker of `directory`, which is at this place or is about to be renamed to it.
    pub fn write(&self, storage: &Path, directory: &Path, record: CopyRecord) -> io::Result<()> {
        create_directories(&storage.join(MARKERS), 0o700)?;
        let file = MarkerFile {
            version: VERSION,
            record,
            directory: DirectoryIdentity::of(directory)?,
            markers: DirectoryIdentity::of(&storage.join(MARKERS))?,
        };
        replace_file(&self.marker_file(storage), &serde_json::to_vec(&file)?, Durability::PowerCuts)
    }

    pub fn forget(&self, storage: &Path) -> io::Result<()> {
        remove_if_exists(&self.marker_file(storage))
    }

    /// The directories of a storage that are copies or snapshots.
    pub fn all(storage: &Path) -> io::Result<Vec<CopyPlace>> {
        let live = directory_names(storage)?.into_iter().map(CopyPlace::Live);
        let standbys = directory_names(&storage.join(STANDBYS))?.into_iter().map(CopyPlace::Standby);
        Ok(live.chain(CopyPlace::all_old(storage)?).chain(standbys).collect())
    }

    pub fn all_old(storage: &Path) -> io::Result<Vec<CopyPlace>> {
        Ok(directory_names(&storage.join(OLD_COPIES))?.into_iter().map(CopyPlace::Old).collect())
    }
}

pub(super) fn directory_names(parent: &Path) -> io::Result<Vec<String>> {
    let entries = entries_if_exists(parent)?.collect::<io::Result<Vec<_>>>()?;
    let directories = entries.into_iter().filter(|entry| entry.path().is_dir());
    let names = directories.filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| !name.starts_with('.') && name != "lost+found").collect())
}
