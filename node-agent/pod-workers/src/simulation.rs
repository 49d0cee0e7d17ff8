//! What a simulated node runs instead of a pod.
//!
//! Such a node has no privileges and starts no process, but its workers are the real ones. They would probe addresses at
//! which nothing listens, mount file systems, change the owners of files, and wait forever for an init container. So
//! they get a copy of the pod that asks for none of this. The object in the cluster stays as it is.

use copepod_api::compose::{
    GROUPS_ANNOTATION_PREFIX, POPULATE_ANNOTATION, USER_ANNOTATION_PREFIX, copies::COPY_ANNOTATION_PREFIX,
    tracked_files::TRACKED_ANNOTATION_PREFIX,
};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::{
    Container, EmptyDirVolumeSource, ExecAction, LifecycleHandler, Pod, Probe, Volume, VolumeMount,
};

/// The command of a container that exits at once with 0. The simulated runtime keeps any other running.
const EXITS: &str = "true";
const KEEPS_RUNNING: &str = "pause";

/// Returns a pod with the same names, images, resources and timing, whose probes and hooks pass.
pub fn stand_in(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let Some(annotations) = &mut pod.metadata.annotations {
        let need_image_files = [
            COPY_ANNOTATION_PREFIX,
            USER_ANNOTATION_PREFIX,
            GROUPS_ANNOTATION_PREFIX,
            POPULATE_ANNOTATION,
            TRACKED_ANNOTATION_PREFIX,
        ];
        annotations.retain(|key, _| !need_image_files.iter().any(|prefix| key.starts_with(prefix)));
    }

    let Some(spec) = &mut pod.spec else { return pod };
    spec.security_context = None;
    spec.host_users = None;
    spec.volumes.iter_mut().flatten().for_each(simplify_volume);

    for container in spec.init_containers.iter_mut().flatten() {
        let command = if spec::is_sidecar(container) { KEEPS_RUNNING } else { EXITS };
        simplify_container(container, command);
    }
    let runs_to_completion = matches!(spec.restart_policy.as_deref(), Some("Never" | "OnFailure"));
    for container in &mut spec.containers {
        let command = if runs_to_completion && !spec::is_sidecar(container) { EXITS } else { KEEPS_RUNNING };
        simplify_container(container, command);
    }

    pod
}

/// Keeps the volumes that a pod may have to wait for, and replaces the others by plain directories.
fn simplify_volume(volume: &mut Volume) {
    let is_configuration = volume.config_map.is_some() || volume.secret.is_some() || volume.projected.is_some();
    let is_claim = volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
    if is_configuration || is_claim {
        return;
    }

    let empty_dir = Some(EmptyDirVolumeSource::default());
    *volume = Volume { name: volume.name.clone(), empty_dir, ..Volume::default() };
}

fn simplify_container(container: &mut Container, command: &str) {
    container.command = Some(vec![command.to_owned()]);
    container.args = None;
    container.security_context = None;
    container.volume_devices = None;

    // A node prepares only the volumes that are mounted, and a PVC without a directory would count as lost.
    for mount in container.volume_mounts.iter_mut().flatten() {
        *mount = VolumeMount { name: mount.name.clone(), mount_path: mount.mount_path.clone(), ..Default::default() };
    }

    let exec = Some(ExecAction { command: Some(vec![EXITS.to_owned()]) });
    let probes = [&mut container.startup_probe, &mut container.readiness_probe, &mut container.liveness_probe];
    for probe in probes.into_iter().flatten() {
        *probe = Probe { exec: exec.clone(), http_get: None, tcp_socket: None, grpc: None, ..probe.clone() };
    }

    let hooks = container.lifecycle.iter_mut().flat_map(|hooks| [&mut hooks.post_start, &mut hooks.pre_stop]);
    for hook in hooks.flatten().filter(|hook| hook.sleep.is_none()) {
        *hook = LifecycleHandler { exec: exec.clone(), ..LifecycleHandler::default() };
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn simulated(spec: Value) -> Value {
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        serde_json::to_value(stand_in(&pod).spec).unwrap()
    }

    #[test]
    fn only_containers_that_are_meant_to_end_do() {
        for (policy, main) in [("Always", "pause"), ("OnFailure", "true"), ("Never", "true")] {
            let spec = simulated(json!({
                "restartPolicy": policy,
                "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}],
                "containers": [{"name": "main", "command": ["true"], "args": ["x"]}],
            }));

            assert_eq!(spec["initContainers"][0]["command"], json!(["true"]));
            assert_eq!(spec["initContainers"][1]["command"], json!(["pause"]));
            assert_eq!(spec["containers"][0], json!({"name": "main", "command": [main]}));
        }
    }

    #[test]
    fn nothing_of_the_machine_is_dialled_mounted_or_created() {
        let spec = simulated(json!({
            "securityContext": {"fsGroup": 999},
            "containers": [{
                "name": "main",
                "readinessProbe": {"httpGet": {"port": 80}, "initialDelaySeconds": 7},
                "lifecycle": {"postStart": {"httpGet": {"port": 80}}, "preStop": {"sleep": {"seconds": 2}}},
                "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "a"}],
            }],
            "volumes": [
                {"name": "host", "hostPath": {"path": "/new", "type": "DirectoryOrCreate"}},
                {"name": "memory", "emptyDir": {"medium": "Memory"}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            ],
        }));

        let expected = json!({
            "containers": [{
                "name": "main",
                "command": ["pause"],
                "readinessProbe": {"exec": {"command": ["true"]}, "initialDelaySeconds": 7},
                "lifecycle": {"postStart": {"exec": {"command": ["true"]}}, "preStop": {"sleep": {"seconds": 2}}},
                "volumeMounts": [{"name": "data", "mountPath": "/data"}],
            }],
            "volumes": [
                {"name": "host", "emptyDir": {}},
                {"name": "memory", "emptyDir": {}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            ],
        });
        assert_eq!(spec, expected);
    }
}
