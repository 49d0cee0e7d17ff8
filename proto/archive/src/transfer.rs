//! A node's side of saving and restoring a volume. The two sides take turns, so neither waits while the other does.
//!
//! | | the client | the node |
//! |---|---|---|
//! | both begin | | a `Document` with its name |
//! | save | a `Document` with the companions it wants; `Known` records and `End` for each volume | for each volume the tree and `End`; a `Checkpoint` while it is busy |
//! | with `deduplicates` | | before any tree, for each volume the data of its settled files and `End` |
//! | restore | the tree with a `Checkpoint` now and then, `End` | each `Checkpoint`, then a `Document` with the totals |
//!
//! `Failed` may stand for whatever the node would say next.
//!
//! A file that is sent ahead is its chunks, and then a `Known` record with its fingerprint, or an empty one if it changed
//! meanwhile. The tree refers to it as to a file of the backup before.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use copepod_api::{Gate, standby::StandbyRound};
use serde::{Deserialize, Serialize};

use crate::{
    ArchiveRecord, CHUNKS_MAX, DiskSpace, ENTRIES_MAX, RecordVerifier, RoomClaim, TreeExtractor, VolumeLink, about,
    is_vacant, malformed,
    sender::{KnownIds, TreeSender},
    space_of_record,
    walk::walk,
};

/// What a server asks of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeTransfer {
    pub namespace: String,
    pub claim: String,
    pub place: VolumePlace,
    pub operation: VolumeOperation,
    /// The volumes on that node that share a pod with this one, directly or through another of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<CompanionVolume>,
    /// The size of the volumes that a move brings, for which the target claims room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<DiskSpace>,
}

/// A claim of the same namespace that can be saved at the same moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompanionVolume {
    pub claim: String,
    pub uid: String,
    pub place: VolumePlace,
}

/// A copy of the directory of a claim in the transfer's namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryCopy {
    pub claim: String,
    pub from: String,
    pub to: String,
}

/// A `NodeGreeting` at the start of a save.
#[derive(Serialize, Deserialize)]
pub struct SaveGreeting {
    pub node: String,
    /// The uids of the claims that it offers to save too.
    pub companions: Vec<String>,
    /// Repeats `deduplicates` for `Gate::ImpliedCapabilities`.
    #[serde(default)]
    pub sends_ahead: bool,
}

/// What a node reports about time while it saves volumes.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SaveTimes {
    /// How long hooks have taken since the last such document.
    #[serde(rename = "millis")]
    pub hook_millis: u64,
    /// How long after the client's answer to the greeting the volumes were captured. The node's clock may be wrong, so
    /// this is no date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captured_after_millis: Option<u64>,
    /// How long the capture paused the volumes' pods, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_millis: Option<u64>,
}

/// What a node says first.
#[derive(Serialize, Deserialize)]
pub struct NodeGreeting {
    pub node: String,
}

/// A `NodeGreeting` at the start of a restore.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreGreeting {
    pub node: String,
    /// Repeats `RestoreOptions::discards` for `Gate::ImpliedCapabilities`.
    #[serde(default)]
    pub discards: bool,
    /// Whether the node will do what `RestoreOptions::staged_for` asks.
    #[serde(default)]
    pub stages: bool,
    /// How much more of the node's own disk is in use after the restore. `None` for a volume on another file system.
    #[serde(default)]
    pub growth: Option<DiskSpace>,
}

/// A node's answer to `VolumeOperation::Room`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRoom {
    #[serde(flatten)]
    pub room: DiskSpace,
    /// Only sent, for `Gate::ImpliedCapabilities`.
    #[serde(default)]
    pub takes_ahead: bool,
}

/// A node's answer to `VolumeOperation::Inspect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HostPathState {
    Missing,
    /// A socket, a device or a directory of the system, which is neither saved nor replaced.
    System,
    Files(HostPathFiles),
}

/// A host path that is a directory or a regular file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostPathFiles {
    /// The path without symbolic links.
    pub real_path: PathBuf,
    /// The mount points within it, whose files are not saved with it.
    pub mounts: Vec<PathBuf>,
    pub is_file: bool,
    pub is_empty: bool,
    /// The namespace, project and name of each Compose service that has a pod running on it.
    pub users: BTreeSet<[String; 3]>,
}

/// What the source of a round reads first.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RoundRequest {
    #[serde(flatten)]
    pub round: StandbyRound,
    /// The standby is new, so its files may be sent ahead of their capture.
    #[serde(default)]
    pub takes_ahead: bool,
}

/// Where the files of a volume are on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VolumePlace {
    /// The directory of a volume of the local class.
    Local { handle: String },
    /// A directory of the machine.
    Path { path: String },
    /// A directory or file of the machine that Compose services mount without a PVC. The tree of a file has only that file.
    HostPath { path: String, is_file: bool },
    /// A mount below the directory of a pod.
    Mounted { pod: String, path: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VolumeOperation {
    /// Sends the volume and the companions that the client chooses, and `SaveTimes` with the time of their capture.
    Save {
        /// A chunk that has been sent is only named from then on. The data of files comes before their tree is
        /// captured, so that they need no copy on the node.
        deduplicates: bool,
        /// How long the hooks may take in all. With it, the node sends `SaveTimes` whenever some have run.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hook_millis: Option<u64>,
        /// This and the next two fields are only sent, for `Gate::ImpliedCapabilities`.
        #[serde(default)]
        together: bool,
        #[serde(default)]
        takes_ahead: bool,
        #[serde(default)]
        takes_time: bool,
    },
    /// Runs the pre hooks of the claim's pods and greets. Their post hooks run when the link ends.
    RunHooks,
    /// The same with a limit on their time.
    RunHooksWithin {
        millis: u64,
    },
    Restore(RestoreOptions),
    /// Makes a local directory as a copy of another, which is that of the claim. The node greets when it is done.
    Copy {
        from: String,
        is_volume: bool,
        /// Further copies of the same moment. Only previews have them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        others: Vec<DirectoryCopy>,
        /// The copies are for a preview. They must not cost other data its room, and only a user repeats them.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_for_preview: bool,
    },
    /// Removes a local directory, and greets when it is done.
    Remove,
    /// The node answers with the `DiskSpace` that a local volume takes.
    Measure,
    /// The node answers with the `NodeRoom` that it has for more volumes.
    Room,
    /// Sends a pass of a mirror of the volume and its companions for each `Document` that says whether it is the last.
    /// A pass ends with `Checkpoint`, the last one with `End`.
    MoveOut,
    /// Takes those passes, and answers each end with the same record. By `End` it has created the directories.
    MoveIn,
    /// Reads a `RoundRequest`, captures the volume and its companions, and sends `StandbyMessage`s, the trees and `End`.
    StandbyOut,
    /// Takes that, and answers with `End` once the standbys have it.
    StandbyIn,
    /// The node greets if it does not have the directory of a local volume.
    ConfirmAbsent,
    /// A `Document` with an order about the node's copies follows, and the node answers with one. It sends a
    /// `Checkpoint` now and then while it is busy.
    Order,
    /// The same for a `Document` with images that the node is to pull.
    PullImages,
    /// The node answers with the `HostPathState` of a `VolumePlace::HostPath`.
    Inspect,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreOptions {
    /// Files that are there may be replaced.
    pub overwrite: bool,
    /// Pods may be using the volume.
    pub in_use: bool,
    /// The node only says whether it would.
    pub check: bool,
    /// The size of the data, as far as it is known.
    pub n_bytes: u64,
    /// The number of files, as far as it is known.
    #[serde(default)]
    pub n_files: u64,
    /// The files that are there are deleted when the first record arrives, to make room.
    #[serde(default)]
    pub discards: bool,
    /// The generation of the restored copy of a local volume. The server sets it.
    #[serde(default)]
    pub generation: u64,
    /// The name of an operation. If the node can, it leaves the volume alone, and keeps the files aside until that
    /// operation has them installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged_for: Option<String>,
}

impl VolumeOperation {
    pub fn save(deduplicates: bool, hook_millis: Option<u64>) -> VolumeOperation {
        let announces = Gate::ImpliedCapabilities.is_needed();
        VolumeOperation::Save {
            deduplicates,
            hook_millis,
            together: announces,
            takes_ahead: announces && deduplicates,
            takes_time: announces,
        }
    }
}

impl RestoreOptions {
    pub fn size(&self) -> DiskSpace {
        DiskSpace { n_bytes: self.n_bytes, n_files: self.n_files }
    }

    pub fn with_size(self, size: DiskSpace) -> RestoreOptions {
        RestoreOptions { n_bytes: size.n_bytes, n_files: size.n_files, ..self }
    }
}

/// Sends the tree at `root` as it finds it, with no snapshot and no verdict. Every file gets a fingerprint, however
/// recently it was changed, so this is only for tests that play a node.
pub fn send_tree(root: &Path, link: &mut VolumeLink, known: KnownIds, deduplicates: bool) -> io::Result<()> {
    let mut sender = TreeSender::new(link, known, deduplicates)?;
    walk(root, i64::MAX, &mut |record, file| sender.send(record, file))?;
    sender.finish()?;
    link.send(&ArchiveRecord::End)
}

/// The chunks and fingerprints that the other side has of one volume.
pub fn read_known(link: &mut VolumeLink) -> io::Result<KnownIds> {
    let known = KnownIds::default();
    let mut n_ids = 0;
    loop {
        match link.reader.read()? {
            ArchiveRecord::Known(ids) if n_ids <= ENTRIES_MAX + CHUNKS_MAX => {
                n_ids += ids.len() as u64;
                ids.into_iter().for_each(|id| _ = known.insert(id));
            }
            ArchiveRecord::End => return Ok(known),
            _ => return Err(malformed("a record is out of place")),
        }
    }
}

/// Refuses a restore into `root`, which need not exist, that would replace files unasked.
pub fn check_overwrite(root: &Path, options: &RestoreOptions) -> io::Result<()> {
    if root.exists() && !options.overwrite && (root.is_file() || !is_vacant(root).map_err(about(root.display()))?) {
        let advice = "to replace them, add --overwrite; to keep them, choose another directory with --to-directory";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{} has files; {advice}", root.display())));
    }
    Ok(())
}

/// Takes a tree from the link, to be committed. `begin` is called when its first record has arrived.
pub fn receive_tree(
    link: &mut VolumeLink,
    room: &RoomClaim,
    begin: impl FnOnce() -> io::Result<TreeExtractor>,
) -> io::Result<TreeExtractor> {
    link.give_way_for(room);
    let mut first = Some(link.reader.read()?);
    let mut extractor = begin();
    let mut verifier = RecordVerifier::unpacking()?;
    loop {
        let (record, data) = verifier.read(&mut || first.take().map_or_else(|| link.reader.read(), Ok))?;
        if let Ok(writing) = &mut extractor {
            if record == ArchiveRecord::Checkpoint {
                link.send(&record)?;
                continue;
            }
            match room.spend(space_of_record(&record)).and_then(|()| writing.write_unpacked(&record, data)) {
                Ok(true) => (),
                Ok(false) => return extractor,
                Err(error) => extractor = Err(error),
            }
        }
        // Only now does the other side listen for what has failed.
        if matches!(record, ArchiveRecord::Checkpoint | ArchiveRecord::End) {
            return extractor;
        }
    }
}
