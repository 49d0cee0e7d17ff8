//! The record of what was sent to a PVC. It is stored in Secrets that the PVC owns, so containers do not see it, it is
//! independent of the volume's node, and an apply without changes needs no pod.
//!
//! Entries keep their position, so a change rewrites only the Secret that contains it. The last Secret is never full.

use std::collections::HashMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use copepod_api::compose::{
    file_transfer::{SentDigest, SentKind},
    tracked_files::{FileVersions, TRACKED_KEY},
};
use kube_core::params::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::{
    connection::Api,
    deploy::send::MANAGER,
    error::{CliError, CliResult, if_found},
    output::text,
};

/// The maximum number of entries for which changes are followed. Servers keep the record in memory.
pub const RECORD_ENTRIES_MAX: usize = 200_000;

const SECRET_TYPE: &str = "compose.copepod.io/sent-files";

/// The entry that marks a volume to which a container has written. No file has this path.
const WRITTEN_MARK: &[u8] = b"\0";

const VERSION: u8 = 1;
const PART_ENTRIES: usize = 10_000;
const ENTRY_BYTES: usize = 33;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordKind {
    /// The volume is older than its record, so unknown files may have been sent to it.
    #[default]
    Adopted = 0,
    Complete = 1,
}

/// The default stands for a file that a release has removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SentEntry {
    pub digest: SentDigest,
    pub mode: u32,
    /// The `ContentSender::mark` of whoever has sent it.
    pub sender: u32,
    /// The file was not sent, because a container may have deleted it before there was a record.
    pub is_withheld: bool,
}

#[derive(Default)]
pub struct SentRecord {
    pub kind: RecordKind,
    entries: Vec<(u64, SentEntry)>,
    positions: HashMap<u64, usize>,
    /// The content of the Secrets, as they were last read or written.
    stored: Vec<Vec<u8>>,
}

/// Returns the hash that stands for a path.
pub fn path_key(path: &[u8]) -> u64 {
    u128::from_le_bytes(SentDigest::of(SentKind::File, path).0) as u64
}

impl SentRecord {
    pub async fn read(secrets: &Api<'_>, claim: &str) -> CliResult<SentRecord> {
        let mut record = SentRecord::default();
        while record.entries.len() == record.stored.len() * PART_ENTRIES {
            let name = secret_name(claim, record.stored.len());
            // An incomplete record would make deleted files look new.
            let Some(secret) = if_found(secrets.get(&name).await?)? else { return Ok(SentRecord::default()) };

            let part = STANDARD.decode(text(&secret["data"]["record"])).unwrap_or_default();
            record.decode(part).ok_or_else(|| {
                CliError::new(format!("the record of sent files in the Secret {name} has an unknown format"))
                    .hint("upgrade this client, or delete the Secret to start a new record")
            })?;
        }
        Ok(record)
    }

    /// Writes the parts that have changed. `claim` is the live PVC.
    pub async fn save(&mut self, secrets: &Api<'_>, claim: &Value) -> CliResult {
        // The last part comes first, so that a full part always has a successor.
        let parts = self.encode();
        for (index, part) in parts.iter().enumerate().rev() {
            if self.stored.get(index) == Some(part) {
                continue;
            }
            save_secret(secrets, claim, &secret_name(text(&claim["metadata"]["name"]), index), "record", part).await?;
        }
        self.stored = parts;
        Ok(())
    }

    pub fn is_stored(&self) -> bool {
        !self.stored.is_empty()
    }

    pub fn n_entries(&self) -> usize {
        self.entries.len()
    }

    pub fn get(&self, key: u64) -> Option<SentEntry> {
        self.positions.get(&key).map(|position| self.entries[*position].1)
    }

    pub fn set(&mut self, key: u64, entry: SentEntry) {
        if let Some(position) = self.positions.get(&key) {
            self.entries[*position].1 = entry;
        } else {
            self.positions.insert(key, self.entries.len());
            self.entries.push((key, entry));
        }
    }

    /// Returns the keys of the files and links that the volume should have.
    pub fn files(&self) -> impl Iterator<Item = u64> {
        let others = [SentDigest::default(), SentDigest::of(SentKind::Directory, b"")];
        self.entries.iter().filter(move |(_, entry)| !others.contains(&entry.digest)).map(|(key, _)| *key)
    }

    pub fn was_written(&self) -> bool {
        self.get(path_key(WRITTEN_MARK)).is_some()
    }

    pub fn set_written(&mut self) {
        self.set(path_key(WRITTEN_MARK), SentEntry::default());
    }

    pub fn clear(&mut self) {
        self.entries.clear();
        self.positions.clear();
    }

    fn encode(&self) -> Vec<Vec<u8>> {
        let mut parts = vec![vec![VERSION, self.kind as u8]; self.entries.len() / PART_ENTRIES + 1];
        for (position, (key, entry)) in self.entries.iter().enumerate() {
            let part = &mut parts[position / PART_ENTRIES];
            part.extend(key.to_le_bytes());
            part.extend(entry.digest.0);
            part.extend(entry.mode.to_le_bytes());
            part.extend(entry.sender.to_le_bytes());
            part.push(entry.is_withheld.into());
        }
        parts
    }

    fn decode(&mut self, part: Vec<u8>) -> Option<()> {
        let [VERSION, kind, entries @ ..] = &part[..] else { return None };
        self.kind = *[RecordKind::Adopted, RecordKind::Complete].get(usize::from(*kind))?;

        for bytes in entries.chunks(ENTRY_BYTES) {
            let (key, rest) = bytes.split_first_chunk()?;
            let (digest, rest) = rest.split_first_chunk()?;
            let (mode, rest) = rest.split_first_chunk()?;
            let (sender, rest) = rest.split_first_chunk()?;
            let entry = SentEntry {
                digest: SentDigest(*digest),
                mode: u32::from_le_bytes(*mode),
                sender: u32::from_le_bytes(*sender),
                is_withheld: *rest.first()? != 0,
            };
            self.set(u64::from_le_bytes(*key), entry);
        }
        self.stored.push(part);
        Some(())
    }
}

pub async fn read_versions(secrets: &Api<'_>, claim: &str) -> CliResult<FileVersions> {
    let name = FileVersions::secret_name(claim);
    let Some(secret) = if_found(secrets.get(&name).await?)? else { return Ok(FileVersions::default()) };

    let bytes = STANDARD.decode(text(&secret["data"][TRACKED_KEY])).unwrap_or_default();
    serde_json::from_slice(&bytes).map_err(|_| {
        CliError::new(format!("the versions of tracked files in the Secret {name} have an unknown format"))
            .hint("upgrade this client, or delete the Secret to start a new record")
    })
}

/// `claim` is the live PVC.
pub async fn save_versions(secrets: &Api<'_>, claim: &Value, versions: &FileVersions) -> CliResult {
    let name = FileVersions::secret_name(text(&claim["metadata"]["name"]));
    save_secret(secrets, claim, &name, TRACKED_KEY, json!(versions).to_string().as_bytes()).await
}

async fn save_secret(secrets: &Api<'_>, claim: &Value, name: &str, key: &str, bytes: &[u8]) -> CliResult {
    let metadata = &claim["metadata"];
    let owner =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "name": metadata["name"], "uid": metadata["uid"]});
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": SECRET_TYPE,
        "metadata": {"name": name, "ownerReferences": [owner]},
        "data": {key: STANDARD.encode(bytes)},
    });
    secrets.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(secret)).await??;
    Ok(())
}

fn secret_name(claim: &str, index: usize) -> String {
    format!("{claim}.sent-files.{index}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_back_and_a_change_touches_one_part() {
        let entry = SentEntry { digest: SentDigest([7; 16]), mode: 0o640, sender: 9, is_withheld: true };
        let mut record = SentRecord { kind: RecordKind::Complete, ..SentRecord::default() };
        (0..2 * PART_ENTRIES as u64).for_each(|key| record.set(key, entry));

        let mut read = SentRecord::default();
        record.encode().into_iter().for_each(|part| read.decode(part).unwrap());
        assert!(read.entries == record.entries && read.kind == RecordKind::Complete);

        read.set(3, SentEntry { mode: 0o600, ..entry });
        let changed: Vec<bool> = read.encode().iter().zip(&read.stored).map(|(new, old)| new != old).collect();
        assert_eq!(changed, [true, false, false]);
        assert_eq!([vec![VERSION + 1, 0], vec![VERSION, 0, 1]].map(|part| read.decode(part)), [None, None]);
    }
}
