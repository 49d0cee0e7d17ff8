//! The transfer of one local directory or file to its PVC: what has changed, sending it, and the report.

use std::{collections::BTreeMap, path::PathBuf};

use copepod_api::{
    compose::file_transfer::{FileReply, FileRequest, FileWrite, SentDigest, SentKind},
    volume_moves::size_for_people,
};
use copepod_compose::{ComposeSeed, SeedKind};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::{
    decision::{self, FileConflict, FileHistory, FileVerdict},
    hazards,
    local::{LocalEntry, LocalTree},
    receiver::{OutgoingRequest, ReceiverPod},
    record::{RECORD_ENTRIES_MAX, RecordKind, SentEntry, SentRecord},
};
use crate::{
    connection::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    os,
    output::{abridged, counted, plain, with_progress},
};

/// The maximum number of files that a message lists.
const LISTED_MAX: usize = 20;

pub struct SeedTransfer<'a> {
    pub seed: &'a ComposeSeed,
    secrets: Api<'a>,
    tree: LocalTree,
    record: SentRecord,
    /// The entries that differ from the record. After the transfer, the entries that were written.
    changed: Vec<LocalEntry>,
    /// How many entries of a mirror no longer exist locally.
    n_removed: usize,
    conflicts: BTreeMap<FileConflict, Vec<PathBuf>>,
}

impl<'a> SeedTransfer<'a> {
    /// Compares the local files with the record, and changes nothing. Returns `None` if changes cannot be followed.
    pub async fn prepare(client: &'a Client, namespace: &str, seed: &'a ComposeSeed) -> CliResult<Option<Self>> {
        let secrets = client.api::<Secret>(namespace);
        let shown = seed.directory.display();
        let destination = format!("{} {namespace} {}", client.cluster().await.name_or_address(), seed.claim);
        let owned = seed.clone();
        let reading = copepod_base::task::blocking("local files", move || LocalTree::read(&owned, &destination));
        let tree = with_progress(|| format!("reading {shown}"), reading).await.context(&shown)??;

        let mut record = SentRecord::default();
        if seed.is_new {
            record.kind = RecordKind::Complete;
        } else {
            record = match SentRecord::read(&secrets, &seed.claim).await {
                Err(error) if error.is_forbidden() => {
                    if !tree.entries.is_empty() {
                        eprintln!("warning: changes in {shown} are not sent: {}", plain(&error.message));
                    }
                    return Ok(None);
                }
                other => other?,
            };
        }

        let mut transfer =
            SeedTransfer { seed, secrets, tree, record, changed: Vec::new(), n_removed: 0, conflicts: BTreeMap::new() };
        transfer.check_readable()?;
        if seed.is_new {
            for warning in hazards::warnings(&transfer.tree.entries, seed.host_name.as_deref()) {
                eprintln!("warning: PVC {}: {}", seed.claim, plain(&warning));
            }
        }

        if !transfer.is_exact() && transfer.tree.entries.len().max(transfer.record.n_entries()) > RECORD_ENTRIES_MAX {
            eprintln!(
                "warning: changes in {shown} are not sent, because it exceeds {RECORD_ENTRIES_MAX} files; use `copepod cp`"
            );
        } else {
            transfer.compare();
        }
        Ok(Some(transfer))
    }

    pub fn has_files(&self) -> bool {
        !self.tree.entries.is_empty()
    }

    /// Returns whether the apply can continue if a role, quota or policy forbids this transfer. Version 0.3.0 applied
    /// these mounts without a pod.
    pub fn is_optional(&self) -> bool {
        let is_first_copy = self.seed.is_new && self.has_files();
        self.seed.kind == SeedKind::Writable && !is_first_copy
    }

    pub fn needs_pod(&self) -> bool {
        let needs_owner = self.seed.is_new && self.seed.has_user && !self.seed.uses_tar;
        needs_owner || !self.changed.is_empty() || self.n_removed > 0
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

    /// Prints what was sent.
    pub fn print_outcome(&self, label: &str, report: fn(&str)) {
        let shown = self.seed.directory.display();
        if self.seed.is_new && self.has_files() {
            report(&format!("{label} seeded from {shown}"));
        } else if let Some(summary) = self.summary() {
            report(&format!("{label} updated from {shown}: {summary}"));
        }
        self.print_conflicts();
    }

    /// Prints what would be sent.
    pub fn print_plan(&self) {
        let shown = self.seed.directory.display();
        let claim = &self.seed.claim;
        match self.summary() {
            Some(summary) if self.is_exact() => println!("PVC {claim} would get from {shown}: {summary}"),
            Some(_) if !self.record.is_stored() => {
                println!("PVC {claim} has no record of sent files, and would only be compared with {shown}");
            }
            Some(summary) => println!("PVC {claim} would get from {shown}, unless changed in the cluster: {summary}"),
            None => (),
        }
        self.print_conflicts();
    }

    pub fn to_json(&self) -> Value {
        let files: Vec<String> = self.changed_files().map(|entry| self.name(&entry.source)).collect();
        json!({
            "claim": self.seed.claim, "source": self.seed.directory.to_string_lossy(),
            "changed": files, "removed": self.n_removed,
        })
    }

    /// Returns whether the volume is made equal to the local files, because no container has written to it.
    fn is_exact(&self) -> bool {
        self.seed.is_new || self.seed.kind == SeedKind::Mirror
    }

    fn history(&self) -> FileHistory<'_> {
        FileHistory { record: &self.record, sender: self.tree.sender, was_applied: self.tree.was_applied() }
    }

    fn check_readable(&self) -> CliResult {
        let Some(first) = self.tree.unreadable.first() else { return Ok(()) };
        if self.is_exact() {
            return Err(CliError::new(format!("cannot read {first}")).hint(
                "nothing was changed; Docker's data often belongs to another user, so stop its containers and run \
                 this apply once with `sudo copepod --kubeconfig FILE`",
            ));
        }

        let paths = counted(self.tree.unreadable.len(), "unreadable path");
        let advice = "make files readable to send them, or move them out of the project if the PVC already has them";
        eprintln!("warning: skipped {paths} of the PVC {}, such as {}; {advice}", self.seed.claim, plain(first));
        Ok(())
    }

    fn compare(&mut self) {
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
        let changed: Vec<_> = self.tree.entries.iter().filter(|entry| history.has_changed(entry)).cloned().collect();
        for entry in changed {
            if entry.is_database {
                self.note_conflict(&entry, FileConflict::Database);
            } else {
                self.changed.push(entry);
            }
        }
    }

    async fn replace(&mut self, pod: &ReceiverPod<'_>, claim: &Value) -> CliResult {
        // After an interruption, the next apply must not rely on the record.
        self.record.clear();
        if self.record.is_stored() {
            self.record.save(&self.secrets, claim).await?;
        }

        if self.seed.uses_tar {
            pod.fill_with_tar(self.seed).await?;
        } else {
            self.write_exactly(pod).await?;
        }

        if self.tree.entries.len() <= RECORD_ENTRIES_MAX {
            for entry in &self.tree.entries {
                self.record.set(entry.key, recorded(entry, self.tree.sender));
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
        if self.has_files() {
            pod.exchange(&self.seed.claim, pruning, &mut replies).await?;
        }

        let mut writes = Vec::new();
        writes.extend(self.tree.root.iter().map(|root| self.write(pod, root, Some(root.facts.digest), root.mode)));
        for (entry, found) in self.changed.iter().zip(self.inspect(pod).await?) {
            let replaces = match found {
                FileReply::Found { digest, mode } if digest == entry.facts.digest && mode == entry.mode => continue,
                FileReply::Found { digest, .. } => Some(digest),
                _ => None,
            };
            writes.push(self.write(pod, entry, replaces, entry.mode));
        }

        pod.exchange(&self.seed.claim, writes, &mut replies).await?;
        if replies.contains(&FileReply::Conflict) {
            return Err(CliError::new("another pod writes to the volume"));
        }
        Ok(())
    }

    async fn merge(&mut self, pod: &ReceiverPod<'_>) -> CliResult {
        let found = self.inspect(pod).await?;
        let verdicts = self.history().verdicts(&self.changed, &found);

        let mut writes = Vec::new();
        let mut pending = Vec::new();
        for (entry, verdict) in std::mem::take(&mut self.changed).into_iter().zip(verdicts) {
            match verdict {
                FileVerdict::Same => self.record.set(entry.key, recorded(&entry, self.tree.sender)),
                FileVerdict::Conflict(conflict) => self.note_conflict(&entry, conflict),
                FileVerdict::Send { replaces, mode } => {
                    writes.push(self.write(pod, &entry, replaces, mode));
                    pending.push(entry);
                }
            }
        }

        let mut replies = Vec::new();
        let outcome = pod.exchange(&self.seed.claim, writes, &mut replies).await;
        for (entry, reply) in pending.into_iter().zip(replies) {
            if reply == FileReply::Done {
                self.record.set(entry.key, recorded(&entry, self.tree.sender));
                self.changed.push(entry);
            } else {
                self.note_conflict(&entry, FileConflict::Changed);
            }
        }
        outcome
    }

    async fn inspect(&self, pod: &ReceiverPod<'_>) -> CliResult<Vec<FileReply>> {
        let requests = self.changed.iter().map(|entry| (FileRequest::Inspect(entry.path.clone()), None)).collect();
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
            self.record.set(entry.key, SentEntry { is_withheld, ..recorded(entry, self.tree.sender) });
        }
        self.conflicts.entry(conflict).or_default().push(entry.source.clone());
    }

    fn changed_files(&self) -> impl Iterator<Item = &LocalEntry> {
        self.changed.iter().filter(|entry| entry.kind != SentKind::Directory)
    }

    fn summary(&self) -> Option<String> {
        let files: Vec<PathBuf> = self.changed_files().map(|entry| entry.source.clone()).collect();
        let mut parts = Vec::new();
        if !files.is_empty() {
            let size = size_for_people(self.changed.iter().map(|entry| entry.size).sum());
            parts.push(format!("{} of {size} ({})", counted(files.len(), "file"), self.listed(&files)));
        }
        if self.n_removed > 0 {
            parts.push(counted(self.n_removed, "deletion"));
        }
        (!parts.is_empty()).then(|| parts.join(" and "))
    }

    fn print_conflicts(&self) {
        for (conflict, paths) in &self.conflicts {
            let shown = self.seed.directory.display();
            eprintln!("warning: conflict in {shown}, not sent: {} ({})", self.listed(paths), conflict.reason());
        }
    }

    fn listed(&self, paths: &[PathBuf]) -> String {
        abridged(paths.iter().map(|path| plain(&self.name(path))), LISTED_MAX)
    }

    /// Returns a path relative to the mounted directory, or the name of a mounted file.
    fn name(&self, path: &std::path::Path) -> String {
        let top = self.tree.root.as_ref().map(|root| root.source.as_path()).or(path.parent());
        top.and_then(|top| path.strip_prefix(top).ok()).unwrap_or(path).display().to_string()
    }
}

fn recorded(entry: &LocalEntry, sender: u32) -> SentEntry {
    SentEntry { digest: entry.facts.digest, mode: entry.mode, sender, is_withheld: false }
}
