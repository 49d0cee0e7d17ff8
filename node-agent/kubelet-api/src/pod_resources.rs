//! Connects the PodResources API, which has a socket of its own, with the agent's pods.

use std::{path::Path, sync::Arc};

use copepod_devices::{ActivePod, DeviceManager, serve_pod_resources};
use copepod_pod_workers::{PodView, PodWorkers};
use copepod_pods::spec;

/// Runs for as long as the agent does.
pub async fn serve(directory: &Path, devices: Arc<DeviceManager>, workers: &Arc<PodWorkers>) {
    // Connections may outlast the agent, and must not keep its workers.
    let workers = Arc::downgrade(workers);
    let pods = move || workers.upgrade().iter().flat_map(|workers| workers.views()).filter_map(active).collect();
    serve_pod_resources(devices, directory, pods).await;
}

fn active(PodView { pod, spec: object, gone, .. }: PodView) -> Option<ActivePod> {
    let sidecars = spec::init_containers(&object).iter().filter(|container| spec::is_sidecar(container));
    let containers = sidecars.chain(spec::containers(&object)).map(|container| container.name.clone()).collect();
    let is_active = !gone && spec::final_phase(&object).is_none();
    is_active.then_some(ActivePod { uid: pod.uid, namespace: pod.namespace, name: pod.name, containers })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_has_ended_is_not_listed() {
        let listed = |phase: &str| {
            let init = json!([{"name": "i"}, {"name": "s", "restartPolicy": "Always"}]);
            let spec = json!({"initContainers": init, "containers": [{"name": "a"}]});
            let pod = serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": {"phase": phase}}));
            active(PodView { spec: Arc::new(pod.unwrap()), ..PodView::default() }).map(|pod| pod.containers.join(" "))
        };
        assert_eq!((listed("Running").as_deref(), listed("Failed")), (Some("s a"), None));
    }
}
