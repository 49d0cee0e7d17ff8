//! `downtime` and `strands-data`: a write deletes a node.
//!
//! The start of a drain is not reviewed. Its hazards are in its forecast (`drains::hazards`), and its request announces
//! what the user has accepted, which the drain never exceeds.

use std::collections::BTreeSet;

use copepod_api::{
    Key, NodeReadiness, Object,
    backups::host_data::HostData,
    drain::DrainedWorkload,
    hazards::{Hazard, HazardKind},
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec},
    node::failing_disk,
    persistent_volumes,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
    volume_copies::{DeletedClaim, KEEPS_COPIES_ANNOTATION, UNUSED_COPIES_ANNOTATION},
};
use copepod_controllers::{nodes::drain::workload, workloads::compose::host_paths};
use copepod_store::View;

use super::WriteReview;
use crate::directories::{directory_restore_steps, is_directory_on};

pub fn of_deletions(review: &WriteReview) -> Vec<Hazard> {
    if !review.requests.iter().any(|request| request.target.resource == NODES) {
        return Vec::new();
    }

    let is_deleted = |node: &&Object| {
        review.after.object(&node.key).is_none_or(|after| after.meta.is_terminating() && !node.meta.is_terminating())
    };
    let deleted: Vec<&Object> = review.before.objects(&NODES, None).map(|node| &**node).filter(is_deleted).collect();

    // The pods of a node that is gone are already down.
    let running = deleted.iter().filter(|node| node.node_facts().health == NodeReadiness::Ready);
    let running: BTreeSet<&str> = running.map(|node| node.key.name()).collect();
    let drain = format!("copepod drain {} --move-volumes", Vec::from_iter(running.iter().copied()).join(" "));
    let repair =
        deleted.iter().filter(|node| running.contains(node.key.name())).find_map(|node| failing_disk::advice_for(node));
    let fix = repair.unwrap_or_else(|| format!("to move the pods and volumes first, run `{drain}`"));

    let mut hazards = Vec::new();
    for workload in served_only_by(review.before, &running) {
        let key = Key::new(PODS, workload.namespace.as_str(), workload.name.as_str());
        let effect = format!("stop {workload} without waiting for a replacement");
        hazards.push(review.hazard_to(&key, HazardKind::Downtime, effect, Some(fix.clone()), "stop a workload"));
    }
    for node in deleted.iter().map(|node| node.key.name()) {
        let promote = format!("to continue with standbys or backups, first run `copepod volume promote --node {node}`");
        let fix = if running.contains(node) { &fix } else { &promote };
        let volumes = review.after.objects(&PERSISTENT_VOLUMES, None);
        hazards.extend(volumes.filter_map(|volume| stranded(review, volume, node, fix)));
    }
    hazards.extend(deleted.iter().filter_map(|node| stranded_copies(review.before, node)));
    hazards.extend(stranded_paths(review, &deleted));
    hazards
}

/// Returns the hazards to the host paths of Compose services, unless those services also have them on a remaining node.
fn stranded_paths(review: &WriteReview, deleted: &[&Object]) -> Vec<Hazard> {
    let is_lost = |data: &HostData| deleted.iter().any(|node| node.key.name() == data.node);
    let (lost, kept): (Vec<HostData>, Vec<HostData>) =
        host_paths::host_data(review.before).into_iter().partition(is_lost);
    let is_kept = |data: &HostData| {
        let mut same = kept.iter().filter(|other| other.namespace == data.namespace && other.path == data.path);
        same.any(|other| other.services.is_superset(&data.services))
    };

    let hazard = |data: &HostData| {
        let HostData { namespace, node, path, .. } = data;
        let services = Vec::from_iter(data.services.iter().map(|(_, service)| format!("{namespace}/{service}")));
        let effect = format!("take away the files of {} in the host path {path} of {node}", services.join(", "));
        let fix = format!(
            "to continue from a backup on another node, switch {node} off, and run `copepod restore BACKUP --lost-node {node}`"
        );
        let key = Key::new(PODS, namespace.as_str(), data.name().as_str());
        review.hazard_to(&key, HazardKind::StrandsData, effect, Some(fix), "take away the files of a host path")
    };
    lost.iter().filter(|data| !is_kept(data)).map(hazard).collect()
}

/// Returns the hazard to the copies that a node keeps without a PV. A copy that a move has left has a successor, and
/// does not count.
fn stranded_copies(view: &View, node: &Object) -> Option<Hazard> {
    // The survey's annotations follow a deletion only after a moment. A retained PV has a hazard of its own.
    let is_kept = |record: DeletedClaim| {
        let volume = view.object(&Key::new(PERSISTENT_VOLUMES, "", record.handle));
        volume.is_none_or(|volume| volume.meta.is_terminating() && !record.is_accepted)
    };
    let is_listed =
        [KEEPS_COPIES_ANNOTATION, UNUSED_COPIES_ANNOTATION].iter().any(|it| node.meta.annotations.contains_key(it));
    if !is_listed && !DeletedClaim::all_on(node).any(is_kept) {
        return None;
    }

    let name = node.key.name();
    let effect = format!("take away the files of deleted or replaced volumes that {name} still keeps");
    let fix = "`copepod volume list` shows the kept copies; to keep one, adopt it with `copepod volume adopt ID`, and \
               move its PVC to another node";
    Some(Hazard::new(HazardKind::StrandsData, format!("node/{name}"), effect).with_fix(fix))
}

/// Returns the workloads that have ready pods on these nodes, and on no others.
fn served_only_by(view: &View, nodes: &BTreeSet<&str>) -> BTreeSet<DrainedWorkload> {
    let serves = |pod: &Object| pod.facts().is_ready && !pod.meta.is_terminating();
    let pods = nodes.iter().flat_map(|node| view.pods_on(node)).filter(|pod| serves(pod));
    let mut workloads: BTreeSet<DrainedWorkload> = pods.map(|pod| workload::of_pod(view, pod)).collect();
    workloads.retain(|workload| !["DaemonSet", "Node"].contains(&workload.kind.as_str()));

    let namespaces: BTreeSet<String> = workloads.iter().map(|workload| workload.namespace.clone()).collect();
    for pod in namespaces.iter().flat_map(|namespace| view.objects(&PODS, Some(namespace))) {
        if serves(pod) && pod.node.as_deref().is_some_and(|node| !nodes.contains(node)) {
            workloads.remove(&workload::of_pod(view, pod));
        }
    }
    workloads
}

/// Returns the hazard to a volume, if its files are on the node and somebody still wants them.
fn stranded(review: &WriteReview, volume: &Object, node: &str, fix: &str) -> Option<Hazard> {
    let spec = volume.decoded::<PersistentVolume>().ok()?.spec?;
    if volume.meta.is_terminating() || !is_stored_on(&spec, node) {
        return None;
    }

    let reference = spec.claim_ref.as_ref()?;
    let key = Key::new(PERSISTENT_VOLUME_CLAIMS, reference.namespace.as_deref()?, reference.name.as_deref()?);
    let is_bound = |claim: &Object| reference.uid.as_ref().is_none_or(|uid| *uid == claim.meta.uid);
    let is_ephemeral = |claim: &Object| claim.meta.controller().is_some_and(|owner| owner.kind == "Pod");
    let claim = review.after.object(&key).filter(|claim| is_bound(claim));
    let is_in_use = claim.is_some_and(|claim| !claim.meta.is_terminating() && !is_ephemeral(claim));
    if !is_in_use && spec.persistent_volume_reclaim_policy.as_deref() != Some("Retain") {
        return None;
    }

    let owner = if is_in_use { "PVC" } else { "the deleted PVC" };
    let effect = format!("take away the files of {owner} {}/{}, which are on {node}", key.namespace(), key.name());
    let fix = is_in_use.then(|| match persistent_volumes::local(&spec) {
        Some(_) => fix.to_owned(),
        None => format!("afterwards, {}", directory_restore_steps(key.namespace(), key.name(), volume.key.name())),
    });
    Some(review.hazard_to(&key, HazardKind::StrandsData, effect, fix, "take away the files of a PVC"))
}

/// Whether a volume's files are on the disk of a node.
fn is_stored_on(spec: &PersistentVolumeSpec, node: &str) -> bool {
    match persistent_volumes::local(spec) {
        Some((own_node, _)) => own_node == node,
        None => is_directory_on(spec, node),
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{Request, User, drain::DrainRequest, k8s_openapi::api::core::v1::Node};

    use super::*;
    use crate::{
        drains::tests::{
            announced,
            cluster::{Cluster, drain_requests},
            workloads::report_health,
        },
        hazards::review,
    };

    /// Only `db` needs a particular node.
    const SHOP: &str = "node n1 | node n2 | node n3 | deployment db 1 recreate local=n1 | deployment web 3 apart \
        | statefulset pair 2 own=n2,n3";

    fn ids(hazards: Vec<Hazard>) -> Vec<String> {
        hazards.iter().map(|hazard| hazard.id.to_string()).collect()
    }

    fn reviewed(cluster: &Cluster, requests: &[Request]) -> Vec<String> {
        ids(review(&cluster.view, requests, cluster.now, &|_| true))
    }

    fn deletion(cluster: &Cluster, node: &str) -> Vec<String> {
        let ids = reviewed(cluster, &[Request::delete::<Node>(&User::system("admin"), "", node, Default::default())]);
        ids.iter().map(|id| id.split('/').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn the_forecast_of_a_drain_has_its_hazards_and_its_start_is_not_refused() {
        let cluster = Cluster::of(SHOP, 1);

        for (nodes, expected) in [("n1", &["downtime:db/db"][..]), ("n2", &[])] {
            let plan = cluster.plan(nodes, &DrainRequest::default());
            assert_eq!(ids(plan.drain_hazards(&cluster.view, &|_| true)), expected, "{nodes}");
            assert!(reviewed(&cluster, &drain_requests(nodes, &announced(&plan))).is_empty(), "{nodes}");
        }
    }

    #[test]
    fn deleting_a_node_strands_its_volumes_and_stops_what_runs_only_there() {
        let cluster = Cluster::of(SHOP, 1);

        assert_eq!(deletion(&cluster, "n1"), ["downtime:db", "strands-data:db"]);
        assert_eq!(deletion(&cluster, "n2"), ["strands-data:pair"]);
    }

    #[test]
    fn deleting_a_node_strands_the_host_paths_that_only_it_has() {
        let strands = |cluster: &Cluster, node: &str| deletion(cluster, node).contains(&"strands-data:db".to_owned());

        for (path, expected) in [("/srv/db writes", true), ("/srv/db", false), ("/run/db.sock writes", false)] {
            let mut cluster = Cluster::of(&format!("node n1 | deployment db 1 host-path={path} | node n2"), 1);
            assert_eq!(strands(&cluster, "n1"), expected, "{path}");
            assert!(!strands(&cluster, "n2"), "{path}");

            cluster.submit(&[report_health("n1", "Unknown")]);
            assert_eq!(strands(&cluster, "n1"), expected, "{path}");
        }

        let spread = Cluster::of("node n1 | node n2 | deployment db 2 apart host-path=/srv/db writes", 1);
        assert!(!strands(&spread, "n1"));
    }

    #[test]
    fn deleting_a_node_strands_the_copies_that_it_keeps() {
        for annotation in [KEEPS_COPIES_ANNOTATION, UNUSED_COPIES_ANNOTATION] {
            let mut cluster = Cluster::of("node n1 | node n2", 1);
            let patch = serde_json::json!({"metadata": {"annotations": {annotation: "true"}}});
            cluster.submit(&[Request::merge::<Node>(&User::system("admin"), "", "n1", patch)]);

            assert_eq!(deletion(&cluster, "n1"), ["strands-data:node"]);
            assert!(deletion(&cluster, "n2").is_empty());
        }
    }

    #[test]
    fn deleting_a_node_that_is_gone_and_has_no_volumes_has_no_hazard() {
        let mut cluster = Cluster::of("node n1 | deployment web 1", 1);
        assert_eq!(deletion(&cluster, "n1"), ["downtime:web"]);

        cluster.submit(&[report_health("n1", "Unknown")]);
        assert!(deletion(&cluster, "n1").is_empty());
    }
}
