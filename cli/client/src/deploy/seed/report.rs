//! What `apply` and `plan` print about the transfer to one PVC.

use std::{collections::BTreeSet, path::Path};

use copepod_api::{compose::file_transfer::SentKind, shell_word, volume_moves::size_for_people};
use serde_json::{Value, json};

use super::{decision::FileConflict, hazards, local::LocalEntry, transfer::SeedTransfer};
use crate::output::{abridged, counted, plain};

/// The maximum number of files that a message lists.
pub const LISTED_MAX: usize = 20;

impl SeedTransfer<'_> {
    /// Prints what was sent.
    pub fn print_outcome(&self, label: &str, report: fn(&str)) {
        let shown = self.seed.directory.display();
        if self.seed.is_new && self.has_files() {
            report(&format!("{label} seeded from {shown}"));
        } else if let Some(summary) = self.summary(&self.changed_files()) {
            report(&format!("{label} updated from {shown}: {summary}"));
        }
        self.print_warnings();

        let changes = &self.tracked.changes;
        if !self.is_exact() && changes.iter().all(|it| it.is_repeated) && changes.iter().any(|it| it.is_uploaded) {
            eprintln!(
                "warning: the live release already has these files, so no service restarts; run `copepod restart`"
            );
        }
    }

    /// Prints what would be sent.
    pub fn print_plan(&self) {
        let shown = self.seed.directory.display();
        let claim = &self.seed.claim;
        let mut sent = self.changed_files();
        sent.retain(|entry| !self.withholds(entry));

        match self.summary(&sent) {
            Some(summary) if self.is_exact() => println!("PVC {claim} would get from {shown}: {summary}"),
            Some(_) if !self.record.is_stored() => {
                println!("PVC {claim} has no record of sent files, and would only be compared with {shown}");
            }
            Some(summary) => println!("PVC {claim} would get from {shown}, unless changed in the cluster: {summary}"),
            None => (),
        }
        self.print_warnings();
    }

    pub fn to_json(&self) -> Value {
        let sent = self.changed_files().into_iter().filter(|entry| !self.withholds(entry));
        let files: Vec<String> = sent.map(|entry| self.name(&entry.source)).collect();
        json!({
            "claim": self.seed.claim, "source": self.seed.directory.to_string_lossy(),
            "changed": files, "removed": self.n_removed + self.removed_files().len(),
        })
    }

    /// Returns whether a file would be added, changed or removed.
    pub fn would_change(&self) -> bool {
        self.n_removed > 0
            || !self.removed_files().is_empty()
            || self.changed_files().iter().any(|entry| !self.withholds(entry))
    }

    /// Returns the command that copies a local file over the one in the volume.
    fn copy_command(&self, source: &Path) -> String {
        let mut target = self.seed.copy_target.clone();
        if self.seed.file_name.is_none() {
            target = format!("{target}/{}", copepod_compose::with_slashes(Path::new(&self.name(source))));
        }

        let here = std::env::current_dir().unwrap_or_default();
        let source = source.strip_prefix(here).unwrap_or(source).display().to_string();
        plain(&format!("copepod cp {} {} -n {}", shell_word(&source), shell_word(&target), self.namespace))
    }

    fn changed_files(&self) -> Vec<&LocalEntry> {
        let tracked = self.tracked.changes.iter().filter(|it| !self.is_exact() && (!it.is_repeated || it.is_uploaded));
        let tracked = tracked.flat_map(|change| &change.entry);
        let mut files: Vec<&LocalEntry> = self.changed.iter().chain(tracked).collect();
        files.retain(|entry| entry.kind != SentKind::Directory);
        files.sort_by_key(|entry| &entry.path);
        files
    }

    fn removed_files(&self) -> Vec<String> {
        self.tracked.removed().filter(|_| self.needs_check()).map(plain).collect()
    }

    fn summary(&self, files: &[&LocalEntry]) -> Option<String> {
        let mut parts = Vec::new();
        if !files.is_empty() {
            let size = size_for_people(files.iter().map(|entry| entry.size).sum());
            let names = self.listed(files.iter().map(|entry| entry.source.as_path()));
            parts.push(format!("{} of {size} ({names})", counted(files.len(), "file")));
        }

        let removed = self.removed_files();
        if !removed.is_empty() {
            parts.push(format!("{} ({})", counted(removed.len(), "deletion"), abridged(removed, LISTED_MAX)));
        } else if self.n_removed > 0 {
            parts.push(counted(self.n_removed, "deletion"));
        }
        (!parts.is_empty()).then(|| parts.join(" and "))
    }

    fn print_warnings(&self) {
        let shown = self.seed.directory.display();
        for (conflict, paths) in &self.conflicts {
            if *conflict != FileConflict::Ignored {
                let paths = self.listed(paths.iter().map(|path| path.as_path()));
                eprintln!("warning: conflict in {shown}, not sent: {paths} ({})", conflict.reason());
            }
        }
        self.print_ignored();
        self.print_no_longer_sent();

        if self.seed.is_new
            && let Some(warning) = hazards::other_host_name(&self.tree.entries, self.seed.host_name.as_deref())
        {
            eprintln!("warning: PVC {}: {}", self.seed.claim, plain(&warning));
        }
        if !self.tracked.untracked.is_empty() {
            let paths = abridged(self.tracked.untracked.iter().map(|path| plain(path)), LISTED_MAX);
            eprintln!("note: Git no longer tracks these files of {shown}, and the volume keeps them: {paths}");
        }

        let has_changes = self.tracked.changes.iter().any(|change| !change.is_repeated);
        if has_changes && self.seed.tracked.as_ref().is_some_and(|seed| !seed.is_delivered) {
            eprintln!(
                "warning: the running pods are from before {shown} was part of releases, so they are not restarted"
            );
        }
    }

    fn print_no_longer_sent(&self) {
        let is_removed = self.is_exact() && self.has_files();
        if is_removed || self.no_longer_sent.is_empty() {
            return;
        }

        let target = &self.seed.copy_target;
        let paths = abridged(self.no_longer_sent.iter().map(|path| plain(path)), LISTED_MAX);
        let (service, directory) = target.split_once(':').unwrap_or_default();
        let advice = format!(
            "; unless the service needs one, remove it with `copepod exec {service} -n {} -- rm -r {directory}/NAME`",
            self.namespace
        );
        let advice = if self.is_exact() { "" } else { &advice };
        eprintln!("warning: {target} keeps what an earlier apply has uploaded, and is now left out: {paths}{advice}");
    }

    fn print_ignored(&self) {
        let planned = self.changed.iter().filter(|entry| self.withholds(entry)).map(|entry| &entry.source);
        let paths: BTreeSet<_> =
            self.conflicts.get(&FileConflict::Ignored).into_iter().flatten().chain(planned).collect();
        let withheld: Vec<&LocalEntry> =
            self.tree.entries.iter().filter(|entry| paths.contains(&entry.source)).collect();

        let files: Vec<&LocalEntry> = withheld.iter().copied().filter(|it| it.kind != SentKind::Directory).collect();
        if files.is_empty() {
            return;
        }

        // A new directory precedes its files, which cannot be copied without it. No database is suggested.
        let databases = withheld.iter().filter(|entry| entry.is_database);
        let with_databases: BTreeSet<&Path> = databases.flat_map(|entry| entry.source.ancestors()).collect();
        let example = withheld.iter().find(|entry| !with_databases.contains(entry.source.as_path()));
        let advice = example.map(|entry| format!("; to send one: {}", self.copy_command(&entry.source)));

        eprintln!(
            "note: not sent from {}: {} ({}){}",
            self.seed.directory.display(),
            self.listed(files.iter().map(|entry| entry.source.as_path())),
            FileConflict::Ignored.reason(),
            advice.unwrap_or_default()
        );
    }

    pub fn listed<'p>(&self, paths: impl IntoIterator<Item = &'p Path>) -> String {
        abridged(paths.into_iter().map(|path| plain(&self.name(path))), LISTED_MAX)
    }

    /// Returns a path relative to the mounted directory, or the name of a mounted file.
    fn name(&self, path: &Path) -> String {
        let top = self.tree.root.as_ref().map(|root| root.source.as_path()).or(path.parent());
        top.and_then(|top| path.strip_prefix(top).ok()).unwrap_or(path).display().to_string()
    }
}
