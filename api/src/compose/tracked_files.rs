//! The files that Git tracks in a bind mount that has a PVC.
//!
//! These files belong to a release, but containers write to the same volume, and no client takes part in an automatic
//! rollback. So the release carries them in Secrets, and the node updates the volume before a container starts. To tell
//! an outdated file from one that a container has written, the node also gets `FileVersions`, which `apply` extends
//! before each release and which a rollback leaves alone.

use std::collections::BTreeSet;

use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};

use super::file_transfer::{SentDigest, SentKind};

/// Followed by the name of a PVC's volume: the name of a projected volume that no container mounts. Its sources are the
/// parts of the `TrackedFiles`, and last the `FileVersions`.
pub const TRACKED_ANNOTATION_PREFIX: &str = "tracked.compose.copepod.io/";

/// The key of the data in all of these Secrets.
pub const TRACKED_KEY: &str = "files";

/// The maximum number of tracked files in a mount, and how much content a release carries for all mounts together.
pub const TRACKED_FILES_MAX: usize = 10_000;
pub const TRACKED_BYTES_MAX: usize = 4 << 20;

/// The maximum number of Secrets with the tracked files of one PVC.
pub const TRACKED_PARTS_MAX: usize = 16;

const VERSIONS_SUFFIX: &str = ".file-versions";

/// How many versions of one file are remembered.
const VERSIONS_PER_FILE_MAX: usize = 100;

/// The tracked files of a mount, in the order of their paths.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrackedFiles(pub Vec<TrackedFile>);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrackedFile {
    /// The path in the volume, with slashes.
    pub path: String,
    pub kind: SentKind,
    pub mode: u32,
    pub version: FileVersion,
    /// This is `None` if the release has no room for it. `apply` then uploads the file itself.
    pub content: Option<ByteString>,
}

/// The first half of a `SentDigest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion(u64);

/// The versions of tracked files that a release may replace or remove. Only files that have changed are listed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FileVersions {
    /// The paths and their versions. The most recent ones come last.
    pub changed: Vec<(String, Vec<FileVersion>)>,
    /// The paths of the last apply. They outlast `copepod delete`, which deletes the `TrackedFiles`.
    pub applied: BTreeSet<String>,
    /// The digest of that apply's files, and the paths that it changes. It has compared those with the volume.
    pub checked: Option<(SentDigest, BTreeSet<String>)>,
    /// The files that a rollback must not remove, because they are older than their release or too large for it.
    pub kept: BTreeSet<String>,
}

impl From<SentDigest> for FileVersion {
    fn from(digest: SentDigest) -> FileVersion {
        FileVersion(u128::from_le_bytes(digest.0) as u64)
    }
}

impl TrackedFile {
    /// Returns what Git records about the file.
    pub fn identity(&self) -> (FileVersion, bool) {
        (self.version, self.mode & 0o100 != 0)
    }
}

impl TrackedFiles {
    /// Returns the name of one of the Secrets with the tracked files of a PVC.
    pub fn secret_name(claim: &str, part: usize) -> String {
        format!("{claim}.tracked-files.{part}")
    }

    pub fn get(&self, path: &str) -> Option<&TrackedFile> {
        let position = self.0.binary_search_by(|file| file.path.as_str().cmp(path)).ok()?;
        self.0.get(position)
    }

    /// Returns the files at and below a path. The empty path is the volume itself.
    pub fn below<'a>(&'a self, top: &'a str) -> impl Iterator<Item = &'a TrackedFile> {
        self.0.iter().filter(move |file| {
            top.is_empty() || file.path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }

    /// Returns a digest that changes when a file at or below a path does.
    pub fn digest_below(&self, top: &str) -> SentDigest {
        let mut listing = String::new();
        for file in self.below(top) {
            let (FileVersion(version), is_executable) = file.identity();
            listing.push_str(&format!("{version} {is_executable} {}\0", file.path));
        }
        SentDigest::of(SentKind::Directory, listing.as_bytes())
    }
}

impl FileVersions {
    pub fn secret_name(claim: &str) -> String {
        format!("{claim}{VERSIONS_SUFFIX}")
    }

    pub fn is_secret_name(name: &str) -> bool {
        name.ends_with(VERSIONS_SUFFIX)
    }

    /// Adds the most recent versions of a file to its earlier ones.
    pub fn merged(earlier: &[FileVersion], recent: impl IntoIterator<Item = FileVersion>) -> Vec<FileVersion> {
        let mut versions = earlier.to_vec();
        for version in recent {
            versions.retain(|other| *other != version);
            versions.push(version);
        }
        versions.split_off(versions.len().saturating_sub(VERSIONS_PER_FILE_MAX))
    }
}
