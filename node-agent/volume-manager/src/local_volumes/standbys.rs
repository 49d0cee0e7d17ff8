//! The standbys that this node keeps of volumes on other nodes. Each is whole at every instant, and those of one round are
//! of one moment.
//!
//! A round is written to a directory of its own, with a *part* for each volume: a whole tree, a spooled pass, or an empty
//! file if only the time changes. One rename commits all parts. Each is then applied and removed, and whoever uses a
//! standby first applies what a crash has left. No lock is held while the network is read, so a round whose leader has died
//! delays no promotion.
//!
//! Passes of a whole tree may arrive before the capture, so that the source has to stage only what changes after them.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use copepod_api::{
    Timestamp,
    standby::{StandbyMember, StandbyMessage},
    volume_copies::{CopyMarker, CopyRole, CopySuccessor, StandbyMarker, StoredCopy},
};
use copepod_archive::{
    ArchiveRecord, DiskSpace, MirrorProgress, ProgressCheck, RoomClaim, ScratchDirectory, SpoolError, VolumeLink,
    about, apply_spool, malformed, receive_pass, remove_tree, spool_pass, tree_version,
};
use copepod_base::{Durability, create_directories, entries_if_exists, lock, replace_file, sync_parent};
use serde::{Deserialize, Serialize};

use super::{
    LocalVolumes, Occupation,
    markers::{CopyPlace, CopyRecord, DirectoryIdentity, STANDBYS},
    quota,
};

/// What begins the names of the directories of rounds, before and after their commit.
const WORK: &str = ".work-";
const COMMITTED: &str = ".committed-";

const ROUND_FILE: &str = ".round.json";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct RoundFile {
    version: u32,
    /// By the handles of the volumes.
    parts: BTreeMap<String, RoundPart>,
}

#[derive(Serialize, Deserialize)]
struct RoundPart {
    /// The pass that it goes on from; `None` for a whole tree.
    base: Option<String>,
    record: CopyRecord,
}

/// Precedes a pass that is sent before the capture. It travels as a `Piece`, because documents are for the leader.
#[derive(Serialize, Deserialize)]
pub(super) struct PassAhead {
    pub handle: String,
    /// How much room the target should claim before it takes the pass.
    pub size: DiskSpace,
}

/// A `Document` of the source.
#[derive(Deserialize)]
#[serde(untagged)]
enum SourceDocument {
    Message(StandbyMessage),
    Progress(#[expect(dead_code, reason = "it is only passed on")] MirrorProgress),
}

/// What the target has of a round that is not committed yet.
struct IncomingRound {
    work: ScratchDirectory,
    room: RoomClaim,
    /// The whole trees that have been begun, each with its quota project.
    trees: BTreeMap<String, Option<u32>>,
}

impl LocalVolumes {
    /// Returns a new name for the files of a round, on either node.
    pub(super) fn work_directory(&self) -> io::Result<PathBuf> {
        create_directories(&self.dir.join(STANDBYS), 0o700)?;
        Ok(self.dir.join(STANDBYS).join(format!("{WORK}{:016x}", rand::random::<u64>())))
    }

    fn rounds(&self, prefix: &str) -> io::Result<Vec<PathBuf>> {
        let entries = entries_if_exists(&self.dir.join(STANDBYS))?.collect::<io::Result<Vec<_>>>()?;
        let named = entries.into_iter().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        Ok(named.map(|entry| entry.path()).collect())
    }

    /// The rounds that an earlier agent did not commit. To be asked before any round begins.
    pub fn abandoned_rounds(&self) -> io::Result<Vec<PathBuf>> {
        self.rounds(WORK)
    }

    /// Applies the rounds that an earlier agent has committed.
    pub fn finish_rounds(&self) -> io::Result<()> {
        for round in self.rounds(COMMITTED)? {
            read_round(&round)?
                .iter()
                .flat_map(|it| it.parts.keys())
                .try_for_each(|it| self.settled(&[it]).map(drop))?;
            remove_if_applied(&round)?;
        }
        Ok(())
    }

    fn occupy_standbys(&self, handles: &[&str]) -> io::Result<Occupation<'_>> {
        handles.iter().try_for_each(|handle| self.path(handle).map(drop))?;
        let names: Vec<String> = handles.iter().map(|handle| format!("{STANDBYS}/{handle}")).collect();
        Ok(self.occupy(&names.iter().map(String::as_str).collect::<Vec<_>>()))
    }

    /// Occupies standbys, once they have all that was committed.
    pub(super) fn settled(&self, handles: &[&str]) -> io::Result<Occupation<'_>> {
        let busy = self.occupy_standbys(handles)?;
        handles.iter().try_for_each(|handle| self.apply_committed(handle))?;
        Ok(busy)
    }

    fn apply_committed(&self, handle: &str) -> io::Result<()> {
        for round in self.rounds(COMMITTED)? {
            let path = round.join(handle);
            if !path.try_exists()? {
                continue;
            }
            let part = read_round(&round)?.and_then(|mut file| file.parts.remove(handle));
            let part = part.ok_or_else(|| malformed(format!("{} is not part of its round", path.display())))?;
            self.apply_part(handle, &path, part).map_err(about(format!("failed to update the standby of {handle}")))?;
            remove_if_applied(&round)?;
        }
        Ok(())
    }

    fn apply_part(&self, handle: &str, path: &Path, RoundPart { base, mut record }: RoundPart) -> io::Result<()> {
        let place = CopyPlace::Standby(handle.to_owned());
        let root = place.directory(&self.dir);
        let Some(base) = base else {
            self.set_standby_aside(handle, record.marker.standby.as_ref())?;
            let renames = lock(&self.renames);
            place.write(&self.dir, path, record.clone())?;
            fs::rename(path, &root)?;
            sync_parent(&root).and_then(|()| sync_parent(path))?;
            drop(renames);
            record.tree = Some(tree_version(&root, &|| Ok(()))?);
            return place.write(&self.dir, &root, record);
        };
        if let Some(before) = place.read(&self.dir)?.filter(|before| pass_of(before) == Some(&base)) {
            record.project = before.project;
            record.tree = before.tree;
            if pass_of(&record) != Some(&base) {
                apply_spool(path, &root)?;
                record.tree = Some(tree_version(&root, &|| Ok(()))?);
            }
            place.write(&self.dir, &root, record)?;
        }
        fs::remove_file(path).and_then(|()| sync_parent(path))
    }

    /// For each volume its standby, if this node has one.
    pub fn standbys(&self, node: &str, handles: &[&str]) -> io::Result<Vec<Option<StoredCopy>>> {
        let _busy = self.settled(handles)?;
        handles.iter().map(|handle| self.describe(node, &CopyPlace::Standby((*handle).to_owned()))).collect()
    }

    /// Takes a round of these volumes from the link, as far as its `End`, and passes the source's messages on. Returns whether the
    /// standbys have it, which they do not if the source has refused.
    pub fn receive_round(
        &self,
        handles: &[&str],
        link: &mut VolumeLink,
        check: ProgressCheck<'_>,
        admit: ProgressCheck<'_>,
    ) -> io::Result<bool> {
        let work = ScratchDirectory::create(self.work_directory()?)?;
        let mut round = IncomingRound { work, room: self.disk.claim(), trees: BTreeMap::new() };
        let Some(members) = self.await_capture(handles, link, &mut round)? else { return Ok(false) };
        if !members.iter().map(|(member, _)| member.handle.as_str()).eq(handles.iter().copied()) {
            return Err(malformed("the source sends other volumes than the leader has named"));
        }
        let mut parts = BTreeMap::new();
        for (member, next) in members {
            let part = self.receive_part(link, &mut round, &member, next, check)?;
            parts.insert(member.handle, part);
        }
        loop {
            match link.reader.read()? {
                ArchiveRecord::End => break,
                record => pass_on(link, record)?,
            }
        }
        link.keep_alive_during(|| {
            let _busy = self.settled(handles)?;
            // A later round may have overtaken this one during the transfer.
            admit()?;

            self.commit_round(round.work.path(), parts)?;
            handles.iter().try_for_each(|handle| self.apply_committed(handle)).map(|()| true)
        })
    }

    /// Takes the passes that come before the capture. `None` if the source has refused.
    fn await_capture(
        &self,
        handles: &[&str],
        link: &mut VolumeLink,
        round: &mut IncomingRound,
    ) -> io::Result<Option<Vec<(StandbyMember, StandbyMarker)>>> {
        loop {
            let record = link.reader.read()?;
            if let ArchiveRecord::Piece(json) = &record {
                let PassAhead { handle, size } = serde_json::from_slice(json)?;
                if !handles.contains(&handle.as_str()) {
                    return Err(malformed("the source sends other volumes than the leader has named"));
                }
                round.room.reserve(size, DiskSpace::default())?;
                self.receive_tree(link, round, &handle)?;
                continue;
            }

            let document = match &record {
                ArchiveRecord::Document(json) => Some(serde_json::from_slice(json)?),
                _ => None,
            };
            pass_on(link, record)?;
            match document {
                Some(SourceDocument::Message(StandbyMessage::Captured(members))) => return Ok(Some(members)),
                Some(SourceDocument::Message(StandbyMessage::Failed(_))) => return Ok(None),
                _ => (),
            }
        }
    }

    /// Takes a pass for the whole tree of a volume. Returns the quota project of that tree.
    fn receive_tree(&self, link: &mut VolumeLink, round: &mut IncomingRound, handle: &str) -> io::Result<Option<u32>> {
        self.path(handle)?;
        let path = round.work.path().join(handle);
        if !round.trees.contains_key(handle) {
            fs::create_dir(&path)?;
            round.trees.insert(handle.to_owned(), self.assign_project(handle, &path)?);
        }

        let first = link.reader.read()?;
        receive_pass(link, first, &path, &round.room)?;
        Ok(round.trees[handle])
    }

    fn receive_part(
        &self,
        link: &mut VolumeLink,
        round: &mut IncomingRound,
        member: &StandbyMember,
        next: StandbyMarker,
        check: ProgressCheck<'_>,
    ) -> io::Result<RoundPart> {
        let handle = member.handle.as_str();
        self.path(handle)?;
        let path = round.work.path().join(handle);
        let base = member.standby.as_ref().map(|standby| standby.pass.clone());
        let mut project = None;
        if let Some(base) = &base {
            link.keep_alive_during(|| self.check_intact(handle, base, check))?;
        }
        match &base {
            Some(base) if *base == next.pass => File::create_new(&path)?.sync_all()?,
            Some(base) => {
                let first = link.reader.read()?;
                let standby = CopyPlace::Standby(handle.to_owned()).directory(&self.dir);
                match spool_pass(link, first, &standby, &path, &round.room) {
                    Err(SpoolError::Io(error)) => return Err(error),
                    Err(damage) => {
                        let _busy = self.settled(&[handle])?;
                        self.mark_damaged(self.standby_at(handle, base)?)?;
                        return Err(malformed(damage.to_string()));
                    }
                    Ok(()) => (),
                }
            }
            None => project = self.receive_tree(link, round, handle)?,
        }
        let left_at = Some(next.taken.as_second());
        let marker = CopyMarker {
            role: CopyRole::Standby,
            generation: Some(next.generation),
            claim: Some(member.claim.clone()),
            standby: Some(next),
            ..CopyMarker::default()
        };
        let record = CopyRecord { handle: handle.to_owned(), marker, project, left_at, ..CopyRecord::default() };
        Ok(RoundPart { base, record })
    }

    /// So that the volume can have its size limit once it is promoted.
    fn assign_project(&self, handle: &str, directory: &Path) -> io::Result<Option<u32>> {
        if !quota::is_enforced(&self.dir) {
            return Ok(None);
        }
        let name = format!("{STANDBYS}-{handle}");
        quota::assign(&self.dir, &name, directory, rand::random)?;
        let project = quota::project(&self.dir, &name)?;
        quota::release(&self.dir, &name).map(|()| project)
    }

    /// The record of a standby whose last pass is `pass`.
    fn standby_at(&self, handle: &str, pass: &str) -> io::Result<CopyRecord> {
        let record = CopyPlace::Standby(handle.to_owned()).read(&self.dir)?;
        let record = record.filter(|record| pass_of(record).is_some_and(|own| own == pass));
        record.ok_or_else(|| io::Error::other(format!("the standby of {handle} has changed during the round")))
    }

    fn check_intact(&self, handle: &str, pass: &str, check: ProgressCheck<'_>) -> io::Result<()> {
        let _busy = self.settled(&[handle])?;
        let record = self.standby_at(handle, pass)?;
        let root = CopyPlace::Standby(handle.to_owned()).directory(&self.dir);
        if record.tree.is_none() || record.tree == Some(tree_version(&root, check)?) {
            return Ok(());
        }
        self.mark_damaged(record)?;
        Err(malformed(format!("the copy is damaged: something else has changed {}", root.display())))
    }

    fn mark_damaged(&self, mut record: CopyRecord) -> io::Result<()> {
        let place = CopyPlace::Standby(record.handle.clone());
        record.marker.standby.iter_mut().for_each(|standby| standby.is_damaged = true);
        place.write(&self.dir, &place.directory(&self.dir), record)
    }

    /// The caller occupies the standbys.
    fn commit_round(&self, work: &Path, parts: BTreeMap<String, RoundPart>) -> io::Result<()> {
        for (handle, part) in &parts {
            let present = match &part.base {
                Some(base) => Some(self.standby_at(handle, base)?),
                None => CopyPlace::Standby(handle.clone()).read(&self.dir)?,
            };
            if present.is_some_and(|present| present.marker.generation > part.record.marker.generation) {
                return Err(io::Error::other(format!("the standby of {handle} is of a later generation")));
            }
            // The volumes of a group are promoted one by one, and the rest must stay of the same moment.
            let own = self.marker(handle)?.filter(|own| own.successor.is_none());
            if own.is_some_and(|own| own.generation > part.record.marker.generation) {
                return Err(io::Error::other(format!("the standby of {handle} has been promoted")));
            }
        }
        let file = serde_json::to_vec(&RoundFile { version: VERSION, parts })?;
        replace_file(&work.join(ROUND_FILE), &file, Durability::PowerCuts)?;
        let committed = work.with_file_name(format!("{COMMITTED}{:016x}", rand::random::<u64>()));
        fs::rename(work, &committed)?;
        sync_parent(&committed)
    }

    /// Makes the standby the directory of its volume, unless that has been done. Returns the generation.
    /// Fails if the standby is older than `taken`.
    pub fn promote(
        &self,
        handle: &str,
        generation: u64,
        taken: Option<Timestamp>,
        admit: ProgressCheck<'_>,
    ) -> io::Result<u64> {
        let _volume = self.occupy(&[handle]);
        let present = self.marker(handle)?.filter(|marker| marker.successor.is_none());
        if let Some(reached) = present.and_then(|marker| marker.generation).filter(|own| *own >= generation) {
            return Ok(reached);
        }
        let _standby = self.settled(&[handle])?;
        admit()?;

        let place = CopyPlace::Standby(handle.to_owned());
        let record = place.read(&self.dir)?.filter(|record| record.marker.standby.is_some());
        let record = record.ok_or_else(|| io::Error::other(format!("it has no standby of {handle}")))?;
        if record.marker.standby.as_ref().map(|standby| standby.taken) < taken {
            return Err(io::Error::other(format!(
                "its standby of {handle} is older than expected, so its disk may have gone back in time; choose a copy \
                 with `copepod volume list` and `copepod volume adopt`, or restore a backup"
            )));
        }

        self.make_way(handle)?;
        let marker = CopyMarker { generation: Some(generation), claim: record.marker.claim, ..CopyMarker::default() };
        self.install(DirectoryIdentity::of(&place.directory(&self.dir))?, handle, marker).map(|()| generation)
    }

    /// A directory of a volume beside its standby is from before an earlier promotion, and has the writes that it lost.
    pub(super) fn make_way(&self, handle: &str) -> io::Result<()> {
        self.set_aside(handle, |record| record.marker.role = CopyRole::Abandoned)
    }

    /// Sets a standby aside for a day, unless it has got a later time than `taken`.
    pub fn drop_standby(&self, handle: &str, taken: Option<Timestamp>, admit: ProgressCheck<'_>) -> io::Result<()> {
        let _busy = self.settled(&[handle])?;
        admit()?;

        let record = CopyPlace::Standby(handle.to_owned()).read(&self.dir)?;
        match record.and_then(|record| record.marker.standby).map(|standby| standby.taken) > taken {
            true => Ok(()),
            false => self.set_standby_aside(handle, None),
        }
    }

    /// One that expires loses its generation, so that it never passes for the copy that it was made from. If `next`, which
    /// takes its place, is of a later generation, it stays for good: the leader would have dropped it if it knew that
    /// its writes exist elsewhere.
    pub(super) fn set_standby_aside(&self, handle: &str, next: Option<&StandbyMarker>) -> io::Result<()> {
        let place = CopyPlace::Standby(handle.to_owned());
        let _renames = lock(&self.renames);
        let Some(mut record) = place.read(&self.dir)? else { return Ok(()) };
        let CopyMarker { claim, standby, generation, .. } = record.marker;
        let as_successor = |it: &StandbyMarker| CopySuccessor { node: it.source.clone(), generation: it.generation };
        let whole = standby.as_ref().filter(|own| own.has_files && !own.is_damaged);
        record.marker = match next.filter(|next| whole.is_some_and(|own| own.generation < next.generation)) {
            Some(next) => {
                let successor = Some(as_successor(next));
                CopyMarker { role: CopyRole::Abandoned, generation, claim, successor, ..CopyMarker::default() }
            }
            None => {
                let successor = standby.as_ref().map(as_successor);
                CopyMarker { role: CopyRole::Replaced, claim, successor, ..CopyMarker::default() }
            }
        };
        self.move_to_old(&place, record)
    }

    /// It needs no room, and so also ends a round that cannot be applied.
    pub(super) fn delete_standby(&self, handle: &str, admit: ProgressCheck<'_>) -> io::Result<()> {
        let _busy = self.occupy_standbys(&[handle])?;
        admit()?;

        let renames = lock(&self.renames);
        self.doom(&CopyPlace::Standby(handle.to_owned()))?;
        drop(renames);
        self.remove_doomed()?;
        self.apply_committed(handle)
    }
}

fn pass_of(record: &CopyRecord) -> Option<&String> {
    record.marker.standby.as_ref().map(|standby| &standby.pass)
}

/// `None` if the round is being removed.
fn read_round(round: &Path) -> io::Result<Option<RoundFile>> {
    let path = round.join(ROUND_FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let file = serde_json::from_slice::<RoundFile>(&text).ok().filter(|file| file.version == VERSION);
    file.map(Some).ok_or_else(|| malformed(format!("{} is damaged or of a later version", path.display())))
}

fn remove_if_applied(round: &Path) -> io::Result<()> {
    let removed = fs::read_dir(round).and_then(|mut entries| {
        let has_parts = entries.any(|entry| entry.is_ok_and(|entry| entry.file_name() != ROUND_FILE));
        if has_parts { Ok(()) } else { remove_tree(round) }
    });
    match removed {
        // Whoever has applied another part was faster.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn pass_on(link: &mut VolumeLink, record: ArchiveRecord) -> io::Result<()> {
    match record {
        ArchiveRecord::Document(_) | ArchiveRecord::Checkpoint => link.send(&record),
        ArchiveRecord::Failed(why) => Err(io::Error::other(why)),
        _ => Err(malformed("a record is out of place")),
    }
}
