//! Puts the readings of nodes and servers together, so that each machine and each disk appears once.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use copepod_alerts::{DiskConsumer, DiskConsumerKind, DiskForecast, DiskTrend, MachineDisk, MachineDisks};
use copepod_api::{
    Key, Object, Timestamp,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
    volume_copies::VolumeRecord,
};
use copepod_diagnosis::FindingSubject;
use copepod_store::View;
use serde::Deserialize;

use super::readings::{MachineReading, MeasuredDirectory, MeasuredDisk};
use crate::alerting::servers::server;

/// A process that reports disks, by its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSource {
    Node(String),
    Server(String),
}

impl DiskSource {
    pub fn name(&self) -> &str {
        match self {
            DiskSource::Node(name) | DiskSource::Server(name) => name,
        }
    }

    pub fn subject(&self) -> FindingSubject {
        match self {
            DiskSource::Node(name) => FindingSubject::new(&Key::new(NODES, "", name.as_str()), "Node"),
            DiskSource::Server(name) => server(name),
        }
    }

    /// Returns the name of the trend of one of its disks: `node/n1:/var/lib/copepod/agent`.
    fn trend_name(&self, disk: &MeasuredDisk) -> String {
        format!("{}:{}", self.subject(), disk.path)
    }
}

/// What the leader knows about disks.
#[derive(Default)]
pub struct DiskRecords {
    pub readings: BTreeMap<DiskSource, MachineReading>,
    pub trends: BTreeMap<String, DiskTrend>,
}

/// A disk of a machine, as its node and its server see it together.
pub struct MergedDisk<'a> {
    /// The source whose marks and trend apply.
    pub source: &'a DiskSource,
    pub measured: MeasuredDisk,
    /// Whether the directories of the node, if the machine is one, are all listed.
    has_all_directories: bool,
    is_silent: bool,
}

impl DiskRecords {
    pub fn insert(&mut self, source: DiskSource, reading: MachineReading, now: Timestamp) {
        for disk in &reading.disks {
            self.trends.entry(source.trend_name(disk)).or_default().record(disk.used(), now);
        }
        self.readings.insert(source, reading);
    }

    /// Keeps the last reading for the alert, which must not end just because a machine is silent.
    pub fn mark_silent(&mut self, source: &DiskSource) {
        if let Some(reading) = self.readings.get_mut(source) {
            reading.is_silent = true;
        }
    }

    /// Forgets the nodes and servers that were removed.
    pub fn retain(&mut self, sources: &BTreeSet<DiskSource>) {
        let subjects: BTreeSet<String> = sources.iter().map(|source| source.subject().to_string()).collect();

        self.readings.retain(|source, _| sources.contains(source));
        self.trends.retain(|name, _| name.split_once(':').is_some_and(|(subject, _)| subjects.contains(subject)));
    }

    pub fn forecast(
        &self,
        source: &DiskSource,
        disk: &MeasuredDisk,
        is_firing: bool,
        now: Timestamp,
    ) -> Option<DiskForecast> {
        let room = disk.available.saturating_sub(disk.marks.floor);
        self.trends.get(&source.trend_name(disk))?.forecast(room, is_firing, now)
    }

    /// Returns the disks of each machine that has reported some. A server that runs on a node counts as that node.
    pub fn machines(&self, view: &View) -> BTreeMap<DiskSource, Vec<MergedDisk<'_>>> {
        let mut machines: BTreeMap<DiskSource, Vec<MergedDisk<'_>>> = BTreeMap::new();

        // Nodes come before servers.
        for (source, reading) in &self.readings {
            let machine = self.machine_of(view, source);
            let is_machine_known = self.readings.contains_key(&machine);
            let disks = machines.entry(machine).or_default();

            for disk in &reading.disks {
                let shared = disks.iter_mut().find(|known| known.source != source && known.measured.is_same(disk));
                match shared {
                    Some(shared) => shared.add_server(reading, disk),
                    None => disks.push(MergedDisk {
                        source,
                        measured: disk.clone(),
                        has_all_directories: reading.has_all_directories && is_machine_known,
                        is_silent: reading.is_silent,
                    }),
                }
            }
        }
        machines
    }

    /// Returns the disks of these sources for a client. A machine that does not answer has none.
    pub fn report(&self, view: &View, sources: &BTreeSet<DiskSource>, now: Timestamp) -> Vec<MachineDisks> {
        let mut machines = self.machines(view);
        for source in sources {
            machines.entry(self.machine_of(view, source)).or_default();
        }

        let report = |(machine, disks): (DiskSource, Vec<MergedDisk<'_>>)| {
            let disks = disks.iter().filter(|disk| !disk.is_silent);
            let disks = disks.map(|disk| disk.describe(view, self.forecast(disk.source, &disk.measured, false, now)));
            MachineDisks { machine: machine.subject(), disks: disks.collect() }
        };
        machines.into_iter().map(report).collect()
    }

    /// Returns the node on which a server runs, or else the source itself.
    fn machine_of(&self, view: &View, source: &DiskSource) -> DiskSource {
        let DiskSource::Server(name) = source else { return source.clone() };
        let namesake = view.object(&Key::new(NODES, "", name.as_str()));
        let Some(reading) = self.readings.get(source) else {
            return namesake.map_or_else(|| source.clone(), |_| DiskSource::Node(name.clone()));
        };

        // After a reboot, the Node has the previous boot ID until its agent has connected.
        let is_same_machine = |ids: MachineIds| ids.boot_id == reading.boot_id || ids.machine_id == reading.machine_id;
        if namesake.and_then(|node| machine_ids(node)).is_some_and(is_same_machine) {
            return DiskSource::Node(name.clone());
        }

        let node = view.objects(&NODES, None).find(|node| has_boot_id(node, &reading.boot_id));
        node.map_or_else(|| source.clone(), |node| DiskSource::Node(node.key.name().to_owned()))
    }
}

impl MergedDisk<'_> {
    pub fn describe(&self, view: &View, forecast: Option<DiskForecast>) -> MachineDisk {
        MachineDisk {
            path: self.measured.path.clone(),
            capacity_bytes: self.measured.capacity,
            available_bytes: self.measured.available,
            growth_bytes_per_day: forecast.map(|forecast| forecast.bytes_per_day),
            seconds_until_full: forecast.and_then(|forecast| forecast.seconds_until_full),
            consumers: self.consumers(view),
        }
    }

    fn add_server(&mut self, reading: &MachineReading, disk: &MeasuredDisk) {
        self.measured.directories.extend(disk.directories.iter().cloned());

        if self.is_silent && !reading.is_silent {
            self.measured.available = disk.available;
            self.has_all_directories = false;
            self.is_silent = false;
        }
    }

    /// Returns what uses the disk, the largest first, and what is not measured last.
    fn consumers(&self, view: &View) -> Vec<DiskConsumer> {
        use DiskConsumerKind::{Containers, OldCopy, Other, Reserved, Standby, Volume};

        let mut parts: Vec<DiskConsumer> =
            self.measured.directories.iter().map(|directory| consumer(view, self.source.name(), directory)).collect();
        parts.sort_by_key(|part| Reverse(part.bytes));

        // Each copy of a volume is listed. The other kinds are added up, and keep the name of their largest part.
        let mut consumers: Vec<DiskConsumer> = Vec::new();
        for part in parts.into_iter().filter(|part| part.kind != Other) {
            if matches!(part.kind, Volume | Standby | OldCopy) {
                consumers.push(part);
                continue;
            }
            match consumers.iter_mut().find(|sum| sum.kind == part.kind) {
                Some(sum) => sum.bytes = sum.bytes.zip(part.bytes).map(|(sum, part)| sum.saturating_add(part)),
                None => consumers.push(part),
            }
        }
        if let Some(containers) = consumers.iter_mut().find(|sum| sum.kind == Containers) {
            self.keep_dominant_pod(containers);
        }

        if self.measured.reserved > 0 {
            consumers.push(DiskConsumer { kind: Reserved, bytes: Some(self.measured.reserved), ..Default::default() });
        }
        let listed = consumers.iter().try_fold(0_u64, |sum, consumer| Some(sum.saturating_add(consumer.bytes?)));
        let rest =
            listed.filter(|_| self.has_all_directories).map(|listed| self.measured.used().saturating_sub(listed));
        consumers.push(DiskConsumer { kind: Other, bytes: rest, ..Default::default() });

        consumers.sort_by_key(|consumer| Reverse(consumer.bytes));
        consumers
    }

    /// Removes the name of the largest pod from the sum of all, unless that pod has most of it.
    fn keep_dominant_pod(&self, containers: &mut DiskConsumer) {
        let pods = self.measured.directories.iter().filter(|directory| directory.kind == "pod");
        let largest = pods.filter_map(|pod| pod.bytes).max().unwrap_or(0);

        if containers.bytes.is_none_or(|sum| largest <= sum / 2) {
            containers.namespace.clear();
            containers.name.clear();
        }
    }
}

/// Says whose directory this is. The PVs decide, because a node records a PVC only when a pod uses its volume.
pub fn consumer(view: &View, node: &str, directory: &MeasuredDirectory) -> DiskConsumer {
    let volume = view.get::<PersistentVolume>("", &directory.volume);
    let is_in_use =
        volume.as_ref().and_then(|volume| VolumeRecord::of(volume)).is_some_and(|record| record.node == node);
    let kind = match directory.kind.as_str() {
        "volume" if is_in_use => DiskConsumerKind::Volume,
        "volume" if directory.volume.starts_with("snapshot-") => DiskConsumerKind::Snapshots,
        "standby" if volume.is_some() => DiskConsumerKind::Standby,
        "volume" | "standby" | "old-copy" => DiskConsumerKind::OldCopy,
        "images" => DiskConsumerKind::Images,
        "logs" => DiskConsumerKind::Logs,
        "pod" => DiskConsumerKind::Containers,
        "server" => DiskConsumerKind::ServerData,
        _ => DiskConsumerKind::Other,
    };

    // A PV that is retained still refers to its deleted PVC, whose name another PVC may have taken.
    let claim = volume.as_ref().and_then(|volume| persistent_volumes::claim_of_volume(volume)).filter(|claim| {
        let bound = view.bound_volume(claim.namespace(), claim.name());
        bound.is_some_and(|bound| bound.metadata.name.as_ref() == Some(&directory.volume))
    });
    let (namespace, name) = match (kind, &claim) {
        (DiskConsumerKind::Snapshots, _) => ("", ""),
        (_, Some(claim)) => (claim.namespace(), claim.name()),
        (DiskConsumerKind::Volume, None) => ("", directory.volume.as_str()),
        _ if directory.name.is_empty() => ("", directory.volume.as_str()),
        _ => (directory.namespace.as_str(), directory.name.as_str()),
    };

    let copy_id = if kind == DiskConsumerKind::OldCopy { directory.id.clone() } else { String::new() };
    DiskConsumer { kind, namespace: namespace.to_owned(), name: name.to_owned(), copy_id, bytes: directory.bytes }
}

/// Returns the node that has the volume of a PVC, if it is a local one.
pub fn node_of_claim(view: &View, claim: &Key) -> Option<String> {
    let volume = view.bound_volume(claim.namespace(), claim.name())?;
    Some(VolumeRecord::of(&volume)?.node.to_owned())
}

/// Returns whether the reader may get an object or find it in a list.
pub fn may_see(key: &Key, may_read: &dyn Fn(&Key) -> bool) -> bool {
    may_read(&Key::new(key.resource.clone(), key.namespace(), "")) || may_read(key)
}

/// Removes the names of the PVCs, PVs and pods that the reader may not see.
pub fn hide_unreadable(consumers: &mut [DiskConsumer], may_read: &dyn Fn(&Key) -> bool) {
    for consumer in consumers.iter_mut().filter(|consumer| !consumer.name.is_empty()) {
        let resource = match consumer.kind {
            DiskConsumerKind::Containers => PODS,
            _ if consumer.namespace.is_empty() => PERSISTENT_VOLUMES,
            _ => PERSISTENT_VOLUME_CLAIMS,
        };
        if !may_see(&Key::new(resource, consumer.namespace.as_str(), consumer.name.as_str()), may_read) {
            consumer.namespace.clear();
            consumer.name.clear();
        }
    }
}

fn has_boot_id(node: &Object, boot_id: &str) -> bool {
    // A search costs a fraction of decoding, and a server that is no node is compared with every node.
    !boot_id.is_empty()
        && str::from_utf8(&node.bytes()).is_ok_and(|text| text.contains(boot_id))
        && machine_ids(node).is_some_and(|ids| ids.boot_id == boot_id)
}

/// The part of a Node's `nodeInfo` that identifies its machine.
#[derive(Deserialize)]
struct MachineIds {
    #[serde(rename = "bootID")]
    boot_id: String,
    #[serde(rename = "machineID")]
    machine_id: String,
}

fn machine_ids(node: &Object) -> Option<MachineIds> {
    #[derive(Deserialize)]
    struct NodePart {
        status: StatusPart,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct StatusPart {
        node_info: MachineIds,
    }

    Some(node.part::<NodePart>().ok()?.status.node_info)
}
