//! What a node or a server reports about its disks.

use std::collections::BTreeMap;

use copepod_api::exposition::samples;
use copepod_base::disk::DiskMarks;

#[derive(Clone, Debug, Default)]
pub struct MachineReading {
    pub disks: Vec<MeasuredDisk>,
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

        let marks = DiskMarks {
            warn: bytes("copepod_node_filesystem_warn_bytes")?,
            refuse: bytes("copepod_node_filesystem_refuse_bytes")?,
            floor: bytes("copepod_node_filesystem_floor_bytes")?,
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
