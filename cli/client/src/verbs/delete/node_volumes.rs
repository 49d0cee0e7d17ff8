//! Warns about the volumes whose files are on a node that is being deleted.

use std::time::Duration;

use copepod_api::{
    FromJson,
    json::{list_at, text_at},
    persistent_volumes,
    standby::STANDBY_CONDITION,
    volume_state::ClaimMarks,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use serde_json::Value;
use tokio::time::timeout;

use crate::connection::Client;

/// How long the command waits for the lists of PVs and PVCs.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the warnings. A user who may not list PVs gets none.
pub async fn warn(client: &Client, nodes: &[&str]) {
    if nodes.is_empty() {
        return;
    }

    let volumes = client.api::<PersistentVolume>(None);
    let claims = client.api::<PersistentVolumeClaim>(None);
    let (volumes, claims) = tokio::join!(timeout(LIST_TIMEOUT, volumes.all()), timeout(LIST_TIMEOUT, claims.all()));
    let Ok(Ok(volumes)) = volumes else { return };
    let claims = claims.ok().and_then(Result::ok).unwrap_or_default();

    for warning in volumes.iter().filter_map(|volume| warning(volume, &claims, nodes)) {
        eprintln!("warning: {warning}");
    }
}

fn warning(volume: &Value, claims: &[Value], nodes: &[&str]) -> Option<String> {
    if !volume["metadata"]["deletionTimestamp"].is_null() {
        return None;
    }

    let spec = PersistentVolume::from_value(volume).ok()?.spec?;
    let node = nodes.iter().find(|node| is_stored_on(&spec, node))?;

    let reference = &volume["spec"]["claimRef"];
    let subject = if volume["status"]["phase"] == "Bound" {
        format!("PVC {}/{}", text_at(reference, "namespace"), text_at(reference, "name"))
    } else {
        format!("PV {}", text_at(volume, "metadata.name"))
    };

    let claim = claims.iter().find(|claim| claim["metadata"]["uid"] == reference["uid"]);
    if let Some(standby) = claim.and_then(standby_node).filter(|standby| !nodes.contains(standby)) {
        return Some(format!(
            "node {node} has the volume of {subject}, whose standby on {standby} may be missing the latest writes; \
             `copepod volume promote --node {node}` continues with the standby"
        ));
    }

    Some(format!(
        "node {node} has the only copy of the volume of {subject}; keep that machine's disk, because the data is \
         unavailable until the machine joins again or you restore a backup"
    ))
}

/// Whether a volume's files are on the disk of a node. The node affinity of other volumes only limits access to them.
fn is_stored_on(spec: &PersistentVolumeSpec, node: &str) -> bool {
    if let Some((own_node, _)) = persistent_volumes::local(spec) {
        return own_node == node;
    }

    let is_directory = spec.local.is_some() || spec.host_path.is_some();
    is_directory
        && spec.node_affinity.is_some()
        && persistent_volumes::is_reachable(spec, node, |label| (label == "kubernetes.io/hostname").then_some(node))
}

/// Returns the node that has a complete standby of a claim.
fn standby_node(claim: &Value) -> Option<&str> {
    let condition = list_at(claim, "status.conditions").iter().find(|it| it["type"] == STANDBY_CONDITION)?;
    let is_complete = condition["lastProbeTime"].is_string();

    ClaimMarks::of(claim).standby_node.filter(|_| is_complete)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the PV of the PVC `shop/data`, which only pods on n1 can use.
    fn volume(source: &str, fields: Value) -> Value {
        let claim = json!({"namespace": "shop", "name": "data", "uid": "u"});
        let spec = json!({source: fields, "claimRef": claim, "nodeAffinity": persistent_volumes::affinity_to("n1")});

        json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": spec,
            "status": {"phase": "Bound"},
        })
    }

    fn csi_volume(driver: &str) -> Value {
        volume("csi", json!({"driver": driver, "volumeHandle": "pv"}))
    }

    #[test]
    fn only_volumes_on_the_disk_of_a_deleted_node_are_reported() {
        let local = csi_volume(persistent_volumes::LOCAL_PROVISIONER);
        let directory = volume("local", json!({"path": "/mnt"}));
        let mut retained = local.clone();
        retained["status"]["phase"] = json!("Released");

        for (volume, subject) in [(&local, "PVC shop/data"), (&directory, "PVC shop/data"), (&retained, "PV pv")] {
            let text = warning(volume, &[], &["n2", "n1"]).unwrap();

            assert!(text.starts_with(&format!("node n1 has the only copy of the volume of {subject};")), "{text}");
            assert_eq!(warning(volume, &[], &["n2"]), None);
        }

        assert_eq!(warning(&csi_volume("disk.example.org"), &[], &["n1"]), None);
    }

    #[test]
    fn a_standby_counts_if_it_is_complete_and_its_node_stays() {
        let local = csi_volume(persistent_volumes::LOCAL_PROVISIONER);
        let taken = Some("2027-01-01T00:00:00Z");

        for (taken, nodes, expected) in
            [(taken, &["n1"][..], "standby on n2"), (taken, &["n1", "n2"], "only copy"), (None, &["n1"], "only copy")]
        {
            let claim = json!({
                "metadata": {"uid": "u", "annotations": {"local.copepod.io/standby-node": "n2"}},
                "status": {"conditions": [{"type": STANDBY_CONDITION, "lastProbeTime": taken}]},
            });

            let text = warning(&local, &[claim], nodes).unwrap();
            assert!(text.contains(expected), "{text}");
        }
    }
}
