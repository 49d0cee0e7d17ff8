//! How full the disks of machines are and what uses them, as `/copepod/v1/disks` serves it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::FindingSubject;

/// The disks of a node, or of a server whose machine is no node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MachineDisks {
    pub machine: FindingSubject,
    /// This is empty if the machine does not answer.
    pub disks: Vec<MachineDisk>,
}

/// A file system on which Copepod keeps files.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MachineDisk {
    /// One of Copepod's directories on it.
    pub path: String,
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    /// This is unknown until the disk has been watched for some hours.
    pub growth_bytes_per_day: Option<u64>,
    /// This is absent if the growth is unknown or zero.
    pub seconds_until_full: Option<u64>,
    /// The largest comes first. The list is empty unless it was requested.
    pub consumers: Vec<DiskConsumer>,
}

impl MachineDisk {
    /// Returns the bytes that are not available, including those that are reserved for root.
    pub fn used_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.available_bytes)
    }

    pub fn used_percent(&self) -> u64 {
        self.used_bytes().saturating_mul(100) / self.capacity_bytes.max(1)
    }

    /// Returns the time until the disk is full, in words: `3 days`.
    pub fn time_until_full(&self) -> Option<String> {
        const HOUR: u64 = 3600;
        const DAY: u64 = 24 * HOUR;

        Some(match self.seconds_until_full? {
            seconds if seconds > 365 * DAY => "more than a year".to_owned(),
            seconds if seconds >= 2 * DAY => format!("{} days", seconds / DAY),
            seconds if seconds >= 2 * HOUR => format!("{} hours", seconds / HOUR),
            _ => "less than 2 hours".to_owned(),
        })
    }
}

/// Something that takes up space on a disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DiskConsumer {
    pub kind: DiskConsumerKind,
    /// The namespace of `name`. It is empty for a PV without a PVC.
    pub namespace: String,
    /// The PVC of a volume or a copy, or the pod with the most files of its own. It is empty if the reader may not know.
    pub name: String,
    /// The ID of a copy, as `copepod volume list` shows it.
    pub copy_id: String,
    /// This is absent until it has been measured.
    pub bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskConsumerKind {
    Volume,
    Standby,
    OldCopy,
    Snapshots,
    Images,
    Logs,
    /// What containers have written outside of persistent volumes.
    Containers,
    ServerData,
    /// What the file system keeps free for root.
    Reserved,
    /// The rest. A kind that a later version has added also counts as this.
    #[default]
    #[serde(other)]
    Other,
}

impl fmt::Display for DiskConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DiskConsumer { namespace, name, copy_id, .. } = self;
        let volume = match (namespace.as_str(), name.as_str()) {
            (_, "") => "a volume".to_owned(),
            ("", _) => format!("PV {name}"),
            _ => format!("PVC {name} in {namespace}"),
        };

        match self.kind {
            DiskConsumerKind::Volume => f.write_str(&volume),
            DiskConsumerKind::Standby => write!(f, "the standby of {volume}"),
            DiskConsumerKind::OldCopy => write!(f, "old copy {copy_id} of {volume}"),
            DiskConsumerKind::Snapshots => f.write_str("volume snapshots"),
            DiskConsumerKind::Images => f.write_str("images"),
            DiskConsumerKind::Logs => f.write_str("logs"),
            DiskConsumerKind::Containers if name.is_empty() => f.write_str("containers' own files"),
            DiskConsumerKind::Containers => write!(f, "containers' own files, mostly of pod {name} in {namespace}"),
            DiskConsumerKind::ServerData => f.write_str("the server's data"),
            DiskConsumerKind::Reserved => f.write_str("reserved for root"),
            DiskConsumerKind::Other => f.write_str("other files"),
        }
    }
}
