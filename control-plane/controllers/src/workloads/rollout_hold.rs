//! Keeps the working pods of a release until their replacements can start.
//!
//! A rollout that stops a pod first would be down for the whole download of its new image, and for good if the image
//! does not exist. So the controller first annotates the pod with `NextImages`. The leader has the pod's node download
//! them, and records the outcome there (`loops/src/image_prefetch.rs`). A Compose service also waits until the services
//! that it depends on have started, because their downloads would delay its new pod just as much.
//! And no pod stops for a replacement that would fit on no node, or whose configuration is missing.
//!
//! Workloads that `copepod apply` has not applied keep the rollouts of Kubernetes, unless Copepod makes them stop first.

mod obstacles;

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    FromJson, Key, NodeReadiness, Object, Plan, Request, Timestamp, User,
    compose::pod_template,
    json::{list_at, text_at},
    k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec},
    pod::obstacles::{PULLING, PullFailureKind},
    projects::ObjectOwner,
    pulled_images::{self, without_pin},
    pushed_images::{self, PushedImage},
    rollouts::{
        AWAITS_SERVICE, CANNOT_START, HELD_CONDITION,
        next_images::{NEXT_IMAGES, NextImages, PrefetchState},
    },
    template_pins::inlined,
    time::rfc3339,
    volume_copies::{PrefetchedImage, VolumeRecord},
};
use copepod_store::{View, writers::stop_first_claims};
use serde_json::{Value, json};

use super::{
    compose,
    daemonset::node_eligibility::{NodeEligibility, NodeRequirements},
    pod_moves::{is_cordoned, node_of},
};
use crate::{requests, time};

/// How often a held rollout is checked. A finished download wakes it at once; other services and nodes do not.
const RECHECK_SECONDS: i64 = 1;

/// The same while a new pod could not start, because that check reads all pods.
const OBSTACLE_RECHECK_SECONDS: i64 = 5;

/// The reason instead of `CANNOT_START` while the old pod's node is down or cordoned, which may end soon.
const AWAITS_ROOM: &str = "WaitingForNode";

/// The reason while the only node that could run the new pod accepts none.
const AWAITS_NODE: &str = "NodeCordoned";

/// What a rollout waits for before it stops pods. The default waits for nothing.
#[derive(Default)]
pub(super) struct RolloutHold {
    requests: Vec<Request>,
    cause: Option<HoldCause>,
    /// The nodes that are asked for images.
    pub nodes: Vec<String>,
}

/// The reason and the message of `HELD_CONDITION`.
struct HoldCause {
    reason: String,
    message: String,
}

impl RolloutHold {
    /// Decides for a workload that is about to stop pods before they have a replacement. `outdated` are those pods.
    ///
    /// Only a working pod starts a hold. But a hold outlasts a crash, a reboot or a drain of that pod, because a release
    /// with a missing image may stay in the cluster for days.
    pub fn of<'a>(view: &View, workload: &Object, outdated: impl Iterator<Item = &'a Arc<Object>>) -> RolloutHold {
        let mut hold = RolloutHold::default();
        if ObjectOwner::of(workload).is_none() && stop_first_claims(view, workload).is_empty() {
            return hold;
        }
        let previous = HoldCause::stored(workload);

        let is_kept = |pod: &&Object| is_alive(pod) && (previous.is_some() || is_working(pod));
        let kept: Vec<&Object> = outdated.map(|pod| &**pod).filter(is_kept).collect();

        // One download serves all pods of a node.
        let mut by_node: BTreeMap<&Key, (&Object, &Object)> = BTreeMap::new();
        for &pod in &kept {
            let Some(node) = node_of(view, pod).filter(|node| pulled_images::resolves(node)) else { continue };
            if pod.meta.annotations.contains_key(NEXT_IMAGES) || !by_node.contains_key(&node.key) {
                by_node.insert(&node.key, (node, pod));
            }
        }
        let can_download = !by_node.is_empty();
        if kept.is_empty() || !can_download && previous.as_ref().is_some_and(|cause| !cause.is_obstacle()) {
            return RolloutHold { cause: previous, ..hold };
        }

        let Some(template) = template_spec(workload) else { return hold };
        let requirements = NodeRequirements::of(&template);
        for (node, pod) in by_node.into_values() {
            if requirements.fit(node) != NodeEligibility::Ineligible {
                hold.await_images(node.key.name(), pod, &template, previous.is_some());
            }
            // A missing image must stay the cause, because that keeps the old version when a drain evicts the pod.
            if hold.lasting_failure().is_none() && is_tied_to_cordoned_node(view, node, pod, &template) {
                let name = node.key.name();
                let message = format!("node {name} has its volume and is cordoned; run `copepod uncordon {name}`");
                hold.cause = Some(HoldCause { reason: AWAITS_NODE.to_owned(), message });
            }
        }

        if hold.cause.is_none()
            && can_download
            && let Some(message) = compose::unstarted_dependency(view, workload)
        {
            hold.cause = Some(HoldCause { reason: AWAITS_SERVICE.to_owned(), message });
        }

        if hold.cause.is_none()
            && let Some(message) = obstacles::find(view, workload, &template, &kept)
        {
            let is_away = |node: &Arc<Object>| is_cordoned(node) || node.node_facts().health != NodeReadiness::Ready;
            let may_clear = kept.iter().filter_map(|pod| node_of(view, pod)).any(is_away);
            let reason = if may_clear { AWAITS_ROOM } else { CANNOT_START };
            hold.cause = Some(HoldCause { reason: reason.to_owned(), message });
        }
        hold
    }

    /// Continues a hold whose download no node could complete, even if the controller would stop no pod now.
    pub fn after_lasting_failure<'a>(
        view: &View,
        workload: &Object,
        pods: impl Iterator<Item = &'a Arc<Object>>,
    ) -> RolloutHold {
        match HoldCause::stored(workload) {
            Some(cause) if cause.is_lasting() => RolloutHold::of(view, workload, pods),
            _ => RolloutHold::default(),
        }
    }

    pub fn is_holding(&self) -> bool {
        self.cause.is_some()
    }

    /// Describes a download that no node could complete, such as that of a tag that does not exist.
    pub fn lasting_failure(&self) -> Option<&str> {
        let cause = self.cause.as_ref().filter(|cause| cause.is_lasting())?;
        Some(&cause.message)
    }

    pub fn write(&self, plan: &mut Plan, now: Timestamp) {
        let Some(cause) = &self.cause else { return };

        plan.requests.extend(self.requests.iter().cloned());
        plan.because(format!("its old pods keep running: {}", cause.message));
        let seconds = if cause.is_obstacle() { OBSTACLE_RECHECK_SECONDS } else { RECHECK_SECONDS };
        plan.requeue_at(time::after(now, seconds));
    }

    /// Returns the reason and the message of `HELD_CONDITION`, if the workload should have it.
    pub fn condition(&self) -> Option<(&str, &str)> {
        self.cause.as_ref().map(|cause| (cause.reason.as_str(), cause.message.as_str()))
    }

    /// Adds, updates or removes `HELD_CONDITION` among the conditions of a StatefulSet or DaemonSet.
    pub fn update_conditions(&self, conditions: &mut Vec<Value>, now: Timestamp) {
        let known = conditions.extract_if(.., |condition| condition["type"] == HELD_CONDITION).last();
        if let Some((reason, message)) = self.condition() {
            let since = known.map_or(json!(rfc3339(now)), |known| known["lastTransitionTime"].clone());
            conditions.push(json!({
                "type": HELD_CONDITION, "status": "True", "reason": reason, "message": message,
                "lastTransitionTime": since,
            }));
        }
    }

    /// A failure from before the workload's last change does not count, because the user may have removed its cause.
    fn await_images(&mut self, node: &str, pod: &Object, template: &PodSpec, trusts_failure: bool) {
        let images = missing_images(template, pod);
        let Some(first) = images.first().map(|image| without_pin(image).to_owned()) else { return };
        self.nodes.push(node.to_owned());

        let is_valid = |state: &PrefetchState| trusts_failure || !matches!(state, PrefetchState::Failed { .. });
        let known = NextImages::of(pod).filter(|known| known.images == images && is_valid(&known.state));
        if known.is_none() {
            self.requests.push(record(pod, Some(&NextImages { images, state: PrefetchState::Requested })));
        }

        let (reason, message) = match known.map_or(PrefetchState::Requested, |known| known.state) {
            PrefetchState::Pulled => return,
            PrefetchState::Requested => (PULLING, format!("node {node} is pulling the image {first}")),
            PrefetchState::Pulling { image, percent } => {
                (PULLING, format!("node {node} is pulling the image {image} ({percent}%)"))
            }
            PrefetchState::Failed { image, reason, message } => (
                PullFailureKind::from_reason(&reason).reason(),
                format!("node {node} cannot pull the image {image}: {message}"),
            ),
        };

        // A failure is more important than another node's progress.
        if self.cause.as_ref().is_none_or(|known| known.reason == PULLING && reason != PULLING) {
            self.cause = Some(HoldCause { reason: reason.to_owned(), message });
        }
    }
}

impl HoldCause {
    /// Returns the cause in a workload's status, unless the workload has changed since.
    fn stored(workload: &Object) -> Option<HoldCause> {
        let condition = held_condition(workload)?;
        let [reason, message] = ["reason", "message"].map(|field| text_at(condition, field).to_owned());
        let is_observed = workload.value()["status"]["observedGeneration"] == workload.meta.generation;
        is_observed.then_some(HoldCause { reason, message })
    }

    fn is_obstacle(&self) -> bool {
        [CANNOT_START, AWAITS_ROOM].contains(&self.reason.as_str())
    }

    fn is_lasting(&self) -> bool {
        PullFailureKind::from_reason(&self.reason).is_fault_of_pod()
    }
}

pub fn held_condition(workload: &Object) -> Option<&Value> {
    list_at(workload.value(), "status.conditions").iter().find(|condition| condition["type"] == HELD_CONDITION)
}

/// Returns the spec of a workload's pod template, if it has a valid one.
pub fn template_spec(workload: &Object) -> Option<PodSpec> {
    PodTemplateSpec::from_value(&inlined(pod_template(workload.value()))).ok()?.spec
}

/// Returns the images of a template that a pod does not have.
pub fn missing_images(template: &PodSpec, pod: &Object) -> Vec<String> {
    let running = pod.decoded::<Pod>().ok().and_then(|pod| pod.spec).unwrap_or_default();

    let mut images: Vec<String> = pushed_images::named_by(template).map(str::to_owned).collect();
    images.retain(|image| pushed_images::named_by(&running).all(|own| own != image));
    images.sort();
    images.dedup();
    images
}

/// Returns the request that sets or removes a pod's `NextImages`. It fails if the pod has changed since it was read.
pub fn record(pod: &Object, next: Option<&NextImages>) -> Request {
    let annotations = json!({NEXT_IMAGES: next.map(|next| json!(next).to_string())});
    let user = User::system("system:controller:image-prefetcher");

    // Webhooks and policies for pods rarely cover their status, and a refusal would block the rollout.
    requests::patch_status(&user, pod, json!({"metadata": {"annotations": annotations}}))
}

/// Returns what a node needs to get the images of a pod that it does not have yet. `resolve` replaces a reference by
/// its late pin.
pub fn prefetched_images<'a>(
    view: &View,
    namespace: &str,
    spec: &'a PodSpec,
    pull_secrets: &[Value],
    resolve: impl Fn(&'a str) -> &'a str,
) -> Vec<PrefetchedImage> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref());
    let named = containers
        .map(|container| (&container.image, &container.image_pull_policy))
        .chain(volumes.map(|volume| (&volume.reference, &volume.pull_policy)));

    let mut images = Vec::new();
    for (reference, policy) in named {
        let Some(reference) = reference.as_deref().map(&resolve) else { continue };
        let stored = pushed_images::key_of(namespace, reference).and_then(|key| view.object(&key));
        let pushed = stored.map(|stored| PushedImage::of(stored)).filter(|pushed| pushed.is_meant_by(reference));
        images.push(PrefetchedImage {
            reference: reference.to_owned(),
            pull_policy: policy.clone().unwrap_or_default(),
            pushed: pushed.map(|pushed| json!({"spec": pushed.spec})),
            pull_secrets: pull_secrets.to_vec(),
        });
    }
    images
}

/// Returns whether the replacement of a pod would wait for its node, which is cordoned and has one of its volumes.
fn is_tied_to_cordoned_node(view: &View, node: &Object, pod: &Object, replacement: &PodSpec) -> bool {
    let mut tolerated = replacement.tolerations.iter().flatten().map(|it| it.key.as_deref().unwrap_or_default());
    let ignores_cordon = tolerated.any(|key| matches!(key, "" | "node.kubernetes.io/unschedulable"))
        || replacement.node_name.is_some()
        || pod.meta.controller().is_some_and(|owner| owner.kind == "DaemonSet");

    let claims = list_at(pod.value(), "spec.volumes").iter().map(|it| text_at(it, "persistentVolumeClaim.claimName"));
    let mut volumes = claims.filter_map(|claim| view.bound_volume(pod.key.namespace(), claim));
    node.value()["spec"]["unschedulable"] == true
        && !ignores_cordon
        && volumes.any(|volume| VolumeRecord::of(&volume).is_some())
}

fn is_alive(pod: &Object) -> bool {
    !pod.meta.is_terminating() && !pod.facts().has_ended()
}

/// A pod that is not ready may still serve: the single writer of a Compose service gets traffic before its first check.
fn is_working(pod: &Object) -> bool {
    pod.facts().is_ready || pod.facts().running_since.is_some()
}
