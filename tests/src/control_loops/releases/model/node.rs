//! A simulated node and image registry. The node records what each pod runs at the moment when it starts.

use std::collections::BTreeMap;

use copepod_api::{
    Patch, Request, RequestAction,
    compose::SERVICE_LABEL,
    config_copies::ConfigPins,
    hex,
    k8s_openapi::api::core::v1::{Container, Pod, Secret},
    pulled_images,
    resource::{PODS, SECRETS},
};
use copepod_store::View;
use serde_json::json;

use super::{
    rules::{Process, Tags},
    steps::{Fault, ModelVariables},
};
use crate::control_loops::Cluster;

/// The variable that makes a container crash. Its value is a `Fault`.
pub(super) const FAULT: &str = "FAULT";

#[derive(Clone, Default)]
pub(super) struct SimulatedNode {
    pub tags: Tags,
    pub ignores_pins: bool,
    /// By the uid of the pod.
    processes: BTreeMap<String, Process>,
}

impl SimulatedNode {
    /// Returns the digest of a tag. It encodes the name of the build, so that a failure is readable.
    pub fn digest(&self, tag: &str) -> String {
        format!("sha256:{}", hex(format!("{:32}", self.tags.resolve(tag)).as_bytes()))
    }

    /// Returns the names and processes of a service's pods. A pod that has not started runs nothing.
    pub fn pods(&self, view: &View, service: &str) -> BTreeMap<String, Process> {
        let own = view.objects(&PODS, None).filter(|pod| pod.meta.labels.get(SERVICE_LABEL) == Some(service));
        own.map(|pod| (pod.key.name().to_owned(), self.processes.get(&pod.meta.uid).cloned().unwrap_or_default()))
            .collect()
    }

    /// Starts and stops pods. Returns whether anything has changed.
    pub fn play(&mut self, cluster: &mut Cluster) -> bool {
        let view = cluster.view.clone();

        let mut has_crashed = false;
        for pod in view.list::<Pod>(None) {
            if pod.object().node.is_none() || self.processes.contains_key(pod.uid()) {
                continue;
            }

            let container = &pod.spec.as_ref().unwrap().containers[0];
            let image = self.pull(&running_image(&pod));
            let process = Process { image, variables: environment(&view, &pod, container) };
            if has_fault(&process, Fault::AtStart) {
                cluster.submit(&[restart(pod.key().name(), 1, 1, false)]);
                has_crashed = true;
            }
            self.processes.insert(pod.uid().to_owned(), process);
        }
        cluster.play_nodes() || has_crashed
    }

    fn pull(&self, reference: &str) -> String {
        let reference = if self.ignores_pins { pulled_images::without_pin(reference) } else { reference };
        match reference.split_once('@') {
            Some((_, digest)) => build_name(digest),
            None => self.tags.resolve(reference),
        }
    }
}

/// Returns the name of the build that `SimulatedNode::digest` has encoded.
pub(super) fn build_name(digest: &str) -> String {
    let digits = digest.strip_prefix("sha256:").unwrap();
    let bytes = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
    String::from_utf8(bytes.collect()).unwrap().trim_end().to_owned()
}

pub(super) fn has_fault(process: &Process, fault: Fault) -> bool {
    process.variables.get(FAULT) == Some(&format!("{fault:?}"))
}

/// Reports that the container in a pod of `web` has exited, and runs again.
pub(super) fn restart(pod: &str, n_restarts: i32, code: i32, is_ready: bool) -> Request {
    let container = json!({
        "name": "web", "image": "", "imageID": "", "ready": is_ready, "restartCount": n_restarts,
        "state": {"running": {}}, "lastState": {"terminated": {"exitCode": code}},
    });
    let ready = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }});
    let status = json!({"phase": "Running", "conditions": [ready], "containerStatuses": [container]});

    let patch = Patch::Strategic(json!({"status": status}));
    Request::of::<Pod>(&Cluster::admin(), "default", pod, "status", RequestAction::Patch { patch })
}

/// Returns the reference that a node runs for a pod. No other code of the model reads the image of a workload.
fn running_image(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap()
}

fn environment(view: &View, pod: &Pod, container: &Container) -> ModelVariables {
    let mut variables = ModelVariables::new();
    for source in container.env_from.iter().flatten() {
        let name = &source.secret_ref.as_ref().unwrap().name;
        let copy = ConfigPins::of_pod(pod).copy(&SECRETS, name);
        let secret = view.get::<Secret>("default", copy.as_ref().unwrap_or(name)).expect("the pod's Secret exists");
        for (name, value) in secret.data.iter().flatten() {
            variables.insert(name.clone(), String::from_utf8(value.0.clone()).unwrap());
        }
    }

    variables.extend(container.env.iter().flatten().map(|it| (it.name.clone(), it.value.clone().unwrap())));
    variables
}
