//! What the cluster is told of a node's drivers and volumes: its CSINode, its topology labels, and `volumesInUse`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use copepod_api::{Backoff, CollectMap, node::restriction::may_node_set_label};
use copepod_cluster_client::{ApiError, collection};
use copepod_csi::CsiDriverClient;
use k8s_openapi::api::{core::v1::Node, storage::v1::CSINode};
use serde_json::{Map, Value, json};
use tokio::sync::{Mutex, Notify};

use super::{NodeCsi, volume_limits};

/// The ids of the node by driver, where attachers look that know no CSINode.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

const TELL_AGAIN: Backoff = Backoff::new(Duration::from_secs(1), super::REFRESH_EVERY);

/// The attached volumes that this node may have mounted. They are not detached while the node's status names them.
#[derive(Default)]
pub(super) struct VolumesInUse {
    /// What a server has confirmed; `None` if that is not known. Held during a request, so that those who wait for it
    /// share the next.
    confirmed: Mutex<Option<BTreeSet<String>>>,
    changed: Notify,
}

impl VolumesInUse {
    /// Returns when the status has all volumes that were recorded before this call.
    pub async fn report(&self, csi: &NodeCsi) -> Result<(), ApiError> {
        let mut confirmed = self.confirmed.lock().await;
        let records = csi.publications.all().into_iter().filter(|record| record.is_attached);
        let in_use: BTreeSet<String> = records.map(|record| record.id.unique_name()).collect();
        if confirmed.take().as_ref() != Some(&in_use) {
            let patch = json!({"status": {"volumesInUse": (!in_use.is_empty()).then_some(&in_use)}});
            csi.api.merge_status(&collection::<Node>(None), &csi.node, &patch).await?;
        }
        *confirmed = Some(in_use);
        Ok(())
    }

    pub fn report_soon(&self) {
        self.changed.notify_one();
    }
}

/// Tells everything when a session begins, as the Node may have been deleted or restored meanwhile, and then what
/// changes. A node that never had a driver sends nothing. Runs for as long as the agent does.
pub(super) async fn keep(csi: &NodeCsi) {
    let drivers = async {
        loop {
            let (changed, reconnected) = (csi.drivers.changed(), csi.api.connection_changed());
            if csi.directory.has_known_drivers() {
                until_told(csi, "the node's CSI drivers", || tell_drivers(csi)).await;
            }
            tokio::select! { () = changed => (), () = reconnected => (), () = volume_limits::changed(csi) => () }
        }
    };
    let volumes = async {
        loop {
            let reconnected = csi.api.connection_changed();
            if csi.directory.has_known_drivers() {
                until_told(csi, "the volumes in use", || csi.in_use.report(csi)).await;
            }
            tokio::select! {
                // If both have happened, the new session must not be missed.
                biased;
                () = reconnected => *csi.in_use.confirmed.lock().await = None,
                () = csi.in_use.changed.notified() => (),
            }
        }
    };
    tokio::join!(drivers, volumes);
}

/// Gives up without a session: the next one begins with this.
async fn until_told<F: Future<Output = Result<(), ApiError>>>(csi: &NodeCsi, what: &str, tell: impl Fn() -> F) {
    let mut pause = TELL_AGAIN.first;
    while csi.api.channel().is_some()
        && let Err(error) = tell().await
    {
        tracing::warn!(%error, "failed to report {what} to the control plane; retrying");
        let _ = tokio::time::timeout(pause, csi.api.connection_changed()).await;
        pause = TELL_AGAIN.after(pause);
    }
}

async fn tell_drivers(csi: &NodeCsi) -> Result<(), ApiError> {
    let (drivers, name) = (csi.drivers.all(), &csi.node);
    // The labels come first: provisioners look for those that the CSINode names.
    let patch = json!({"metadata": node_metadata(csi, &drivers)});
    let node = csi.api.merge(&collection::<Node>(None), name, &patch).await?;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node["metadata"]["uid"]});
    let drivers: Vec<Value> = drivers.values().map(|driver| csi_node_driver(driver)).collect();
    let object = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
        "metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"drivers": drivers},
    });
    let csi_nodes = collection::<CSINode>(None);
    match csi.api.merge(&csi_nodes, name, &object).await {
        Err(ApiError::Refused { code: 404, .. }) => csi.api.create(&csi_nodes, &object).await,
        patched => patched,
    }
    .map(drop)
}

/// Labels stay when their driver goes: it is mostly back in a moment, and volumes name them.
fn node_metadata(csi: &NodeCsi, drivers: &BTreeMap<String, Arc<CsiDriverClient>>) -> Value {
    let mut labels = Map::new();
    for driver in drivers.values() {
        for (key, value) in topology(driver) {
            if may_node_set_label(key) {
                labels.insert(key.clone(), json!(value));
            } else {
                let how = copepod_api::node::restriction::label_command(&csi.node, key, value);
                let message =
                    format!("CSI driver {} requires a label that a node may not set on itself: {how}", driver.name);
                csi.events.of_node("Warning", "LabelsRefused", message);
            }
        }
    }
    let ids: BTreeMap<&String, &String> =
        drivers.iter().map(|(name, driver)| (name, &driver.node.node_id)).collect_map();
    json!({"labels": labels, "annotations": {NODE_IDS: (!ids.is_empty()).then(|| json!(ids).to_string())}})
}

fn topology(driver: &CsiDriverClient) -> impl Iterator<Item = (&String, &String)> {
    driver.node.accessible_topology.iter().flat_map(|topology| &topology.segments)
}

fn csi_node_driver(driver: &CsiDriverClient) -> Value {
    let keys: Vec<&String> = topology(driver).map(|(key, _)| key).collect();
    let mut entry = json!({"name": driver.name, "nodeID": driver.node.node_id, "topologyKeys": keys});
    if let Some(count) = driver.volume_limit() {
        entry["allocatable"] = json!({ "count": count });
    }
    entry
}
