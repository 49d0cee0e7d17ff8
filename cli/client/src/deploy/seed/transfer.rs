//! The transfer of one local directory or file to its PVC: what has changed, and sending it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use copepod_api::{
    compose::{
        file_transfer::{FileReply, FileRequest, FileWrite, SentDigest, SentKind},
        tracked_files::FileVersions,
    },
    hazards::{Hazard, HazardKind},
};
use copepod_compose::{ComposeSeed, SeedKind, with_slashes};
use copepod_project::{plan::KEEP_IGNORED_FILES, senders::Deployer};
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use super::{
    decision::{self, FileConflict, FileHistory, FileVerdict},
    local::{LocalEntry, LocalTree},
    receiver::{OutgoingRequest, ReceiverPod},
    record::{self, RECORD_ENTRIES_MAX, RecordKind, SentEntry, SentRecord, path_key},
    report::LISTED_MAX,
    tracked::{self, TrackedConflict, TrackedUpdate},
    written,
};
use crate::{
    connection::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    os::{self, git_command},
    output::{abridged, plain, with_progress},
};

const MAKE_READABLE: &str = "make the files readable, or move them out of the project if the PVC already has them";

pub struct SeedTransfer<'a> {
    pub seed: &'a ComposeSeed,
    pub namespace: String,
    secrets: Api<'a>,
    pub tree: LocalTree,
    pub record: SentRecord,
    /// The changes that belong to the release.
    pub tracked: TrackedUpdate,
    /// The other entries that differ from the record. After the transfer, the entries that were written.
    pub changed: Vec<LocalEntry>,
    /// How many entries of a mirror no longer exist locally.
    pub n_removed: usize,
    pub conflicts: BTreeMap<FileConflict, Vec<PathBuf>>,
    /// The paths in the volume that an earlier apply has sent, and that are now left out.
    pub no_longer_sent: Vec<String>,
}

impl<'a> SeedTransfer<'a> {
    /// Compares the local files with the record, and changes nothing. Fails if changes would be left out, and returns
    /// `None` if there are no local files and the user may not read the record.
    pub async fn prepare(
        client: &'a Client,
        namespace: &str,
        seed: &'a ComposeSeed,
        deployer: &Deployer,
    ) -> CliResult<Option<Self>> {
        let secrets = client.api::<Secret>(namespace);
        let shown = seed.directory.display();
        let destination = format!("{} {namespace} {}", client.cluster().await.name_or_address(), seed.claim);
        let (owned, deployer) = (seed.clone(), deployer.clone());
        let reading =
            copepod_base::task::blocking("local files", move || LocalTree::read(&owned, &destination, &deployer));
        let tree = with_progress(|| format!("reading {shown}"), reading).await.context(&shown)??;

        let mut record = SentRecord::default();
        if seed.is_new {
            record.kind = RecordKind::Complete;
        } else {
            record = match SentRecord::read(&secrets, &seed.claim).await {
                Err(error) if error.is_forbidden() && tree.entries.is_empty() && tree.unreadable.is_empty() => {
                    return Ok(None);
                }
                Err(error) if error.is_forbidden() => {
                    return Err(CliError::new(format!("cannot send the changes in {shown}: {}", error.message))
                        .hint("nothing was changed; uploads need the role `edit`"));
                }
                other => other?,
            };
        }

        let mut transfer = SeedTransfer {
            seed,
            namespace: namespace.to_owned(),
            secrets,
            tree,
            record,
            tracked: TrackedUpdate::default(),
            changed: Vec::new(),
            n_removed: 0,
            conflicts: BTreeMap::new(),
            no_longer_sent: Vec::new(),
        };
        let released = transfer.compare_tracked().await?;
        transfer.check_readable()?;

        let n_entries = transfer.tree.entries.len().max(transfer.record.n_entries());
        if !transfer.is_exact() && transfer.has_files() && n_entries > RECORD_ENTRIES_MAX {
            let why = format!("it exceeds {RECORD_ENTRIES_MAX} files");
            return Err(CliError::new(format!("cannot send the changes in {shown}, because {why}")).hint(
                "nothing was changed; move the untracked files out of the project, and send \
                 later changes with `copepod cp`",
            ));
        }

        transfer.compare(&released);
        transfer.find_no_longer_sent();
        Ok(Some(transfer))
    }

    /// Returns the PVC as the subject of a hazard.
    pub fn subject(&self) -> String {
        format!("{}/{}", self.namespace, self.seed.claim)
    }

    pub fn has_files(&self) -> bool {
        !self.tree.entries.is_empty()
    }

    pub fn needs_pod(&self) -> bool {
        // An empty directory that belongs to somebody else was prepared for the user of an image.
        let owner = self.tree.root.as_ref().and_then(|root| root.owner).map(|(user, _)| user);
        let has_user = self.seed.has_user || owner.is_some_and(|user| user != 0 && Some(user) != os::user_id());
        let needs_owner = self.seed.is_new && !self.seed.is_overlay && has_user;
        let has_uploads = self.needs_check() && self.tracked.changes.iter().any(|change| change.is_uploaded);
        let has_changes = !self.changed.is_empty() || self.n_removed > 0 || self.seed.is_overlay && self.needs_check();
        needs_owner || has_uploads || has_changes || self.unreadable_to_send().is_some()
    }

    /// Returns whether the release changes files that a container may have changed too.
    pub fn needs_check(&self) -> bool {
        (!self.is_exact() || self.seed.is_overlay) && !self.tracked.changes.is_empty()
    }

    /// Returns a hazard if the release would replace or remove what a container has written.
    pub async fn check(&mut self, pod: &ReceiverPod<'_>) -> CliResult<Option<Hazard>> {
        let paths = self.tracked.inspected();
        let found = self.inspect(pod, paths.iter().map(String::as_bytes)).await?;
        let conflicts = self.tracked.compare(&paths.into_iter().zip(found).collect());
        self.tracked.checked = self.seed.tracked.as_ref().map(|seed| seed.files.digest_below(""));
        // What the parent's containers have written stays in the parent.
        if conflicts.is_empty() || self.seed.is_overlay {
            return Ok(None);
        }

        let target = &self.seed.copy_target;
        if let Some((path, _)) = conflicts.iter().find(|(_, conflict)| *conflict == TrackedConflict::NotReplaceable) {
            let why = "it is a directory or a special file, is being written to, or is below a symlink";
            return Err(CliError::new(format!("{} in {target} cannot be replaced, because {why}", plain(path)))
                .hint("nothing was changed; stop the service, or remove what is in the way with `copepod exec`"));
        }

        let mut what = target.clone();
        if self.seed.file_name.is_none() {
            what = format!("{} in {target}", abridged(conflicts.iter().map(|(path, _)| plain(path)), LISTED_MAX));
        }
        self.record.set_written();

        let effect = format!("overwrite what a container has changed: {what}");
        let fix = "revert your change, or first save the container's version with `copepod cp`";
        Ok(Some(Hazard::new(HazardKind::LosesWrites, self.subject(), effect).with_fix(fix)))
    }

    /// Returns the hazards of making a large read-only copy equal to the local files.
    pub fn mirror_hazards(&self) -> Vec<Hazard> {
        if self.seed.kind != SeedKind::Mirror {
            return Vec::new();
        }

        let mut hazards = Vec::from_iter(self.replacement(self.changed.iter()));
        if self.has_files() && !self.no_longer_sent.is_empty() {
            let paths = abridged(self.no_longer_sent.iter().map(|path| plain(path)), LISTED_MAX);
            let effect = format!("remove from {} the files that Git ignores: {paths}", self.seed.copy_target);
            hazards.push(Hazard::new(HazardKind::LosesWrites, self.subject(), effect).with_fix(KEEP_IGNORED_FILES));
        }
        hazards
    }

    /// Returns what `check_replacements` finds if no container has changed the files.
    pub fn possible_replacement(&self) -> Option<Hazard> {
        self.replacement(self.changed.iter().filter(|entry| !self.is_exact() && !self.withholds(entry)))
    }

    /// Returns a hazard if untracked files would replace the versions that somebody else has sent.
    pub async fn check_replacements(&mut self, pod: &ReceiverPod<'_>) -> CliResult<Option<Hazard>> {
        let verdicts = self.verdicts(pod).await?;
        let sent = self.changed.iter().zip(verdicts).filter(|(_, verdict)| matches!(verdict, FileVerdict::Send { .. }));
        Ok(self.replacement(sent.map(|(entry, _)| entry)))
    }

    /// Returns the versions of tracked files that the release may replace, unless the stored ones stay as they are.
    pub fn next_versions(&self) -> CliResult<Option<FileVersions>> {
        if self.seed.tracked.is_none() {
            return Ok(None);
        }

        let next = self.tracked.versions().ok_or_else(|| {
            CliError::new(format!("one release cannot change so many files in {}", self.seed.directory.display()))
                .hint("apply the change in several steps, or add the files to the image")
        })?;
        Ok(Some(next).filter(|next| *next != self.tracked.known))
    }

    /// Returns whether a changed file is known to stay on this machine.
    pub fn withholds(&self, entry: &LocalEntry) -> bool {
        entry.is_ignored && self.record.was_written()
    }

    /// Sends the changes if there are any, and saves the record. `claim` is the live PVC.
    pub async fn send(&mut self, pod: &ReceiverPod<'_>, claim: &Value) -> CliResult {
        let sent = if !self.needs_pod() {
            Ok(())
        } else if self.is_exact() {
            self.replace(pod, claim).await
        } else {
            self.merge(pod).await
        };
        if sent.is_ok() && !self.is_exact() {
            self.record_tracked();
        }

        // A first record must be complete, or files that a container deleted would look new.
        if sent.is_err() && !self.record.is_stored() {
            return sent;
        }

        // Files that arrived before a failure are recorded too.
        sent.and(self.save_record(claim).await)
    }

    /// Saves the record and the local index, if later applies need them. `claim` is the live PVC.
    pub async fn save_record(&mut self, claim: &Value) -> CliResult {
        if self.seed.kind == SeedKind::Once {
            return Ok(());
        }

        self.record.save(&self.secrets, claim).await?;
        if let Err(error) = self.tree.save_index(&self.record) {
            eprintln!("warning: failed to save the index of sent files: {}", plain(&error.message));
        }
        Ok(())
    }

    /// Returns whether the volume is made equal to the local files, because no container has written to it.
    pub fn is_exact(&self) -> bool {
        self.seed.is_new || self.seed.kind == SeedKind::Mirror
    }

    fn history(&self) -> FileHistory<'_> {
        FileHistory { record: &self.record, sender: &self.tree.sender, was_applied: self.tree.was_applied() }
    }

    fn replacement<'e>(&self, sent: impl Iterator<Item = &'e LocalEntry>) -> Option<Hazard> {
        let history = self.history();
        let replacing = sent.filter(|entry| history.replaces_other_version(entry));
        let paths = Vec::from_iter(replacing.map(|entry| entry.source.as_path()));
        if paths.is_empty() {
            return None;
        }

        let what = format!("files for {} ({})", self.seed.copy_target, self.listed(paths));
        Some(self.tree.sender.hazard(self.subject(), &what))
    }

    /// Finds the paths that were sent before they were left out. A writable volume keeps them, so its record notes that
    /// they have been reported.
    fn find_no_longer_sent(&mut self) {
        let Some(root) = &self.tree.root else { return };
        for path in self.tree.left_out.iter().filter_map(|path| path.strip_prefix(&root.source).ok()) {
            let path = with_slashes(path);
            let reported = path_key(format!("\0{path}").as_bytes());
            let was_sent = self.record.get(path_key(path.as_bytes())).is_some_and(|sent| sent != SentEntry::default());
            let is_mounted_over = self.seed.mount_points.contains(&path);
            if !was_sent || is_mounted_over || self.record.get(reported).is_some() {
                continue;
            }

            if self.seed.kind == SeedKind::Writable {
                self.record.set(reported, SentEntry::default());
            }
            self.no_longer_sent.push(path);
        }
    }

    fn check_readable(&self) -> CliResult {
        let Some(first) = self.tree.unreadable.first() else { return Ok(()) };
        let hint = if self.is_exact() {
            "Docker's data often belongs to another user, so stop its containers and run this apply once with \
             `sudo copepod --kubeconfig FILE`"
        } else {
            MAKE_READABLE
        };
        Err(CliError::new(format!("cannot read {first}")).hint(format!("nothing was changed; {hint}")))
    }

    /// Returns an unreadable path that Git ignores, unless a container is known to have written to the volume. After
    /// that, such a path is not sent anyway.
    fn unreadable_to_send(&self) -> Option<&String> {
        self.tree.unreadable_ignored.first().filter(|_| !self.record.was_written())
    }

    /// Finds the changes of tracked files. Returns the keys of the files and directories that the release takes care of.
    async fn compare_tracked(&mut self) -> CliResult<BTreeSet<u64>> {
        let Some(seed) = &self.seed.tracked else { return Ok(BTreeSet::new()) };
        // Without any record, a file that differs may have changed on either side.
        if !self.seed.is_overlay && (self.seed.is_new || seed.released.is_none() && !self.record.is_stored()) {
            self.tracked = TrackedUpdate::first(seed);
            return Ok(BTreeSet::new());
        }

        let known = record::read_versions(&self.secrets, &self.seed.claim).await?;
        self.tracked = if self.seed.is_overlay {
            TrackedUpdate::overlay(seed, &self.tree.entries, known)
        } else {
            TrackedUpdate::of(seed, &self.tree.entries, &self.record, known)
        };

        let removed: Vec<&str> = self.tracked.removed().collect();
        if !removed.is_empty() && self.seed.file_name.is_none() {
            self.tracked.keep(git_command::ignored(&self.seed.directory, &removed).unwrap_or_default());
        }

        let paths = seed.files.0.iter().flat_map(|file| tracked::parents(&file.path).chain([&*file.path]));
        Ok(paths.map(|path| path_key(path.as_bytes())).collect())
    }

    fn record_tracked(&mut self) {
        for change in &self.tracked.changes {
            let sent = change.entry.as_ref().map(|entry| recorded(entry, self.tree.sender.mark));
            self.record.set(path_key(change.path.as_bytes()), sent.unwrap_or_default());
        }
    }

    fn compare(&mut self, released: &BTreeSet<u64>) {
        if self.is_exact() {
            let mut n_known = 0;
            for entry in &self.tree.entries {
                let sent = self.record.get(entry.key);
                n_known += usize::from(sent.is_some());
                if sent.is_none_or(|sent| sent.digest != entry.facts.digest || sent.mode != entry.mode) {
                    self.changed.push(entry.clone());
                }
            }
            // A checkout without the files deletes nothing.
            if self.has_files() {
                self.n_removed = self.record.n_entries().saturating_sub(n_known);
            }
            return;
        }

        let history = self.history();
        let others = self.tree.entries.iter().filter(|entry| !released.contains(&entry.key));
        let changed: Vec<_> = others.filter(|entry| history.has_changed(entry)).cloned().collect();
        for entry in changed {
            if entry.is_database {
                self.note_conflict(
                    &entry,
                    if entry.is_ignored { FileConflict::Ignored } else { FileConflict::Database },
                );
            } else {
                self.changed.push(entry);
            }
        }
    }

    async fn replace(&mut self, pod: &ReceiverPod<'_>, claim: &Value) -> CliResult {
        // A file that stays as it is keeps its sender.
        let next = self.tree.entries.iter().map(|entry| {
            let unchanged = self.record.get(entry.key).filter(|sent| sent.digest == entry.facts.digest);
            (entry.key, recorded(entry, unchanged.map_or(self.tree.sender.mark, |sent| sent.sender)))
        });
        let next: Vec<(u64, SentEntry)> = next.collect();

        // After an interruption, the next apply must not rely on the record.
        self.record.clear();
        if self.record.is_stored() {
            self.record.save(&self.secrets, claim).await?;
        }

        self.write_exactly(pod).await?;

        if self.tree.entries.len() <= RECORD_ENTRIES_MAX {
            for (key, sent) in next {
                self.record.set(key, sent);
            }
        } else {
            self.record.kind = RecordKind::Adopted;
        }
        Ok(())
    }

    async fn write_exactly(&self, pod: &ReceiverPod<'_>) -> CliResult {
        let kept = self.tree.entries.iter().map(|entry| FileRequest::Keep(entry.path.clone(), entry.kind));
        let mut kept: Vec<FileRequest> = kept.collect();
        // Deleting a mount point would unmount it in a running container.
        for path in &self.seed.mount_points {
            kept.push(FileRequest::Keep(path.as_str().into(), SentKind::File));
            let ends = path.match_indices('/').map(|(index, _)| index).chain([path.len()]);
            kept.extend(ends.map(|end| FileRequest::Keep(path[..end].into(), SentKind::Directory)));
        }

        let pruning = kept.into_iter().chain([FileRequest::Prune]).map(|request| (request, None)).collect();
        let mut replies = Vec::new();
        // Without files, only the owner is set, and a container may already be using the volume.
        if self.has_files() && !self.seed.is_overlay {
            pod.exchange(&self.seed.claim, pruning, &mut replies).await?;
        }

        let mut writes = Vec::new();
        let root = self.tree.root.as_ref().filter(|_| !self.seed.is_overlay);
        writes.extend(root.map(|root| self.write(pod, root, Some(root.facts.digest), root.mode)));
        let found = self.inspect(pod, self.changed.iter().map(|entry| &entry.path[..])).await?;
        for (entry, found) in self.changed.iter().zip(found) {
            let replaces = match found {
                FileReply::Found { digest, mode }
                    if digest == entry.facts.digest && (mode == entry.mode || self.seed.is_overlay) =>
                {
                    continue;
                }
                FileReply::Found { digest, .. } => Some(digest),
                _ => None,
            };
            writes.push(self.write(pod, entry, replaces, entry.mode));
        }

        pod.exchange(&self.seed.claim, writes, &mut replies).await?;
        if replies.contains(&FileReply::Conflict) {
            if self.seed.is_overlay {
                return Err(CliError::new("the parent's volume has a file in place of a directory, or the reverse")
                    .hint(
                        "use another name for the new file or directory, or deploy this change to the parent first",
                    ));
            }
            return Err(CliError::new("another pod writes to the volume"));
        }
        Ok(())
    }

    /// Decides about each changed entry.
    async fn verdicts(&mut self, pod: &ReceiverPod<'_>) -> CliResult<Vec<FileVerdict>> {
        if !self.record.was_written()
            && (self.changed.iter().any(|entry| entry.is_ignored) || self.unreadable_to_send().is_some())
            && written::was_written(pod, self.seed, &self.record, &self.tracked.known).await?
        {
            self.record.set_written();
        }
        if let Some(path) = self.unreadable_to_send() {
            return Err(CliError::new(format!("cannot read {path}")).hint(MAKE_READABLE));
        }

        let found = self.inspect(pod, self.changed.iter().map(|entry| &entry.path[..])).await?;
        Ok(self.history().verdicts(&self.changed, &found))
    }

    async fn merge(&mut self, pod: &ReceiverPod<'_>) -> CliResult {
        let verdicts = self.verdicts(pod).await?;

        let mut writes = Vec::new();
        let mut pending = Vec::new();
        for (entry, verdict) in std::mem::take(&mut self.changed).into_iter().zip(verdicts) {
            match verdict {
                FileVerdict::Same => self.record.set(entry.key, recorded(&entry, self.tree.sender.mark)),
                FileVerdict::Conflict(conflict) => self.note_conflict(&entry, conflict),
                FileVerdict::Send { replaces, mode } => {
                    writes.push(self.write(pod, &entry, replaces, mode));
                    pending.push(entry);
                }
            }
        }

        self.upload_tracked(pod, &pending).await?;

        let mut replies = Vec::new();
        let outcome = pod.exchange(&self.seed.claim, writes, &mut replies).await;
        for (entry, reply) in pending.into_iter().zip(replies) {
            if reply == FileReply::Done {
                self.record.set(entry.key, recorded(&entry, self.tree.sender.mark));
                self.changed.push(entry);
            } else {
                self.note_conflict(&entry, FileConflict::Changed);
            }
        }
        outcome
    }

    /// Sends the tracked files that the release does not carry, and the tracked directories that they and `others` need.
    async fn upload_tracked(&self, pod: &ReceiverPod<'_>, others: &[LocalEntry]) -> CliResult {
        let uploaded = self.tracked.changes.iter().filter(|change| change.is_uploaded);
        let uploaded: Vec<_> = uploaded.filter_map(|change| Some((change.entry.as_ref()?, change.found))).collect();

        let entries = uploaded.iter().map(|(entry, _)| *entry).chain(others);
        let parents: BTreeSet<_> = entries.flat_map(|entry| entry.source.ancestors().skip(1)).collect();
        let mut directories: Vec<&LocalEntry> = self.tree.entries.iter().collect();
        directories.retain(|entry| entry.is_tracked && parents.contains(entry.source.as_path()));
        directories.retain(|entry| others.iter().all(|other| other.key != entry.key));

        // The reply for a directory that exists is a conflict.
        let mut replies = Vec::new();
        let writes = directories.into_iter().map(|entry| self.write(pod, entry, None, entry.mode)).collect();
        pod.exchange(&self.seed.claim, writes, &mut replies).await?;

        let writes = uploaded.iter().map(|(entry, found)| self.write(pod, entry, *found, entry.mode));
        let mut replies = Vec::new();
        pod.exchange(&self.seed.claim, writes.collect(), &mut replies).await?;
        match uploaded.iter().zip(&replies).find(|(_, reply)| **reply == FileReply::Conflict) {
            Some(((entry, _), _)) => Err(CliError::new(format!("a container has changed {}", entry.source.display()))),
            None => Ok(()),
        }
    }

    async fn inspect(&self, pod: &ReceiverPod<'_>, paths: impl Iterator<Item = &[u8]>) -> CliResult<Vec<FileReply>> {
        let requests = paths.map(|path| (FileRequest::Inspect(path.to_vec()), None)).collect();
        let mut found = Vec::new();
        pod.exchange(&self.seed.claim, requests, &mut found).await?;
        Ok(found)
    }

    fn write(&self, pod: &ReceiverPod, entry: &LocalEntry, replaces: Option<SentDigest>, mode: u32) -> OutgoingRequest {
        let write = FileWrite {
            path: entry.path.clone(),
            kind: entry.kind,
            size: entry.size,
            digest: entry.facts.digest,
            replaces,
            mode,
            owner: decision::owner(entry.owner, os::user_id(), pod.user),
            modified: entry.modified,
            in_place: self.seed.sub_paths.iter().any(|path| path.as_bytes() == entry.path),
            is_live: !self.is_exact(),
        };
        (FileRequest::Write(write), Some(Box::new(entry.clone())))
    }

    /// Notes a file that is not sent. If its past is unknown, later changes are measured from its present version.
    fn note_conflict(&mut self, entry: &LocalEntry, conflict: FileConflict) {
        if self.history().is_unknown(entry) {
            let is_withheld = conflict == FileConflict::MaybeDeleted;
            self.record.set(entry.key, SentEntry { is_withheld, ..recorded(entry, self.tree.sender.mark) });
        }
        self.conflicts.entry(conflict).or_default().push(entry.source.clone());
    }
}

fn recorded(entry: &LocalEntry, sender: u32) -> SentEntry {
    SentEntry { digest: entry.facts.digest, mode: entry.mode, sender, is_withheld: false }
}
