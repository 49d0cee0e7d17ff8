//! What a node or a server reports about its disks.

use std::collections::BTreeMap;

use copepod_api::exposition::samples;
use copepod_base::disk::{DiskFloor, DiskMarks, DiskPolicy};

/// By default, agents up to version 0.3.0 evict pods when less than this is free, in hundredths of a percent.
const OLD_AGENT_FLOOR_SHARE: u32 = 1500;

/// Their alert fires when less than one part of this many is free. Like their floor, that is not bounded in bytes.
const OLD_AGENT_WARN_DIVISOR: u64 = 5;

#[derive(Clone, Debug, Default)]
pub struct MachineReading {
    pub disks: Vec<MeasuredDisk>,
    /// Whether another page of the agent lists what uses the disks.
    pub lists_directories_on_request: bool,
    /// Whether all of the agent's directories are listed with recent sizes.
    pub has_all_directories: bool,
    /// Whether the machine has failed to answer since.
    pub is_silent: bool,
    /// These tell which node a server runs on. A node has them in its status.
    pub boot_id: String,
    pub machine_id: String,
}

#[derive(Clone, Debug, Default)]
pub struct MeasuredDisk {
    pub path: String,
    /// The ID of the file system, or zero if it is unknown.
    pub id: u64,
    pub capacity: u64,
    pub available: u64,
    /// The free bytes that only root may use.
    pub reserved: u64,
    pub marks: DiskMarks,
    pub directories: Vec<MeasuredDirectory>,
}

/// A sample of `copepod_node_directory_bytes`, or the data directory of a server.
#[derive(Clone, Debug, Default)]
pub struct MeasuredDirectory {
    pub kind: String,
    pub id: String,
    pub volume: String,
    pub namespace: String,
    pub name: String,
    pub bytes: Option<u64>,
}

impl MachineReading {
    /// Reads a page of an agent's metrics.
    pub fn of_node(page: &str) -> MachineReading {
        let sizes = samples(page, "copepod_node_filesystem_size_bytes");
        let disks = sizes.filter_map(|(labels, size)| MeasuredDisk::of_node(page, labels.get("path")?, size as u64));
        let is_outdated = samples(page, "copepod_node_directories_outdated").next().map(|(_, value)| value != 0.0);

        MachineReading {
            disks: disks.collect(),
            lists_directories_on_request: samples(page, "copepod_node_filesystem_info").next().is_some(),
            has_all_directories: is_outdated == Some(false),
            ..MachineReading::default()
        }
    }
}

impl MeasuredDisk {
    /// Returns whether two disks of one machine are the same.
    pub fn is_same(&self, other: &MeasuredDisk) -> bool {
        if self.id == 0 || other.id == 0 { self.capacity == other.capacity } else { self.id == other.id }
    }

    pub fn used(&self) -> u64 {
        self.capacity.saturating_sub(self.available)
    }

    fn of_node(page: &str, path: &str, capacity: u64) -> Option<MeasuredDisk> {
        let of_disk = |name: &'static str| samples(page, name).filter(|(labels, _)| label(labels, "path") == path);
        let bytes = |name| of_disk(name).next().map(|(_, value)| value as u64);

        let old_marks = marks_of_old_agent(capacity);
        let marks = DiskMarks {
            warn: bytes("copepod_node_filesystem_warn_bytes").unwrap_or(old_marks.warn),
            refuse: bytes("copepod_node_filesystem_refuse_bytes").unwrap_or(old_marks.refuse),
            floor: bytes("copepod_node_filesystem_floor_bytes").unwrap_or(old_marks.floor),
            ..DiskMarks::default()
        };
        let directories = of_disk("copepod_node_directory_bytes").map(|(labels, value)| MeasuredDirectory {
            kind: label(&labels, "kind"),
            id: label(&labels, "id"),
            volume: label(&labels, "volume"),
            namespace: label(&labels, "namespace"),
            name: label(&labels, "name"),
            bytes: value.is_finite().then_some(value as u64),
        });
        let id = of_disk("copepod_node_filesystem_info").find_map(|(labels, _)| label(&labels, "id").parse().ok());

        Some(MeasuredDisk {
            path: path.to_owned(),
            id: id.unwrap_or(0),
            capacity,
            available: bytes("copepod_node_filesystem_avail_bytes")?,
            reserved: bytes("copepod_node_filesystem_reserved_bytes").unwrap_or(0),
            marks,
            directories: directories.collect(),
        })
    }
}

fn label(labels: &BTreeMap<String, String>, name: &str) -> String {
    labels.get(name).cloned().unwrap_or_default()
}

/// Returns marks that warn before an agent that reports none evicts its pods, and are critical once it does.
fn marks_of_old_agent(capacity: u64) -> DiskMarks {
    let bytes = DiskFloor { share: OLD_AGENT_FLOOR_SHARE, ..DiskFloor::default() };
    let evicting = DiskPolicy { bytes, ..DiskPolicy::default() }.marks(capacity);

    DiskMarks { warn: capacity / OLD_AGENT_WARN_DIVISOR, refuse: evicting.floor, ..evicting }
}
