//! Finds the node that has the files of a claim, and opens a tunnel to them.
//!
//! The leader joins the tunnel with the WebSocket of `copepod backup`, or reads it itself for a schedule. The agent
//! opens the tunnel on a separate connection, is sent what the last backup has, and sends the rest
//! (`archive/src/transfer.rs`). It walks from open directories to their entries and resolves no path. No node is
//! trusted: the receiver verifies the tree and each chunk, and so does a node that restores.

use std::{collections::BTreeSet, io};

use bytes::Bytes;
use copepod_api::{
    Gate, Status, StatusResult,
    backups::host_data::HostData,
    compose::SERVICE_LABEL,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    persistent_volumes,
    resource::{NODES, PODS},
    volume_state::{ClaimMarks, VolumeMarks},
};
use copepod_apiserver::{ChannelFrame, TunnelChannels};
use copepod_archive::{
    ArchiveRecord, CompanionVolume, NodeGreeting, RecordReader, RecordWriter, VolumeLink, VolumeOperation, VolumePlace,
    VolumeTransfer,
};
use copepod_backup::SavedVolume;
use copepod_base::task;
use copepod_rpc::NodeTunnels;
use copepod_store::View;
use futures::{Sink, SinkExt, Stream, StreamExt, stream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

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
    /// Set if this is about a host path of Compose services, whose name in backups is then `claim`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_data: Option<HostData>,
    pub operation: VolumeOperation,
}

impl VolumeRequest {
    pub fn of(volume: &SavedVolume, node: Option<String>, operation: VolumeOperation) -> VolumeRequest {
        let SavedVolume { namespace, name, uid, .. } = volume;
        VolumeRequest {
            namespace: namespace.clone(),
            claim: name.clone(),
            uid: uid.clone(),
            node,
            host_data: volume.host_data(),
            operation,
        }
    }
}

impl ClusterBackups {
    /// What the node sends, and the way to it. Only the leader has sessions with agents.
    pub async fn open_volume(
        &self,
        mut request: VolumeRequest,
    ) -> StatusResult<(impl Stream<Item = io::Result<Bytes>> + use<>, impl Sink<Bytes, Error = io::Error> + use<>)>
    {
        check_only_reads(&request.operation, request.host_data.is_some())?;
        let view = self.store.linearizable_view().await?;
        let (node, place) = locate(&view, &request).map_err(|why| Status::new(409, "Conflict", why))?;
        let (companions, hook_nodes) = match request.operation {
            VolumeOperation::Save { .. } => {
                self.reads.note(&node);
                group(&view, &request, &node)
            }
            _ => Default::default(),
        };
        let hooks = share_hook_time(&mut request.operation, hook_nodes.len());
        let VolumeRequest { namespace, claim, operation, .. } = request;
        let transfer = VolumeTransfer { namespace, claim, place, operation, companions, size: None };
        let (from_node, to_node) = self.open_tunnel(&node, transfer.clone()).await?;
        // The node begins only when the client has answered its greeting, which is held back until these hooks have run.
        let tunnels = self.tunnels.clone();
        let from_node = stream::once(async move {
            match run_hooks(&tunnels, hook_nodes, VolumeTransfer { operation: hooks, ..transfer }).await {
                Ok(held) => from_node.inspect(move |_| _ = &held).left_stream(),
                Err(why) => {
                    let mut record = Vec::new();
                    let written = RecordWriter::new(&mut record).write(&ArchiveRecord::Failed(why));
                    stream::iter([written.map(|_| Bytes::from(record))]).right_stream()
                }
            }
        });
        Ok((from_node.flatten().boxed(), to_node))
    }

    /// For an operation that the node answers with one document.
    pub async fn ask_node<T>(&self, node: &str, transfer: VolumeTransfer) -> io::Result<T>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let opened = self.open_tunnel(node, transfer).await;
        let (from_node, to_node) = opened.map_err(|status| io::Error::other(status.message().to_owned()))?;
        // The thread ends with this task.
        let stop = CancellationToken::new();
        let _waits = stop.clone().drop_guard();
        let from_node = from_node.take_until(stop.cancelled_owned());
        let mut link = VolumeLink::over_messages(Handle::current(), from_node, to_node);
        task::blocking("backup read", move || link.reader.read_document::<T>()).await?
    }

    pub async fn open_tunnel(
        &self,
        node: &str,
        transfer: VolumeTransfer,
    ) -> StatusResult<(impl Stream<Item = io::Result<Bytes>> + use<>, impl Sink<Bytes, Error = io::Error> + use<>)>
    {
        let TunnelChannels { from_node, to_node } = self.tunnels.volume_content(node, &transfer).await?;
        let broken = |status: Status| {
            let kind = if status.code() >= 503 { io::ErrorKind::ConnectionAborted } else { io::ErrorKind::Other };
            io::Error::new(kind, status.message().to_owned())
        };
        let to_node =
            to_node.sink_map_err(broken).with(|data| std::future::ready(Ok(ChannelFrame { channel: 0, data })));
        Ok((from_node.map(move |frame| frame.map(|frame| frame.data).map_err(broken)), to_node))
    }
}

/// Fails unless the operation leaves the volume as it is. Only a VolumeOperation holds the pods during a change.
/// A host path has no such operation, and its node refuses a restore while a pod uses it.
fn check_only_reads(operation: &VolumeOperation, is_host_path: bool) -> StatusResult<()> {
    match operation {
        VolumeOperation::Save { .. } => Ok(()),
        VolumeOperation::Inspect | VolumeOperation::Restore(_) if is_host_path => Ok(()),
        VolumeOperation::Restore(options) if options.check => Ok(()),
        _ => Err(Status::bad_request("without a VolumeOperation, a volume can only be saved or checked")),
    }
}

/// Divides the time for hooks among the node that saves and so many others. Returns the operation for the others.
fn share_hook_time(operation: &mut VolumeOperation, n_others: usize) -> VolumeOperation {
    let VolumeOperation::Save { hook_millis: Some(millis), .. } = operation else { return VolumeOperation::RunHooks };
    *millis /= n_others as u64 + 1;
    VolumeOperation::RunHooksWithin { millis: *millis }
}

/// Has other nodes run the pre hooks of their pods. They run the post hooks when their tunnels are dropped.
async fn run_hooks(
    tunnels: &NodeTunnels,
    nodes: BTreeSet<String>,
    transfer: VolumeTransfer,
) -> Result<Vec<TunnelChannels>, String> {
    let mut held = Vec::new();
    for node in nodes {
        let failed =
            |status: Status| format!("cannot run the backup hooks of pods on node {node}: {}", status.message());
        let mut tunnel = tunnels.volume_content(&node, &transfer).await.map_err(failed)?;
        let answer = tunnel.from_node.next().await.unwrap_or_else(|| Err(Status::unavailable("the connection broke")));
        let answer = answer.map_err(failed)?.data;
        RecordReader::new(&answer[..], 0).read_document::<NodeGreeting>().map_err(|error| error.to_string())?;
        held.push(tunnel);
    }
    Ok(held)
}

/// The claims that `node` can save at the same moment as that of the request, and the other nodes whose pods use that
/// claim and have backup hooks. A claim that pods on several nodes use is saved on its own.
fn group(view: &View, request: &VolumeRequest, node: &str) -> (Vec<CompanionVolume>, BTreeSet<String>) {
    let running = |claim: &str| users(view, &request.namespace, claim).into_iter().filter(|user| user.is_running);
    let (here, elsewhere): (Vec<_>, Vec<_>) = running(&request.claim).partition(|user| user.node == node);
    if !elsewhere.is_empty() {
        return (Vec::new(), elsewhere.into_iter().filter(|user| user.has_hooks).map(|user| user.node).collect());
    }
    let mut unvisited: Vec<(String, Option<HostData>)> = here.into_iter().flat_map(|user| user.claims).collect();
    let (mut seen, mut companions) = (BTreeSet::from([request.claim.clone()]), Vec::new());
    while let Some((claim, host_data)) = unvisited.pop() {
        let stored = || Some(view.get::<PersistentVolumeClaim>(&request.namespace, &claim)?.uid().to_owned());
        let Some(uid) = host_data.as_ref().map(HostData::uid).or_else(stored) else { continue };
        if !seen.insert(claim.clone()) {
            continue;
        }
        let users: Vec<ClaimUser> = running(&claim).collect();
        let other = VolumeRequest { claim, uid, host_data, ..request.clone() };
        if users.iter().all(|user| user.node == node)
            && let Some((_, place)) = locate(view, &other).ok().filter(|(at, _)| at == node)
        {
            unvisited.extend(users.into_iter().flat_map(|user| user.claims));
            companions.push(CompanionVolume { claim: other.claim, uid: other.uid, place });
        }
    }
    (companions, BTreeSet::new())
}

/// Finds the node that has the files of a claim, and their place on that node.
pub(crate) fn locate(view: &View, request: &VolumeRequest) -> Result<(String, VolumePlace), String> {
    if let Some(HostData { node, path, is_file, .. }) = &request.host_data {
        view.level().require(Gate::HostPathBackups, "saving or restoring a host path")?;
        return Ok((node.clone(), VolumePlace::HostPath { path: path.clone(), is_file: *is_file }));
    }

    let claim = view.get::<PersistentVolumeClaim>(&request.namespace, &request.claim);
    let claim = claim.filter(|claim| claim.uid() == request.uid).ok_or("the claim was deleted")?;
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    let volume =
        view.get::<PersistentVolume>("", name).filter(|volume| persistent_volumes::is_bound_to(&claim, volume));
    let spec = volume.as_ref().and_then(|volume| volume.spec.as_ref()).ok_or("the claim has no volume")?;
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err("it is a block device (volumeMode: Block); only file systems can be backed up".to_owned());
    }
    let is_moving = volume.as_ref().is_some_and(|volume| VolumeMarks::of(volume).move_id.is_some());
    if is_moving && !matches!(request.operation, VolumeOperation::Save { .. }) {
        return Err("it is being moved to another node; try again when that has ended".to_owned());
    }
    // It may have only a part of its files. A backup of those would be the one that the next restore chooses.
    if ClaimMarks::of(&claim).is_restoring() && matches!(request.operation, VolumeOperation::Save { .. }) {
        return Err("a restore of it has begun but not finished".to_owned());
    }
    if let Some((node, handle)) = persistent_volumes::local(spec) {
        return Ok((node.to_owned(), VolumePlace::Local { handle: handle.to_owned() }));
    }
    let users = users(view, &request.namespace, &request.claim);
    if let Some(path) = spec.host_path.as_ref().map(|it| &it.path).or(spec.local.as_ref().map(|it| &it.path)) {
        let nodes = view.objects(&NODES, None);
        let nodes = nodes
            .filter(|node| persistent_volumes::is_reachable(spec, node.key.name(), |key| node.meta.labels.get(key)));
        let nodes: Vec<&str> = nodes.map(|node| node.key.name()).collect();
        if nodes.is_empty() {
            let steps = copepod_forecast::directory_restore_steps(&request.namespace, &request.claim, name);
            return Err(format!("no node of the cluster has {path}; {steps}"));
        }

        let wanted = users.iter().map(|user| user.node.as_str()).chain(request.node.as_deref());
        let node = wanted
            .into_iter()
            .find(|node| nodes.contains(node))
            .or(nodes.first().copied().filter(|_| nodes.len() == 1));
        let why = format!(
            "{} nodes may have {path}, and no pod uses the claim: set a nodeAffinity for one node on its PersistentVolume",
            nodes.len()
        );
        return Ok((node.ok_or(why)?.to_owned(), VolumePlace::Path { path: path.clone() }));
    }
    if spec.csi.is_none() && spec.iscsi.is_none() && spec.nfs.is_none() {
        return Err("its PersistentVolume is of a type that nodes cannot mount".to_owned());
    }
    let why = "a volume of NFS or of a CSI driver is reached through a running pod that mounts it, and there is none";
    let user = users.into_iter().find(|user| user.is_running).ok_or(why)?;
    let path = match spec.nfs {
        None => format!("volumes/kubernetes.io~csi/{name}/mount"),
        Some(_) => format!("volumes/kubernetes.io~nfs/{}", user.volume),
    };
    Ok((user.node, VolumePlace::Mounted { pod: user.uid, path }))
}

/// A pod on a node that names a claim, or writes to a host path.
struct ClaimUser {
    node: String,
    uid: String,
    /// What the pod calls the volume.
    volume: String,
    is_running: bool,
    /// All claims that the pod names, and its host paths with their names in backups.
    claims: Vec<(String, Option<HostData>)>,
    has_hooks: bool,
}

/// Those that run come first.
fn users(view: &View, namespace: &str, claim: &str) -> Vec<ClaimUser> {
    let users = view.objects(&PODS, Some(namespace)).filter_map(|object| {
        let (node, pod) = (object.node.as_deref()?, object.decoded::<Pod>().ok()?);
        let mut claims = Vec::from_iter(persistent_volumes::claims(&pod).map(|(_, name, _)| (name, None)));
        if object.meta.labels.contains_key(SERVICE_LABEL) && view.level() >= Gate::HostPathBackups.level() {
            let paths = HostData::of_pod(&object.to_value(), namespace, node);
            claims.extend(paths.into_iter().map(|data| (data.name(), Some(data))));
        }
        if claims.iter().all(|(name, _)| name != claim) {
            return None;
        }

        let volume =
            persistent_volumes::claims(&pod).find(|(_, name, _)| name == claim).map_or("", |(volume, ..)| volume);
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_running = phase == Some("Running") && !object.meta.is_terminating();
        let mut annotations = pod.metadata.annotations.iter().flatten();
        Some(ClaimUser {
            node: node.to_owned(),
            uid: object.meta.uid.clone(),
            volume: volume.to_owned(),
            is_running,
            claims,
            has_hooks: annotations.any(|(key, _)| key.ends_with("hook.backup.velero.io/command")),
        })
    });
    let mut users: Vec<ClaimUser> = users.collect();
    users.sort_by_key(|user| !user.is_running);
    users
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Key, Op, Precondition, Resource, Timestamp, Txn,
        resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    };
    use copepod_archive::RestoreOptions;
    use serde_json::{Value, json};

    use super::*;

    /// Each object has its name as its uid.
    fn view_of(objects: impl IntoIterator<Item = (Resource, &'static str, String, Value)>) -> View {
        let ops = objects.into_iter().map(|(resource, namespace, name, mut object)| {
            for (field, value) in [("namespace", namespace), ("name", &name), ("uid", &name)] {
                object["metadata"][field] = json!(value);
            }
            let key = Key::new(resource, namespace, name.as_str());
            Op::Put { key, body: EncodedObject::encode(&object), expect: Precondition::Any }
        });
        View::default().apply(&Txn { ops: ops.collect() }, Timestamp::UNIX_EPOCH).unwrap().0
    }

    fn request_for(claim: &str) -> VolumeRequest {
        let operation = VolumeOperation::save(false, None);
        VolumeRequest {
            namespace: "d".into(),
            claim: claim.into(),
            uid: claim.into(),
            node: None,
            host_data: None,
            operation,
        }
    }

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
        let objects = objects.into_iter().chain(phase.map(|_| (PODS, "d", "p", pod)));
        let view =
            view_of(objects.map(|(resource, namespace, name, object)| (resource, namespace, name.into(), object)));
        locate(&view, &request_for("c")).map_or_else(|why| why, |(node, place)| format!("{node} {place:?}"))
    }

    #[test]
    fn a_client_cannot_change_a_volume_without_an_operation() {
        let restore = |check| VolumeOperation::Restore(RestoreOptions { check, ..RestoreOptions::default() });
        for operation in [VolumeOperation::save(true, None), restore(true)] {
            assert!(check_only_reads(&operation, false).is_ok(), "{operation:?}");
        }
        for operation in [restore(false), VolumeOperation::Remove, VolumeOperation::Order] {
            assert_eq!(check_only_reads(&operation, false).unwrap_err().code(), 400, "{operation:?}");
        }
    }

    #[test]
    fn claims_that_share_pods_on_one_node_are_saved_together() {
        let pods = [("n1", "a b"), ("n1", "b c shared"), ("n1", "alone"), ("n2", "shared")];
        let mut objects = vec![(NODES, "", "n1".to_owned(), json!({}))];
        for name in ["a", "b", "c", "alone", "shared"] {
            let reference = json!({"namespace": "d", "name": name, "uid": name});
            let volume = json!({"spec": {"hostPath": {"path": "/x"}, "claimRef": reference}});
            let claim = json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}});
            objects.push((PERSISTENT_VOLUMES, "", name.to_owned(), volume));
            objects.push((PERSISTENT_VOLUME_CLAIMS, "d", name.to_owned(), claim));
        }
        for (index, (node, claims)) in pods.into_iter().enumerate() {
            let volumes = claims.split(' ').map(|it| json!({"name": it, "persistentVolumeClaim": {"claimName": it}}));
            let pod = json!({
                "metadata": {"annotations": {"pre.hook.backup.velero.io/command": "sync"}}, "status": {"phase": "Running"},
                "spec": {"nodeName": node, "containers": [], "volumes": volumes.collect::<Vec<_>>()},
            });
            objects.push((PODS, "d", format!("p{index}"), pod));
        }
        let view = view_of(objects);
        let group_of = |claim: &str| {
            let (companions, nodes) = group(&view, &request_for(claim), "n1");
            companions.into_iter().map(|it| it.claim).chain(nodes).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(["a", "c", "alone", "shared"].map(group_of), ["b c", "b a", "", "n2"]);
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
