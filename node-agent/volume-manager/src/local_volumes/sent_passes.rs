//! What this node remembers of the passes that it has sent to the standby of a volume, in `.outgoing/PV/`.
//!
//! A pass is recorded before the standby may commit it. So after any crash, the manifest of the standby's pass is here, and
//! a standby with a later time than the record shows that this disk has gone back.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
};

use copepod_api::{
    Timestamp,
    volume_copies::{CopyMarker, StandbyMarker},
};
use copepod_archive::{ContentId, MirrorKey, TreeMirror, about, has_files, malformed, remove_tree};
use copepod_base::{AtomicFile, Durability, create_directories, replace_file};
use serde::{Deserialize, Serialize};

use super::{LocalVolumes, Occupation, markers::DirectoryIdentity};

const OUTGOING: &str = ".outgoing";
const RECORD_FILE: &str = "passes.json";
const VERSION: u32 = 1;

/// Beside the pass that a standby has named last. The one before the newest may be that of the standby that is replaced.
const PASSES_KEPT: usize = 2;

#[derive(Serialize, Deserialize)]
pub(super) struct SentPasses {
    version: u32,
    generation: u64,
    pub directory: DirectoryIdentity,
    /// The latest time that was stated to a standby.
    pub newest: Timestamp,
    pub had_files: bool,
    /// The volume was seen without files since the last pass.
    pub was_emptied: bool,
    named: Option<String>,
    /// The oldest first.
    passes: Vec<SentPass>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SentPass {
    /// Also the name of its manifest.
    pub id: String,
    key: MirrorKey,
    /// Of the tree, if all its files were settled.
    pub tree: Option<ContentId>,
}

/// What a round has sent of one volume.
pub(super) struct SentVolume<'a> {
    pub handle: &'a str,
    pub marker: &'a StandbyMarker,
    /// The pass that the standby had.
    pub base: Option<&'a SentPass>,
    pub mirror: &'a TreeMirror,
    pub tree: Option<ContentId>,
    /// The round has found that the volume was emptied, and that this is no reason to refuse.
    pub forgives: bool,
}

impl SentPasses {
    pub fn find(&self, id: &str) -> Option<&SentPass> {
        self.passes.iter().find(|pass| pass.id == id)
    }
}

impl LocalVolumes {
    fn outgoing(&self, handle: &str) -> PathBuf {
        self.dir.join(OUTGOING).join(handle)
    }

    fn occupy_outgoing(&self, handle: &str) -> Occupation<'_> {
        self.occupy(&[&format!("{OUTGOING}/{handle}")])
    }

    fn read_sent(&self, handle: &str) -> io::Result<Option<SentPasses>> {
        let path = self.outgoing(handle).join(RECORD_FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(about(path.display()))?,
        };
        let sent = serde_json::from_slice::<SentPasses>(&text).ok().filter(|sent| sent.version == VERSION);
        sent.map(Some)
            .ok_or_else(|| malformed(format!("{} is damaged or of a later version; delete it", path.display())))
    }

    fn write_sent(&self, handle: &str, sent: &SentPasses) -> io::Result<()> {
        replace_file(&self.outgoing(handle).join(RECORD_FILE), &serde_json::to_vec(sent)?, Durability::PowerCuts)
    }

    /// `None` if nothing was sent in this generation.
    pub(super) fn sent_passes(&self, handle: &str, generation: u64) -> io::Result<Option<SentPasses>> {
        Ok(self.read_sent(handle)?.filter(|sent| sent.generation == generation))
    }

    /// Returns the time of the latest standby whose writes the volume's directory is known to have. Without an intact
    /// record, the result is earlier than any standby.
    pub(super) fn covers_until(&self, handle: &str, marker: &CopyMarker) -> Timestamp {
        match self.sent_passes(handle, marker.generation.unwrap_or(0)) {
            Ok(Some(sent)) if !sent.was_emptied => sent.newest,
            _ => Timestamp::UNIX_EPOCH,
        }
    }

    /// A mirror that goes on after a pass; `None` if its manifest is lost.
    pub(super) fn mirror_after(&self, handle: &str, pass: &SentPass) -> Option<TreeMirror> {
        let manifest = File::open(self.outgoing(handle).join(&pass.id));
        let mirror = manifest.and_then(|file| TreeMirror::resume(&self.dir.join(handle), &self.dir, pass.key, file));
        mirror.inspect_err(|error| tracing::warn!(volume = handle, %error, "the standby gets all files again")).ok()
    }

    pub(super) fn record_sent(&self, volume: &SentVolume<'_>) -> io::Result<()> {
        let SentVolume { handle, marker, .. } = *volume;
        let _busy = self.occupy_outgoing(handle);
        let home = self.outgoing(handle);
        create_directories(&home, 0o700)?;
        let before = self.sent_passes(handle, marker.generation)?;
        let mut sent = SentPasses {
            version: VERSION,
            generation: marker.generation,
            directory: DirectoryIdentity::of(&self.path(handle)?)?,
            newest: before.as_ref().map_or(marker.taken, |before| before.newest.max(marker.taken)),
            had_files: marker.has_files,
            was_emptied: before.as_ref().is_some_and(|before| before.was_emptied && !volume.forgives),
            named: volume.base.map(|base| base.id.clone()).or(before.as_ref().and_then(|before| before.named.clone())),
            passes: before.map(|before| before.passes).unwrap_or_default(),
        };
        if volume.base.is_none_or(|base| base.id != marker.pass) {
            let mut manifest = AtomicFile::create(&home.join(&marker.pass), 0o600)?;
            let key = volume.mirror.save(&mut manifest)?;
            manifest.commit(Durability::PowerCuts)?;
            sent.passes.push(SentPass { id: marker.pass.clone(), key, tree: volume.tree });
        }
        let newest = sent.passes.split_off(sent.passes.len().saturating_sub(PASSES_KEPT));
        sent.passes.retain(|pass| Some(&pass.id) == sent.named.as_ref());
        sent.passes.extend(newest);
        self.write_sent(handle, &sent)?;
        for entry in fs::read_dir(&home)? {
            let name = entry?.file_name();
            if name != RECORD_FILE && sent.find(&name.to_string_lossy()).is_none() {
                fs::remove_file(home.join(name))?;
            }
        }
        Ok(())
    }

    /// Records that a volume with a standby has lost all its files, if it has. A database that starts on it creates
    /// new ones, and those must not replace the standby's.
    pub(super) fn note_if_emptied(&self, handle: &str) -> io::Result<()> {
        let had_files = |sent: &SentPasses| sent.had_files && !sent.was_emptied;
        if !self.read_sent(handle)?.is_some_and(|sent| had_files(&sent)) || has_files(&self.path(handle)?)? {
            return Ok(());
        }
        self.note_emptied(handle)
    }

    pub(super) fn note_emptied(&self, handle: &str) -> io::Result<()> {
        let _busy = self.occupy_outgoing(handle);
        match self.read_sent(handle)? {
            Some(sent) => self.write_sent(handle, &SentPasses { was_emptied: true, ..sent }),
            None => Ok(()),
        }
    }

    pub(super) fn forget_sent(&self, handle: &str) -> io::Result<()> {
        remove_tree(&self.outgoing(handle))
    }
}
