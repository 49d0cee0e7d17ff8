//! Finds the node that has the files of a claim, and opens a tunnel to them.

use std::io;

use bytes::Bytes;
use copepod_api::{
    Status, StatusResult, TypedObject,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    persistent_volumes,
    resource::{NODES, PODS},
};
use copepod_apiserver::{ChannelFrame, TunnelChannels};
use copepod_archive::{VolumeOperation, VolumePlace, VolumeTransfer};
use copepod_backup::SavedVolume;
use copepod_store::{ClusterStore, View};
use futures::{Sink, SinkExt, Stream, StreamExt};
use serde::{Deserialize, Serialize};

use super::ClusterBackups;

/// What a client of the admin API wants of a claim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeRequest {
    pub namespace: String,
    pub claim: String,
    /// Of the claim.
    pub uid: String,
    /// The node, for a directory that several have.
    pub node: Option<String>,
    pub operation: VolumeOperation,
}

impl VolumeRequest {
    pub fn of(volume: &SavedVolume, node: Option<String>, operation: VolumeOperation) -> VolumeRequest {
        let SavedVolume { namespace, name, uid, .. } = volume;
        VolumeRequest { namespace: namespace.clone(), claim: name.clone(), uid: uid.clone(), node, operation }
    }
}

impl ClusterBackups {
    /// What the node sends, and the way to it. Only the leader has sessions with agents.
    pub async fn open_volume(
        &self,
        request: VolumeRequest,
    ) -> StatusResult<(impl Stream<Item = io::Result<Bytes>> + use<>, impl Sink<Bytes, Error = io::Error> + use<>)>
    {
        let view = self.store.linearizable_view().await?;
        let (node, place) = locate(&view, &request).map_err(|why| Status::new(409, "Conflict", why))?;
        let VolumeRequest { namespace, claim, operation, .. } = request;
        self.open_tunnel(&node, VolumeTransfer { namespace, claim, place, operation }).await
    }

    pub async fn open_tunnel(
        &self,
        node: &str,
        transfer: VolumeTransfer,
    ) -> StatusResult<(impl Stream<Item = io::Result<Bytes>> + use<>, impl Sink<Bytes, Error = io::Error> + use<>)>
    {
        let TunnelChannels { from_node, to_node } = self.tunnels.volume_content(node, &transfer).await?;
        let broken = |status: Status| io::Error::other(status.message().to_owned());
        let to_node =
            to_node.sink_map_err(broken).with(|data| std::future::ready(Ok(ChannelFrame { channel: 0, data })));
        Ok((from_node.map(move |frame| frame.map(|frame| frame.data).map_err(broken)), to_node))
    }
}

fn locate(view: &View, request: &VolumeRequest) -> Result<(String, VolumePlace), String> {
    let claim = view.get::<PersistentVolumeClaim>(&request.namespace, &request.claim);
    let claim = claim.filter(|claim| claim.uid() == request.uid).ok_or("the claim was deleted")?;
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    let volume =
        view.get::<PersistentVolume>("", name).filter(|volume| persistent_volumes::is_bound_to(&claim, volume));
    let spec = volume.as_ref().and_then(|volume| volume.spec.as_ref()).ok_or("the claim has no volume")?;
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err("it is a block device, and backups hold files".to_owned());
    }
    if let Some((node, handle)) = persistent_volumes::local(spec) {
        return Ok((node.to_owned(), VolumePlace::Local { handle: handle.to_owned() }));
    }
    let users = users(view, &claim);
    if let Some(path) = spec.host_path.as_ref().map(|it| &it.path).or(spec.local.as_ref().map(|it| &it.path)) {
        let nodes = view.objects(&NODES, None);
        let nodes = nodes
            .filter(|node| persistent_volumes::is_reachable(spec, node.key.name(), |key| node.meta.labels.get(key)));
        let nodes: Vec<&str> = nodes.map(|node| node.key.name()).collect();
        let wanted = users.iter().map(|user| user.node.as_str()).chain(request.node.as_deref());
        let node = wanted
            .into_iter()
            .find(|node| nodes.contains(node))
            .or(nodes.first().copied().filter(|_| nodes.len() == 1));
        let why = format!(
            "{} nodes may have {path}, and no pod shows which: give its volume a nodeAffinity for one",
            nodes.len()
        );
        return Ok((node.ok_or(why)?.to_owned(), VolumePlace::Path { path: path.clone() }));
    }
    if spec.csi.is_none() && spec.iscsi.is_none() && spec.nfs.is_none() {
        return Err("nodes cannot mount a volume of its kind".to_owned());
    }
    let why = "a volume of NFS or of a CSI driver is reached through a running pod that mounts it, and there is none";
    let user = users.into_iter().find(|user| user.is_running).ok_or(why)?;
    let path = match spec.nfs {
        None => format!("volumes/kubernetes.io~csi/{name}/mount"),
        Some(_) => format!("volumes/kubernetes.io~nfs/{}", user.volume),
    };
    Ok((user.node, VolumePlace::Mounted { pod: user.uid, path }))
}

/// A pod on a node that names a claim.
struct ClaimUser {
    node: String,
    uid: String,
    /// What the pod calls the volume.
    volume: String,
    is_running: bool,
}

/// Those that run come first.
fn users(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Vec<ClaimUser> {
    let users = view.objects(&PODS, Some(claim.key().namespace())).filter_map(|object| {
        let (node, pod) = (object.node.as_deref()?, object.decoded::<Pod>().ok()?);
        let (volume, ..) = persistent_volumes::claims(&pod).find(|(_, name, _)| name == claim.key().name())?;
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_running = phase == Some("Running") && !object.meta.is_terminating();
        Some(ClaimUser { node: node.to_owned(), uid: object.meta.uid.clone(), volume: volume.to_owned(), is_running })
    });
    let mut users: Vec<ClaimUser> = users.collect();
    users.sort_by_key(|user| !user.is_running);
    users
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Key, Op, Precondition, Timestamp, Txn,
        resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    };
    use serde_json::{Value, json};

    use super::*;

    /// Where a claim's files are, in a cluster of two nodes with perhaps a pod in that phase on the second.
    fn located(mut spec: Value, phase: Option<&str>, holder: &str) -> String {
        spec["claimRef"] = json!({"namespace": "d", "name": "c", "uid": holder});
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}]);
        let pod = json!({"spec": {"nodeName": "n2", "containers": [], "volumes": volumes}, "status": {"phase": phase}});
        let objects = [
            (NODES, "", "n1", json!({})),
            (NODES, "", "n2", json!({})),
            (PERSISTENT_VOLUMES, "", "v", json!({"spec": spec})),
            (PERSISTENT_VOLUME_CLAIMS, "d", "c", claim),
        ];
        let ops = objects.into_iter().chain(phase.map(|_| (PODS, "d", "p", pod)));
        let ops = ops.map(|(resource, namespace, name, mut object)| {
            object["metadata"] = json!({"namespace": namespace, "name": name, "uid": name});
            Op::Put {
                key: Key::new(resource, namespace, name),
                body: EncodedObject::encode(&object),
                expect: Precondition::Any,
            }
        });
        let (view, _) = View::default().apply(&Txn { ops: ops.collect() }, Timestamp::UNIX_EPOCH).unwrap();
        let operation = VolumeOperation::Save { deduplicates: false };
        let request =
            VolumeRequest { namespace: "d".into(), claim: "c".into(), uid: "c".into(), node: None, operation };
        locate(&view, &request).map_or_else(|why| why, |(node, place)| format!("{node} {place:?}"))
    }

    #[test]
    fn files_are_found_where_they_are_or_it_is_said_why_not() {
        let on_n1 = json!({"required": {"nodeSelectorTerms": [{"matchFields": [
            {"key": "metadata.name", "operator": "In", "values": ["n1"]},
        ]}]}});
        let (csi, nfs) =
            (json!({"csi": {"driver": "d", "volumeHandle": "h"}}), json!({"nfs": {"server": "s", "path": "/"}}));
        for (spec, phase, expected) in [
            (json!({"local": {"path": "/x"}, "nodeAffinity": on_n1}), Some("Pending"), "n1 Path"),
            (json!({"hostPath": {"path": "/x"}}), Some("Succeeded"), "n2 Path"),
            (json!({"hostPath": {"path": "/x"}}), None, "2 nodes may have /x"),
            (json!({"local": {"path": "/dev/x"}, "volumeMode": "Block"}), None, "it is a block device"),
            (csi.clone(), Some("Running"), r#"n2 Mounted { pod: "p", path: "volumes/kubernetes.io~csi/v/mount" }"#),
            (nfs, Some("Running"), r#"n2 Mounted { pod: "p", path: "volumes/kubernetes.io~nfs/data" }"#),
            (csi.clone(), Some("Pending"), "a volume of NFS or of a CSI driver is reached through a running pod"),
        ] {
            let found = located(spec, phase, "c");
            assert!(found.starts_with(expected), "{found}");
        }
        assert_eq!(located(csi, Some("Running"), "another"), "the claim has no volume");
    }
}
