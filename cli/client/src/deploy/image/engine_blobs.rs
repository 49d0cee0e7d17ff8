//! Remembers the digests under which this machine's engines have exported layers.
//!
//! A node compresses a rebuilt layer itself, so its inventory does not have the engine's digest. Without that digest,
//! each later build would export the unchanged layer again. The file only saves time, so it may be lost at any moment.

use std::{
    fs,
    io::{self, Write},
    path::PathBuf,
};

use copepod_oci::{Digest, Layer};
use tempfile::NamedTempFile;
use tracing::debug;

/// Enough for the current images of dozens of projects.
const ENTRIES_MAX: usize = 1_000;

const FILE: &str = "blobs";

#[derive(Default)]
pub struct EngineBlobs {
    directory: Option<PathBuf>,
    /// Each layer's `diff_id` and blob, beginning with the most recently exported.
    entries: Vec<(Digest, Digest)>,
}

impl EngineBlobs {
    pub fn read(directory: PathBuf) -> EngineBlobs {
        let text = fs::read_to_string(directory.join(FILE)).unwrap_or_default();
        let entry = |line: &str| {
            let (diff_id, blob) = line.split_once(' ')?;
            Some((diff_id.parse().ok()?, blob.parse().ok()?))
        };
        EngineBlobs { directory: Some(directory), entries: text.lines().filter_map(entry).collect() }
    }

    pub fn of<'a>(&'a self, diff_id: &'a Digest) -> impl Iterator<Item = &'a Digest> {
        self.entries.iter().filter(move |(known, _)| known == diff_id).map(|(_, blob)| blob)
    }

    pub fn remember(&mut self, layers: &[Layer]) {
        for layer in layers.iter().filter(|layer| layer.blob != layer.diff_id) {
            let entry = (layer.diff_id.clone(), layer.blob.clone());
            self.entries.retain(|known| *known != entry);
            self.entries.insert(0, entry);
        }
        self.entries.truncate(ENTRIES_MAX);

        if let Err(error) = self.save() {
            debug!(%error, "failed to save the digests of exported layers");
        }
    }

    fn save(&self) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let lines: Vec<String> = self.entries.iter().map(|(diff_id, blob)| format!("{diff_id} {blob}\n")).collect();

        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(lines.concat().as_bytes())?;
        file.persist(directory.join(FILE))?;
        Ok(())
    }
}
