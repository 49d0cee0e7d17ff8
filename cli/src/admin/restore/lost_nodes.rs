//! Gives up nodes that are gone for good, and restores their local volumes on other nodes.
//!
//! PVCs and PVs stay. A PV changes nodes only once its data is there, so the command can be run again after a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use copepod_api::{
    FromJson, Timestamp,
    backups::{NOT_CONNECTED_SINCE_RESTORE, host_data::HostData},
    hazards::{Hazard, HazardKind},
    json::{list_at, text_at},
    node::failing_disk,
    persistent_volumes,
    standby::{PlannedPromotion, PromotionRequest, advise_switching_off},
    time::{format_age, rfc3339},
    volume_copies::{CopyQuery, CopyReport, CopyState, VolumeStanding},
};
use copepod_archive::{MoveRequest, PlannedMove};
use copepod_backup::SavedVolume;
use copepod_client::{
    cluster::{
        node_loss,
        workloads::{condition, is_ready},
    },
    consent::{Consent, ConsentMode},
    error::{CliError, CliResult, if_found},
    output::plain,
    volumes::{promotions, volume_copies, volume_moves},
};
use copepod_forecast::StrandedDirectory;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube_core::params::DeleteParams;
use serde_json::Value;

use super::{batch::VolumePlan, choice::OpenedBackup, volumes::VolumeRestore};

/// For so long after a restored server has started, a node that is well may still be looking for it.
const RECONNECT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct LostVolume {
    name: String,
    /// The PV.
    object: Value,
    /// The node that the PV names.
    lost_node: String,
    /// Where it is, and after the plan where it goes.
    node: String,
}

#[derive(Default)]
pub struct LostNodes {
    pub names: Vec<String>,
    /// The harms of giving them up.
    pub hazards: Vec<Hazard>,
    /// Those that still have a Node.
    existing: Vec<String>,
    /// By `NAMESPACE/CLAIM`.
    volumes: BTreeMap<String, LostVolume>,
    /// The PVCs of their `hostPath` and `local` PVs, which the user has to restore.
    directories: Vec<StrandedDirectory>,
    /// For those whose standby is newer than the backup.
    promotions: Vec<PlannedPromotion>,
    /// The PVCs on them that `plan` has dealt with, and that are not restored.
    settled: BTreeSet<String>,
    /// Their host paths, each with the node that it goes to.
    paths: Vec<(HostData, String)>,
    /// How many have no backup or no node to go to.
    n_left: usize,
}

impl LostNodes {
    /// Those that the user names. `with_paths` are the nodes that have or had host paths.
    pub fn named(restore: &VolumeRestore, names: &[String], with_paths: &BTreeSet<String>) -> CliResult<LostNodes> {
        let lost = LostNodes::of(restore, names.to_vec(), local_volumes(restore)?)?;
        let is_known = |name: &&String| {
            lost.existing.contains(name)
                || with_paths.contains(*name)
                || lost.volumes.values().any(|it| it.lost_node == **name)
                || lost.directories.iter().any(|it| it.node == **name)
        };
        match names.iter().find(|name| !is_known(name)) {
            Some(name) => Err(CliError::new(format!("node {name} does not exist, and no volume is left on it"))),
            None => Ok(lost),
        }
    }

    /// Those that have not connected since the state was restored, and deleted ones that have left volumes or these paths.
    pub fn found(restore: &VolumeRestore, paths: &[HostData]) -> CliResult<LostNodes> {
        let began = Instant::now();
        let nodes = loop {
            let nodes = restore.cluster.runtime.block_on(restore.cluster.client.api::<Node>(None).all())?;
            if began.elapsed() > RECONNECT_MAX || !nodes.iter().any(|node| may_still_connect(node, Timestamp::now())) {
                break nodes;
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let name = |node: &Value| node["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let known: BTreeSet<String> = nodes.iter().map(name).collect();
        let volumes = local_volumes(restore)?;
        let with_data = volumes.values().map(|volume| &volume.lost_node).chain(paths.iter().map(|data| &data.node));
        let deleted = with_data.filter(|node| !known.contains(*node));
        let names: BTreeSet<String> =
            nodes.iter().filter(|node| is_absent(node)).map(name).chain(deleted.cloned()).collect();
        LostNodes::of(restore, names.into_iter().collect(), volumes)
    }

    fn of(
        restore: &VolumeRestore,
        names: Vec<String>,
        mut volumes: BTreeMap<String, LostVolume>,
    ) -> CliResult<LostNodes> {
        let mut existing = Vec::new();
        for name in &names {
            if check_not_ready(restore, name)? {
                existing.push(name.clone());
            }
            if restore.node.as_ref() == Some(name) {
                return Err(CliError::new(format!("--node: {name} is a lost node; choose another")));
            }
        }
        volumes.retain(|_, volume| names.contains(&volume.lost_node));
        let directories = stranded_directories(restore, &names)?;
        Ok(LostNodes { names, existing, volumes, directories, ..LostNodes::default() })
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Leaves out a volume that cannot be restored, if it is on one of these nodes.
    pub fn strand(&mut self, label: &str, why: &str) {
        if let Some(volume) = self.volumes.remove(label) {
            self.leave_behind(label, &volume.lost_node, why);
        }
    }

    fn leave_behind(&mut self, label: &str, node: &str, why: &str) {
        println!("{label} cannot be restored: {}", plain(why));
        let effect = format!("give up node {node} with the data of PVC {label}, which is not restored");
        self.hazards.push(Hazard::new(HazardKind::StrandsData, label, effect));
        self.settled.insert(label.to_owned());
        self.n_left += 1;
    }

    /// Prints what each volume would be restored from, and where. Keeps the volumes that can be. `paths` are the
    /// host paths that the backup has.
    pub fn plan(&mut self, restore: &VolumeRestore, backup: &mut OpenedBackup, paths: &[HostData]) -> CliResult {
        let (client, runtime) = (&restore.cluster.client, &restore.cluster.runtime);
        let claims = backup.reader.claims().into_iter().filter(|saved| saved.failure.is_none());
        let saved: BTreeMap<String, SavedVolume> = claims.map(|saved| (saved.label(), saved)).collect();
        let taken = if backup.is_repository { None } else { Some(backup.state()?.summary.taken) };
        let query = CopyQuery { without: self.names.clone(), ..CopyQuery::default() };
        let copies = runtime.block_on(volume_copies::report(client, &query))?;
        let lost = Some(saved.iter().map(|(label, saved)| (label.clone(), restore.size_of(saved))).collect());
        let request =
            MoveRequest { nodes: self.names.clone(), to: restore.node.clone(), lost, ..MoveRequest::default() };
        let moves = runtime.block_on(volume_moves::plan(client, &request))?;
        let taken_of = |label: &str| {
            backup.sources.get(label).map(|source| source.taken).or(taken).filter(|_| saved.contains_key(label))
        };
        self.plan_promotions(restore, &copies, &taken_of)?;
        self.place_paths(restore, paths, &moves)?;
        for (label, mut volume) in std::mem::take(&mut self.volumes) {
            if let Some(VolumeStanding::Elsewhere { node, .. }) = copies.volumes.get(&volume.name) {
                println!("{label} needs no backup: node {node} has a newer copy");
                self.settled.insert(label);
                continue;
            }
            let source = backup.sources.get(&label);
            let taken = taken_of(&label);
            warn_of_newer_copies(&label, &volume, taken, &copies);
            // The leader refuses a chosen node to a service whose host path stays behind, but this restore takes it along.
            let with_path = self.paths.iter().find(|(data, _)| claim_labels(data).any(|own| own == label));
            let planned = moves.iter().find(|planned| planned.volumes.contains(&volume.name));
            let planned = planned.filter(|_| with_path.is_none() || restore.node.is_none());
            let target = with_path.map(|(_, node)| node).or(planned.map(|planned| &planned.to));
            volume.node = target.unwrap_or(&volume.node).clone();
            let obstacle = match (saved.get(&label), copies.volumes.get(&volume.name)) {
                (None, _) => Some(lack_of_backup(&label, backup)),
                (_, Some(VolumeStanding::Awaited { nodes })) if !restore.options.overwrite => Some(awaited(nodes)),
                _ if self.names.contains(&volume.node) => Some("no other node can take it".to_owned()),
                _ => planned.and_then(|planned| planned.problem.clone()),
            };
            if let Some(why) = obstacle {
                self.leave_behind(&label, &volume.lost_node, &why);
                continue;
            }
            let age = format_age(taken, Timestamp::now());
            let which = source.map(|source| format!(": {}, {}", source.backup, source.mark)).unwrap_or_default();
            println!("{label} would be restored on {} from a backup that is {age} old{which}", volume.node);
            source.iter().flat_map(|source| &source.notes).for_each(|note| println!("  {note}"));
            if saved.get(&label).is_some_and(|saved| !saved.is_backup_of(&volume.object)) {
                println!("  that backup is of an earlier PVC with this name");
            }

            let effect =
                format!("give up node {}, and lose the writes to PVC {label} since its backup", volume.lost_node);
            let hazard = Hazard::new(HazardKind::LosesWrites, &label, effect);
            self.hazards.push(hazard.with_fix(advise_switching_off(&volume.lost_node)));
            self.volumes.insert(label, volume);
        }
        for stranded in std::mem::take(&mut self.directories) {
            let label = format!("{}/{}", stranded.claim.namespace(), stranded.claim.name());
            self.leave_behind(&label, &stranded.node, &stranded.problem());
        }
        for (what, node) in runtime.block_on(volume_moves::immovable(client, &self.names))? {
            let effect = format!("give up node {node} with {what}");
            self.hazards.push(Hazard::new(HazardKind::StrandsData, format!("node/{node}"), effect));
        }
        let checks = self.existing.iter().map(|it| node_loss::deletion_hazards(client, it, &[HazardKind::StillRuns]));
        self.hazards.extend(runtime.block_on(try_join_all(checks))?.concat());

        self.existing.iter().for_each(|name| println!("node/{name} would be deleted, and its pods replaced"));
        Ok(())
    }

    /// Chooses one node for the host paths of each namespace and lost node, because a project keeps them together.
    fn place_paths(&mut self, restore: &VolumeRestore, paths: &[HostData], moves: &[PlannedMove]) -> CliResult {
        let paths = Vec::from_iter(paths.iter().filter(|data| self.names.contains(&data.node)));
        if paths.is_empty() {
            return Ok(());
        }

        let volumes = local_volumes(restore)?;
        let nodes = restore.cluster.runtime.block_on(restore.cluster.client.api::<Node>(None).all())?;
        let spare = nodes.iter().filter(|node| is_ready(node)).min_by_key(|node| list_at(node, "spec.taints").len());
        let spare = spare.map(|node| text_at(node, "metadata.name").to_owned());

        for data in &paths {
            let together = paths.iter().filter(|other| other.namespace == data.namespace && other.node == data.node);
            let claims = BTreeSet::from_iter(together.flat_map(|other| claim_labels(other)));

            // The paths follow the PVCs of their services, which an earlier attempt may have restored already.
            let mut present = claims.iter().filter_map(|label| Some(&volumes.get(label)?.node));
            let arrived = present.find(|node| !self.names.contains(node));
            let promotion = self.promotions.iter().find(|planned| labels(planned).any(|label| claims.contains(&label)));
            let promoted = promotion.and_then(|planned| Some(&planned.source.as_ref()?.node));
            let moved = moves.iter().find(|planned| {
                planned.problem.is_none()
                    && planned.claims.iter().any(|claim| claims.contains(&format!("{}/{claim}", planned.namespace)))
            });

            let chosen = arrived.or(promoted).or(restore.node.as_ref()).or(moved.map(|planned| &planned.to));
            if let Some(node) = chosen.or(spare.as_ref()).cloned() {
                self.paths.push(((*data).clone(), node));
            }
        }
        Ok(())
    }

    /// Returns the node that takes the place of the lost one for a host path.
    pub fn node_for_paths(&self, data: &HostData) -> Option<&str> {
        let found = self.paths.iter().find(|(own, _)| own.namespace == data.namespace && own.node == data.node);
        found.map(|(_, node)| node.as_str())
    }

    /// Takes the volumes out of the restore whose standbys are newer than their backups, which `taken_of` dates.
    fn plan_promotions(
        &mut self,
        restore: &VolumeRestore,
        copies: &CopyReport,
        taken_of: &dyn Fn(&str) -> Option<Timestamp>,
    ) -> CliResult {
        if copies.copies.iter().all(|copy| copy.state != CopyState::Standby) {
            return Ok(());
        }
        let is_awaited = |volume: &String| {
            matches!(copies.volumes.get(volume), Some(VolumeStanding::Awaited { .. })) && !restore.options.overwrite
        };
        let nodes: BTreeSet<&String> = self.volumes.values().map(|volume| &volume.node).collect();
        for node in self.names.iter().filter(|name| nodes.contains(name)) {
            let request =
                PromotionRequest { node: Some(node.clone()), standbys_only: true, ..PromotionRequest::default() };
            let plans = restore.cluster.runtime.block_on(promotions::plan(&restore.cluster.client, &request))?;
            self.promotions.extend(plans.into_iter().filter(|planned| {
                let standby = planned.source.as_ref().filter(|it| !self.names.contains(&it.node)).map(|it| it.taken);
                standby.is_some()
                    && standby >= labels(planned).map(|label| taken_of(&label)).min().flatten()
                    && labels(planned).all(|label| self.volumes.contains_key(&label))
                    && !planned.volumes.iter().any(is_awaited)
            }));
        }
        self.promotions.iter().for_each(|planned| promotions::print(planned, restore.cluster.client.consent()));
        self.hazards.extend(self.promotions.iter().flat_map(promotions::hazards));
        self.settled.extend(self.promotions.iter().flat_map(labels));
        self.volumes.retain(|label, _| !self.settled.contains(label));
        Ok(())
    }

    /// Deletes the nodes, and promotes the standbys. The hazards must have been accepted.
    pub fn give_up(&self, restore: &VolumeRestore) -> CliResult {
        // The server's review of the deletion does not know that the volumes are restored, and must not ask again.
        let consent = Consent::of(Vec::new(), ConsentMode::Refuse);
        consent.imply(&[HazardKind::StrandsData, HazardKind::Downtime]);
        self.hazards.iter().for_each(|accepted| consent.specify(accepted.id.clone()));
        let client = restore.cluster.client.with_consent(&consent);

        // One may have come back while the question was open.
        let exist = self.names.iter().map(|name| check_not_ready(restore, name)).collect::<CliResult<Vec<bool>>>()?;
        for (name, _) in self.names.iter().zip(exist).filter(|(_, exists)| *exists) {
            let nodes = client.api::<Node>(None);
            restore.cluster.runtime.block_on(nodes.delete(name, &DeleteParams::default()))??;
            println!("node/{name} deleted");
        }
        for planned in &self.promotions {
            restore.cluster.runtime.block_on(promotions::carry_out(&restore.cluster.client, planned))?;
        }
        Ok(())
    }

    /// Corrects a refusal for a hazard that has shown only after the nodes were given up.
    pub fn explain_late_refusal(&self, error: CliError) -> CliError {
        if self.is_empty() {
            return error;
        }
        CliError { message: format!("after giving up {}, {}", self.names.join(", "), error.message), ..error }
    }

    /// `--lost-node a --lost-node b`
    pub fn as_flags(&self) -> String {
        self.names.iter().map(|name| format!("--lost-node {name}")).collect::<Vec<_>>().join(" ")
    }

    /// Whether it is to restore this PVC.
    pub fn has(&self, label: &str) -> bool {
        self.volumes.contains_key(label)
    }

    pub fn has_settled(&self, label: &str) -> bool {
        self.settled.contains(label)
    }

    /// Returns how to restore a PVC that `has` accepts.
    pub fn plan_volume(&self, restore: &VolumeRestore, saved: &SavedVolume) -> io::Result<VolumePlan> {
        let volume = &self.volumes[&saved.label()];
        if restore.options.check {
            return Ok(VolumePlan::Verify(format!("would be restored on node {}", volume.node)));
        }

        let mut spec = restore.spec(saved)?;
        spec.node = Some(volume.node.clone());
        spec.consent.volumes = vec![volume.name.clone()];
        if volume.lost_node != volume.node {
            spec.consent.gives_up_node = Some(volume.lost_node.clone());
        }
        Ok(VolumePlan::Restore(Box::new(spec)))
    }

    pub fn check_none_left(&self) -> CliResult {
        match self.n_left {
            0 => Ok(()),
            n => Err(CliError::new(format!(
                "{n} of the volumes of {} {} not restored; their pods wait",
                self.names.join(", "),
                if n == 1 { "is" } else { "are" }
            ))),
        }
    }
}

fn labels(planned: &PlannedPromotion) -> impl Iterator<Item = String> {
    planned.claims.iter().map(|claim| format!("{}/{claim}", planned.namespace))
}

fn claim_labels(data: &HostData) -> impl Iterator<Item = String> {
    data.claims.iter().map(|claim| format!("{}/{claim}", data.namespace))
}

/// The bound local volumes, by `NAMESPACE/CLAIM`.
fn local_volumes(restore: &VolumeRestore) -> CliResult<BTreeMap<String, LostVolume>> {
    let volumes = restore.cluster.runtime.block_on(restore.cluster.client.api::<PersistentVolume>(None).all())?;
    let volumes = volumes.iter().filter(|volume| volume["status"]["phase"] == "Bound").filter_map(|value| {
        let volume = PersistentVolume::from_value(value).ok()?;
        let (spec, claim) = (volume.spec.as_ref()?, persistent_volumes::claim_of_volume(&volume)?);
        let node = persistent_volumes::local(spec)?.0.to_owned();
        let name = volume.metadata.name.clone()?;
        let lost = LostVolume { name, object: value.clone(), lost_node: node.clone(), node };
        Some((format!("{}/{}", claim.namespace(), claim.name()), lost))
    });
    Ok(volumes.collect())
}

/// Lists the PVCs whose `hostPath` or `local` PV only these nodes have.
fn stranded_directories(restore: &VolumeRestore, lost: &[String]) -> CliResult<Vec<StrandedDirectory>> {
    if lost.is_empty() {
        return Ok(Vec::new());
    }

    let (client, runtime) = (&restore.cluster.client, &restore.cluster.runtime);
    let nodes = runtime.block_on(client.api::<Node>(None).all())?;
    let names = nodes.iter().map(|node| text_at(node, "metadata.name"));
    let remaining = Vec::from_iter(names.filter(|name| lost.iter().all(|own| own != name)));

    let volumes = runtime.block_on(client.api::<PersistentVolume>(None).all())?;
    let stranded = volumes.iter().filter_map(|value| {
        let volume = PersistentVolume::from_value(value).ok()?;
        lost.iter().find_map(|node| StrandedDirectory::of(&volume, node, &remaining))
    });
    Ok(stranded.collect())
}

fn lack_of_backup(label: &str, backup: &OpenedBackup) -> String {
    match backup.elsewhere.iter().find(|(other, _)| other.label() == label) {
        Some((_, id)) => format!("it is not in this backup; use --id {id}"),
        None => "no backup has its data; delete the PVC to start empty".to_owned(),
    }
}

/// Why a volume is not restored while these nodes are silent.
pub fn awaited(nodes: &[String]) -> String {
    let flags: Vec<String> = nodes.iter().map(|node| format!("--lost-node {node}")).collect();
    format!(
        "{} may have a newer copy, and does not answer; start it, or give it up with {}",
        nodes.join(" or "),
        flags.join(" ")
    )
}

/// A move leaves a copy behind for a day, which may be newer than any backup.
fn warn_of_newer_copies(label: &str, volume: &LostVolume, backup: Option<Timestamp>, copies: &CopyReport) {
    let others = copies.copies.iter().filter(|copy| copy.handle == volume.name && !copy.id.is_empty());
    for copy in others.filter(|copy| matches!(copy.state, CopyState::Moved | CopyState::Unused) && copy.since > backup)
    {
        let (node, age, id) = (&copy.node, format_age(copy.since, Timestamp::now()), &copy.id);
        let kept = copy.expires.map(|end| format!(", and keeps it until {} at most", rfc3339(end))).unwrap_or_default();
        println!(
            "warning: {label}: {node} has a copy that is only {age} old{kept}. This restore neither uses nor deletes it; \
             to use it, now or afterwards: copepod volume adopt {id}"
        );
    }
}

fn is_absent(node: &Value) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready["reason"] == NOT_CONNECTED_SINCE_RESTORE)
}

/// The restored server taints absent nodes when it starts.
fn may_still_connect(node: &Value, now: Timestamp) -> bool {
    let taints = node["spec"]["taints"].as_array().into_iter().flatten();
    let times = taints.filter_map(|taint| taint["timeAdded"].as_str()?.parse::<Timestamp>().ok());
    is_absent(node) && times.max().is_none_or(|tainted| now.duration_since(tainted).unsigned_abs() < RECONNECT_MAX)
}

/// Returns whether the node exists.
fn check_not_ready(restore: &VolumeRestore, name: &str) -> CliResult<bool> {
    let response = restore.cluster.runtime.block_on(restore.cluster.client.api::<Node>(None).get(name))?;
    let Some(node) = if_found(response)? else { return Ok(false) };
    if is_ready(&node) {
        let hint = if Node::from_value(&node).is_ok_and(|node| failing_disk::is_failing(&node)) {
            format!("its disk is failing: {}", failing_disk::advice(name, "run this command again"))
        } else {
            format!("to take them along, use `copepod drain {name} --move-volumes`")
        };
        return Err(
            CliError::new(format!("node {name} is Ready, and its volumes are newer than any backup")).hint(hint)
        );
    }
    Ok(true)
}
