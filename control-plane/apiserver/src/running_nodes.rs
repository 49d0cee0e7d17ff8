//! `still-runs`: finds out whether a node that is about to be given up is really off.
//!
//! The servers know only that a node has no session. After a change of a firewall, or a crash of its agent, its pods keep
//! accepting writes, and a second copy of them would lose those. So the leader has other nodes probe it, at the moment
//! of the request. The probes go to one of its pod addresses (`network/src/routing/probe.rs`), so a machine that has only
//! taken over the node's address does not answer them. Silence proves nothing, and so lifts no other hazard.

use std::time::Duration;

use copepod_api::{
    Key, NodeReadiness, Object, Request, RequestAction,
    compose::data_paths,
    hazards::{Hazard, HazardKind},
    k8s_openapi::api::core::v1::PersistentVolume,
    percent_encoding,
    persistent_volumes::WrittenVolume,
    resource::NODES,
    volume_copies::VolumeRecord,
};
use copepod_store::View;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};

use crate::{Tunnels, extensions::own_requests::get_from_node};

/// How long an agent may take to respond. A probe without an answer takes half of that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How many nodes send a probe. This bounds the work in a large cluster.
const PROBING_NODES_MAX: usize = 16;

/// Returns the hazard of giving up a node, if it runs although the leader cannot make it stop its pods.
pub async fn still_runs(view: &View, tunnels: &dyn Tunnels, name: &str) -> Option<Hazard> {
    // No node has a route to one that was deleted.
    let node = view.object(&Key::new(NODES, "", name))?;

    // A node that has just been cut off still counts as reporting.
    if is_reporting(node) && ask(tunnels, name, "/healthz").await.is_some() {
        return None;
    }
    if !is_reached_by_others(view, tunnels, name).await {
        return None;
    }

    let effect = format!(
        "give up node {name}, which has lost contact with the servers but still answers other nodes; its pods would \
         keep accepting writes, and those would be lost"
    );
    let fix = format!("reconnect {name} to the servers and check its agent, or switch the machine off");
    Some(Hazard::new(HazardKind::StillRuns, format_args!("node/{name}"), effect).with_fix(fix))
}

/// Returns the hazards of the nodes that these requests delete.
pub(crate) async fn of_deletions(view: &View, tunnels: &dyn Tunnels, requests: &[Request]) -> Vec<Hazard> {
    let deletes_node = |it: &&Request| it.target.resource == NODES && matches!(it.action, RequestAction::Delete { .. });
    let names = requests.iter().filter(deletes_node).map(|request| &*request.target.name);
    let checks: Vec<_> = names.filter(|it| has_state(view, it)).map(|it| still_runs(view, tunnels, it)).collect();

    join_all(checks).await.into_iter().flatten().collect()
}

/// Returns whether the deletion of a node can lead to a second copy of something that must run only once.
///
/// A local volume counts although it stays on the node, because nobody can probe the node when it is promoted later.
fn has_state(view: &View, node: &str) -> bool {
    let is_stateful = |pod: &Object| {
        let value = pod.to_value();
        let has_ended = matches!(value["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let has_identity = pod.meta.controller().is_some_and(|owner| owner.kind == "StatefulSet");
        let writes = WrittenVolume::of(&value).iter().any(|volume| !matches!(volume, WrittenVolume::HostPath(_)));
        !has_ended && (has_identity || writes || !data_paths(&value).is_empty())
    };
    // After a restore of the state, any node may have the newest copy of an unverified volume.
    let may_be_there = |record: VolumeRecord<'_>| record.node == node || record.unverified_since.is_some();

    view.pods_on(node).any(|pod| is_stateful(pod))
        || view.list::<PersistentVolume>(None).any(|volume| VolumeRecord::of(&volume).is_some_and(may_be_there))
}

fn is_reporting(node: &Object) -> bool {
    node.node_facts().health != NodeReadiness::Unknown
}

async fn is_reached_by_others(view: &View, tunnels: &dyn Tunnels, name: &str) -> bool {
    let path = format!("/network/peers/{}", percent_encoding::encode(name));
    let mut responses = FuturesUnordered::new();
    for other in view.objects(&NODES, None) {
        if other.key.name() != name && is_reporting(other) && responses.len() < PROBING_NODES_MAX {
            responses.push(ask(tunnels, other.key.name(), &path));
        }
    }

    while let Some(response) = responses.next().await {
        if response.is_some_and(|body| matches!(serde_json::from_slice(&body), Ok(true))) {
            return true;
        }
    }
    false
}

/// Returns the response of an agent, or `None` if it gives none in time.
async fn ask(tunnels: &dyn Tunnels, node: &str, path: &str) -> Option<bytes::Bytes> {
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, get_from_node(tunnels, node, path)).await.ok()?;
    response.inspect_err(|error| tracing::debug!(node, path, error, "an agent has not responded")).ok()
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Op, Precondition, Resource, Timestamp,
        compose::SERVICE_LABEL,
        persistent_volumes::{LOCAL_PROVISIONER, affinity_to},
        resource::{PERSISTENT_VOLUMES, PODS},
    };
    use serde_json::{Value, json};

    use super::*;

    fn view_with(resource: Resource, namespace: &str, object: &Value) -> View {
        let mut view = View::default();
        let (key, body) = (Key::new(resource, namespace, "it"), EncodedObject::encode(object));
        view.apply_op(&Op::Put { key, body, expect: Precondition::Absent }, Timestamp::UNIX_EPOCH).unwrap();
        view
    }

    #[test]
    fn only_a_pod_that_must_not_run_twice_is_state() {
        let claim =
            |read_only: bool| json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": read_only}});
        let directory = json!({"name": "v", "hostPath": {"path": "/srv"}});

        for (owner, volume, phase, expected) in [
            ("ReplicaSet", claim(false), "Running", true),
            ("StatefulSet", directory.clone(), "Running", true),
            ("ReplicaSet", claim(true), "Running", false),
            ("DaemonSet", directory, "Running", false),
            ("Job", claim(false), "Succeeded", false),
        ] {
            let owners = json!([{"kind": owner, "name": "o", "uid": "o", "controller": true}]);
            let pod = json!({
                "metadata": {"namespace": "shop", "name": "it", "uid": "it", "ownerReferences": owners},
                "spec": {"nodeName": "n1", "containers": [{"volumeMounts": [{"name": "v"}]}], "volumes": [volume]},
                "status": {"phase": phase},
            });
            let view = view_with(PODS, "shop", &pod);
            assert_eq!([has_state(&view, "n1"), has_state(&view, "n2")], [expected, false], "{pod}");
        }
    }

    #[test]
    fn the_host_path_of_a_service_is_state() {
        let volume = json!({"name": "v", "hostPath": {"path": "/srv/db"}});
        let pod = json!({
            "metadata": {"namespace": "shop", "name": "it", "uid": "it", "labels": {SERVICE_LABEL: "db"}},
            "spec": {"nodeName": "n1", "containers": [{"volumeMounts": [{"name": "v"}]}], "volumes": [volume]},
        });
        assert!(has_state(&view_with(PODS, "shop", &pod), "n1"));
    }

    #[test]
    fn a_local_volume_is_state_of_its_own_node() {
        let spec =
            json!({"csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "it"}, "nodeAffinity": affinity_to("n1")});
        let view = view_with(PERSISTENT_VOLUMES, "", &json!({"metadata": {"name": "it", "uid": "it"}, "spec": spec}));

        assert_eq!([has_state(&view, "n1"), has_state(&view, "n2")], [true, false]);
    }
}
