//! Answers the command by which `apply` sends files to a PVC, so that the pod's image needs no program for it.

use std::{
    collections::BTreeSet,
    io::{self, BufReader},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::Mutex,
};

use copepod_api::{
    Status,
    compose::file_transfer::{RECEIVER_ANNOTATION, check_writer},
};
use copepod_base::{lock, task};
use copepod_host::NodeInfo;
use copepod_interfaces::{AttachedProcess, RuntimeError};
use copepod_pod_workers::WorkerHandle;
use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

/// The maximum number of transfers on a node. Each occupies a thread.
const TRANSFERS_MAX: usize = 16;

/// The volumes that are receiving files.
static RECEIVING: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Starts a transfer to a volume of the pod. It ends with its input, or when the pod's container stops.
pub(super) fn start(node: &NodeInfo, pod: &WorkerHandle, volume: &str) -> Result<AttachedProcess, Status> {
    let view = pod.view.borrow().clone();
    let prepared = view.volumes.get(volume).filter(|prepared| !prepared.read_only);
    let prepared = prepared.ok_or_else(|| Status::bad_request(format!("the pod has no writable volume {volume:?}")))?;
    check_access(&view.spec, volume, prepared.path.starts_with(node.storage_dir())).map_err(Status::bad_request)?;

    let turn = Turn::take(prepared.path.clone())?;
    let (near, far) = socket_pair().map_err(Status::internal)?;
    let cancelled = CancellationToken::new();
    let guard = cancelled.clone().drop_guard();
    let work = task::blocking("file transfer", move || {
        let mut input = BufReader::new(&far);
        let received = copepod_volumes::receive_files(&turn.0, &mut input, &mut &far, &|| cancelled.is_cancelled());
        drop(turn);
        received
    });

    let mut changes = pod.view.clone();
    let ended = async move {
        let _guard = guard;
        let stopped = async {
            let _ = changes.wait_for(|view| !view.runs.values().any(|run| run.running)).await;
        };
        tokio::select! {
            outcome = work => Ok(i32::from(!matches!(outcome, Ok(Ok(()))))),
            () = stopped => Err(RuntimeError("the pod has stopped".into())),
        }
    };

    let (stdout, stdin) = near.into_split();
    Ok(AttachedProcess {
        stdin: Some(Box::new(stdin)),
        stdout: Some(Box::new(stdout)),
        stderr: None,
        resize: None,
        ended: Box::pin(ended),
    })
}

/// Checks that the pod exists to receive files, and that its container could write them itself.
fn check_access(pod: &Pod, volume: &str, is_local: bool) -> Result<(), &'static str> {
    let is_receiver = pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RECEIVER_ANNOTATION));
    let spec = pod.spec.as_ref().filter(|_| is_receiver).ok_or("the pod does not receive files")?;
    let [container] = &spec.containers[..] else { return Err("a pod that receives files must have one container") };

    let is_claim = spec.volumes.iter().flatten().any(|it| it.name == volume && it.persistent_volume_claim.is_some());
    let is_mounted = container.volume_mounts.iter().flatten().any(|mount| {
        mount.name == volume
            && mount.read_only != Some(true)
            && mount.sub_path.is_none()
            && mount.sub_path_expr.is_none()
    });
    if !is_claim || !is_mounted {
        return Err("files can be sent only to a PVC that the container mounts completely and for writing");
    }

    check_writer(spec, container, is_local)
}

fn socket_pair() -> io::Result<(tokio::net::UnixStream, UnixStream)> {
    let (near, far) = UnixStream::pair()?;
    near.set_nonblocking(true)?;
    Ok((tokio::net::UnixStream::from_std(near)?, far))
}

/// The exclusive right to write files to a volume.
struct Turn(PathBuf);

impl Turn {
    fn take(volume: PathBuf) -> Result<Turn, Status> {
        let mut receiving = lock(&RECEIVING);
        if receiving.len() >= TRANSFERS_MAX || !receiving.insert(volume.clone()) {
            return Err(Status::new(429, "TooManyRequests", "other applies are sending files to this node; try again"));
        }
        Ok(Turn(volume))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        lock(&RECEIVING).remove(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_go_only_where_a_container_of_the_pod_could_write() {
        let claim = json!({"claimName": "data"});
        let mut pod: Pod = serde_json::from_value(json!({
            "metadata": {"annotations": {RECEIVER_ANNOTATION: "true"}},
            "spec": {
                "securityContext": {"runAsNonRoot": true},
                "containers": [{"name": "app", "volumeMounts": [
                    {"name": "data", "mountPath": "/a"},
                    {"name": "part", "mountPath": "/b", "subPath": "b"},
                    {"name": "host", "mountPath": "/c"},
                ]}],
                "volumes": [
                    {"name": "data", "persistentVolumeClaim": claim},
                    {"name": "part", "persistentVolumeClaim": claim},
                    {"name": "host", "hostPath": {"path": "/srv"}},
                ],
            },
        }))
        .unwrap();

        assert_eq!(check_access(&pod, "data", true), Ok(()));
        for (volume, is_local) in [("data", false), ("part", true), ("host", true)] {
            assert!(check_access(&pod, volume, is_local).is_err(), "{volume}");
        }
        pod.metadata.annotations = None;
        assert!(check_access(&pod, "data", true).is_err());
    }
}
