//! Decides what happens to each local file of a volume that containers write to.
//!
//! Three versions are compared: the local one, the one that was last sent, and the one in the volume. A file is
//! replaced only if the volume still has the version that was sent. If somebody else has sent that, and the local version
//! does not descend from it, this is a hazard. The files of a mount that Git ignores are sent only while no container has
//! written to the volume.

use std::collections::BTreeSet;

use copepod_api::compose::file_transfer::{FileReply, SentDigest};
use copepod_project::senders::ContentSender;

use super::{
    local::LocalEntry,
    record::{RecordKind, SentEntry, SentRecord},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileVerdict {
    /// The volume already has the local version.
    Same,
    Send {
        replaces: Option<SentDigest>,
        mode: u32,
    },
    Conflict(FileConflict),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileConflict {
    Changed,
    Deleted,
    Database,
    BesideChangedData,
    MaybeDeleted,
    Ignored,
}

impl FileConflict {
    pub fn reason(self) -> &'static str {
        match self {
            FileConflict::Changed => "changed in the container; `copepod cp` copies either version over the other",
            FileConflict::Deleted => "deleted in the container; `copepod cp` restores a file",
            FileConflict::Database => "the files of a database are copied only into a new PVC",
            FileConflict::BesideChangedData => "binary files that may belong to one that changed in the container",
            FileConflict::MaybeDeleted => {
                "missing in the volume, and possibly deleted in the container; `touch` a file and apply again to send it"
            }
            FileConflict::Ignored => "Git does not track them, and the volume has the service's own data",
        }
    }
}

pub struct FileHistory<'a> {
    pub record: &'a SentRecord,
    pub sender: &'a ContentSender,
    /// Whether this directory has been compared with the volume before.
    pub was_applied: bool,
}

impl FileHistory<'_> {
    pub fn has_changed(&self, entry: &LocalEntry) -> bool {
        let Some(sent) = self.record.get(entry.key) else { return true };
        if sent.is_withheld && entry.is_touched {
            return true;
        }
        if sent.digest == entry.facts.digest {
            return self.has_new_mode(entry, sent);
        }

        // Otherwise a teammate has sent a newer version of a file that was not edited here.
        entry.is_tracked || sent.sender == self.sender.checkout || entry.facts.shared != Some(entry.facts.digest)
    }

    /// Returns whether an untracked file differs from somebody else's version, which this directory has never had.
    pub fn replaces_other_version(&self, entry: &LocalEntry) -> bool {
        self.sent(entry).is_some_and(|sent| {
            let is_known = sent.digest == entry.facts.digest || entry.facts.shared == Some(sent.digest);
            !entry.is_tracked && !is_known && !self.sender.is_own(sent.sender)
        })
    }

    /// Returns whether the file may have been sent before the volume had a record.
    pub fn is_unknown(&self, entry: &LocalEntry) -> bool {
        let is_new = self.record.is_stored() && (self.was_applied || entry.is_tracked);
        self.record.kind == RecordKind::Adopted && self.record.get(entry.key).is_none() && !is_new
    }

    /// Decides about the changed entries. `found` is what the volume has for each.
    pub fn verdicts(&self, entries: &[LocalEntry], found: &[FileReply]) -> Vec<FileVerdict> {
        let mut verdicts: Vec<_> = entries.iter().zip(found).map(|(entry, found)| self.verdict(entry, found)).collect();

        // A binary file that has changed on both sides suggests a database of a kind that is not recognized.
        let mut diverged = BTreeSet::new();
        for (entry, verdict) in entries.iter().zip(&verdicts) {
            if entry.facts.is_binary
                && matches!(verdict, FileVerdict::Conflict(it) if *it != FileConflict::MaybeDeleted)
            {
                diverged.extend(entry.source.parent());
            }
        }
        for (entry, verdict) in entries.iter().zip(&mut verdicts) {
            let is_data = entry.facts.is_binary && !entry.is_tracked && matches!(verdict, FileVerdict::Send { .. });
            if is_data && entry.source.ancestors().any(|directory| diverged.contains(directory)) {
                *verdict = FileVerdict::Conflict(FileConflict::BesideChangedData);
            }
        }
        verdicts
    }

    fn verdict(&self, entry: &LocalEntry, found: &FileReply) -> FileVerdict {
        if entry.is_ignored && self.record.was_written() {
            let is_same = matches!(found, FileReply::Found { digest, .. } if *digest == entry.facts.digest);
            return if is_same { FileVerdict::Same } else { FileVerdict::Conflict(FileConflict::Ignored) };
        }

        let sent = self.sent(entry);
        let (digest, current_mode) = match found {
            FileReply::Found { digest, mode } => (*digest, *mode),
            FileReply::Absent if sent.is_some() => return FileVerdict::Conflict(FileConflict::Deleted),
            FileReply::Absent if self.is_unknown(entry) => return FileVerdict::Conflict(FileConflict::MaybeDeleted),
            FileReply::Absent => return FileVerdict::Send { replaces: None, mode: entry.mode },
            _ => return FileVerdict::Conflict(FileConflict::Changed),
        };

        let takes_mode = sent.is_some_and(|sent| sent.mode == current_mode && self.has_new_mode(entry, sent));
        if digest == entry.facts.digest && !takes_mode {
            return FileVerdict::Same;
        }
        if sent.is_none_or(|sent| sent.digest != digest) {
            return FileVerdict::Conflict(FileConflict::Changed);
        }
        FileVerdict::Send { replaces: Some(digest), mode: if takes_mode { entry.mode } else { current_mode } }
    }

    fn sent(&self, entry: &LocalEntry) -> Option<SentEntry> {
        self.record.get(entry.key).filter(|sent| !sent.is_withheld && *sent != SentEntry::default())
    }

    /// Compares modes. Checkouts have different umasks, and Git records only whether a file is executable.
    fn has_new_mode(&self, entry: &LocalEntry, sent: SentEntry) -> bool {
        let difference = entry.mode ^ sent.mode;
        if self.sender.is_own(sent.sender) { difference != 0 } else { entry.is_tracked && difference & 0o100 != 0 }
    }
}

/// Chooses the owner of an entry. Owners are kept, as with Docker, but a service that is not root gets the files of
/// root and of the user who applies.
pub fn owner(local: Option<(u32, u32)>, own_user: Option<u32>, service: (u32, u32)) -> (u32, u32) {
    match local {
        Some((user, group)) if service.0 == 0 || user != 0 && Some(user) != own_user => (user, group),
        _ => service,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use copepod_api::compose::file_transfer::SentKind;

    use super::*;

    fn digest(text: &str) -> SentDigest {
        SentDigest::of(SentKind::File, text.as_bytes())
    }

    /// Each file is `PATH LOCAL SENT VOLUME`, with `-` for a missing version, followed by its properties.
    fn outcomes(kind: RecordKind, files: &[&str]) -> Vec<String> {
        let mut record = SentRecord::default();
        record.kind = kind;
        let mut entries = Vec::new();
        let mut found = Vec::new();

        for file in files {
            let words: Vec<&str> = file.split(' ').collect();
            let mut entry = LocalEntry::directory(Path::new(words[0]), words[0].as_bytes());
            entry.facts.digest = digest(words[1]);
            entry.facts.is_binary = words.contains(&"binary");
            entry.facts.shared = words.contains(&"had-v1").then(|| digest("v1"));
            entry.is_tracked = words.contains(&"tracked");
            entry.is_ignored = words.contains(&"ignored");
            if words.contains(&"written") {
                record.set_written();
            }

            let mode = entry.mode;
            if words[2] != "-" {
                let sender = words.contains(&"teammate").into();
                record.set(entry.key, SentEntry { digest: digest(words[2]), mode, sender, is_withheld: false });
            }
            found.push(if words[3] == "-" {
                FileReply::Absent
            } else {
                FileReply::Found { digest: digest(words[3]), mode }
            });
            entries.push(entry);
        }

        let history = FileHistory { record: &record, sender: &ContentSender::default(), was_applied: false };
        let outcomes = entries.iter().zip(history.verdicts(&entries, &found)).map(|(entry, verdict)| match verdict {
            _ if !history.has_changed(entry) => "Unchanged".to_owned(),
            FileVerdict::Same => "Same".to_owned(),
            FileVerdict::Send { .. } if history.replaces_other_version(entry) => "Hazard".to_owned(),
            FileVerdict::Send { .. } => "Send".to_owned(),
            FileVerdict::Conflict(conflict) => format!("{conflict:?}"),
        });
        outcomes.collect()
    }

    #[test]
    fn only_a_local_edit_of_the_version_in_the_volume_is_sent() {
        for (file, expected) in [
            ("a v1 - -", "Send"),
            ("a v2 v1 v1", "Send"),
            ("a v2 v1 v2", "Same"),
            ("a v1 v1 -", "Unchanged"),
            ("a v1 v1 v3", "Unchanged"),
            ("a v2 v1 -", "Deleted"),
            ("a v2 v1 v3 tracked", "Changed"),
            ("a v1 - v3", "Changed"),
            ("a v2 v1 v1 teammate", "Hazard"),
            ("a v2 v1 v1 teammate tracked", "Send"),
            ("a v2 v1 v1 teammate had-v1", "Send"),
            ("a v1 v2 v2 teammate had-v1", "Unchanged"),
            ("a v3 v2 v2 teammate had-v1", "Hazard"),
            ("a v2 v1 v1 teammate ignored", "Hazard"),
            ("a v2 v1 v3 teammate", "Changed"),
            ("a v2 v1 v1 teammate ignored written", "Ignored"),
            ("a v2 v1 v1 ignored written", "Ignored"),
            ("a v1 - - ignored written", "Ignored"),
            ("a v2 v1 v2 ignored written", "Same"),
            ("a v2 v1 v1 written", "Send"),
        ] {
            assert_eq!(outcomes(RecordKind::Complete, &[file]), [expected], "{file}");
        }
    }

    #[test]
    fn nothing_is_sent_to_a_volume_without_a_record() {
        let files = ["a v1 - -", "b v1 - v1", "c v1 - v2"];
        assert_eq!(outcomes(RecordKind::Adopted, &files), ["MaybeDeleted", "Same", "Changed"]);
    }

    #[test]
    fn binary_files_stay_together() {
        let files = ["db/index v2 v1 v3 binary", "db/log/7 v1 - - binary", "db/conf v2 v1 v1", "img/a v1 - - binary"];
        assert_eq!(outcomes(RecordKind::Complete, &files), ["Changed", "BesideChangedData", "Send", "Send"]);
    }

    #[test]
    fn a_service_that_is_not_root_owns_the_files_of_the_user() {
        let locals = [None, Some((0, 0)), Some((501, 20)), Some((999, 999))];
        assert_eq!(locals.map(|local| owner(local, Some(501), (7, 8))), [(7, 8), (7, 8), (7, 8), (999, 999)]);
        assert_eq!(locals.map(|local| owner(local, Some(501), (0, 0))), [(0, 0), (0, 0), (501, 20), (999, 999)]);
    }
}
