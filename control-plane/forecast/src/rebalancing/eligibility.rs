//! When rebalancing has to wait, and which pods it must leave where they are.

use std::time::Duration;

use copepod_api::{
    ClusterLevel, Key, Object, Timestamp,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{ConfigMap, PodSpec, Volume},
    },
    pulled_images::{is_pin_of, late_pin_key},
    rebalancing::RebalancingMove,
    releases::{RELEASES, Release, ReleasePhase},
    resource::{CONFIG_MAPS, DEPLOYMENTS, NODES, POD_DISRUPTION_BUDGETS, PODS, RESOURCE_QUOTAS},
};
use copepod_controllers::nodes::{drain::DrainingNodes, reboot};
use copepod_store::{View, WatchEvent, WatchEventKind};
use copepod_upgrades::UpgradeState;

/// How long a rollout without progress pauses its namespace. Some rollouts have no deadline, and never fail.
const ROLLOUT_PAUSE: Duration = Duration::from_secs(3600);

/// How long one step of a release's migrations pauses its namespace.
const MIGRATION_PAUSE: Duration = Duration::from_secs(24 * 3600);

/// Returns whether no move may start anywhere.
///
/// A reboot that has stopped does not count, because it may wait forever for a machine that is lost.
pub fn is_paused(view: &View) -> bool {
    !DrainingNodes::of(view).is_empty()
        || reboot::stored(view).is_some_and(|reboot| reboot.is_active() && !reboot.has_stopped())
        || stored_upgrade(view).is_some_and(|state| state.running().is_some())
        || view.objects(&PODS, None).any(|pod| RebalancingMove::in_progress(&pod.meta).is_some())
}

/// Returns whether any event of this object can pass `wakes`.
pub fn is_watched(key: &Key) -> bool {
    if key.resource == CONFIG_MAPS {
        return key.namespace() == ClusterLevel::NAMESPACE && key.name() == ClusterLevel::CONFIG_MAP;
    }
    [PODS, NODES, DEPLOYMENTS, RELEASES, RESOURCE_QUOTAS, POD_DISRUPTION_BUDGETS].contains(&key.resource)
}

/// Returns whether an event may have made a move possible. The periodic writes of an idle cluster do not.
pub fn wakes(event: &WatchEvent) -> bool {
    let object = &event.object;
    if ![PODS, NODES].contains(&object.key.resource) {
        return is_watched(&object.key);
    }

    let Some(before) = event.previous.as_ref().filter(|_| event.kind == WatchEventKind::Modified) else { return true };
    before.meta != object.meta
        || before.node_facts() != object.node_facts()
        || before.facts().is_ready != object.facts().is_ready
}

/// Returns the start and the length of the pause that each rollout in the namespace causes.
pub fn rollout_pauses(view: &View, namespace: &str) -> Vec<(Option<Timestamp>, Duration)> {
    let mut pauses = Vec::new();
    for release in view.objects(&RELEASES, Some(namespace)).filter_map(|object| Release::of(object)) {
        let since = release.status.since.or(release.metadata.creation_timestamp);
        match release.status.phase {
            ReleasePhase::Migrating => pauses.push((since, MIGRATION_PAUSE)),
            ReleasePhase::Progressing => pauses.push((since, ROLLOUT_PAUSE)),
            _ => (),
        }
    }

    for deployment in view.objects(&DEPLOYMENTS, Some(namespace)).filter(|deployment| is_rolling_out(deployment)) {
        let pods = view.dependents(&deployment.meta.uid).flat_map(|set| view.dependents(&set.meta.uid));
        pauses.push((pods.filter_map(|pod| pod.meta.creation_timestamp).max(), ROLLOUT_PAUSE));
    }
    pauses
}

/// Returns whether a replacement would pull a tag again, and so might deploy a version that nobody has asked for.
pub fn follows_tag(deployment: &Object, pod: &PodSpec) -> bool {
    pod.containers.iter().chain(pod.init_containers.iter().flatten()).any(|container| {
        let image = container.image.as_deref().unwrap_or_default();
        let late_pin = deployment.meta.annotations.get(&late_pin_key(&container.name));
        let is_pinned = image.contains('@') || late_pin.is_some_and(|pin| is_pin_of(pin, image));

        !is_pinned && container.image_pull_policy.as_deref() == Some("Always")
    })
}

/// Returns whether a Deployment wants exactly these pods, and all of them are up to date and available.
pub fn is_complete(deployment: &Object, n_pods: usize) -> bool {
    let Ok(Deployment { metadata, spec: Some(spec), status: Some(status) }) = deployment.decoded::<Deployment>() else {
        return false;
    };

    let counts = [spec.replicas, status.replicas, status.updated_replicas, status.available_replicas];
    spec.paused != Some(true)
        && status.observed_generation == metadata.generation
        && counts.iter().all(|count| *count == i32::try_from(n_pods).ok())
}

/// Returns whether a pod has no data, and is not reached at the address of its node.
pub fn is_portable(pod: &PodSpec) -> bool {
    let containers = pod.containers.iter().chain(pod.init_containers.iter().flatten());
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());

    pod.host_network != Some(true)
        && ports.all(|port| port.host_port.unwrap_or(0) == 0)
        && pod.volumes.iter().flatten().all(is_without_data)
}

fn is_without_data(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
        || volume.empty_dir.as_ref().is_some_and(|source| source.medium.as_deref() == Some("Memory"))
}

/// A rollout that is paused or has failed does not count, because it may stay so for any length of time.
fn is_rolling_out(deployment: &Object) -> bool {
    let Ok(Deployment { spec: Some(spec), status: Some(status), .. }) = deployment.decoded::<Deployment>() else {
        return false;
    };

    let mut conditions = status.conditions.iter().flatten();
    let has_failed = conditions.any(|condition| condition.type_ == "Progressing" && condition.status == "False");
    let has_old_pods = status.updated_replicas.unwrap_or(0) < status.replicas.unwrap_or(0);
    has_old_pods && !has_failed && spec.paused != Some(true)
}

/// Returns the key of the ConfigMap that stores the cluster level, the upgrade and the reboot.
fn upgrade_key() -> Key {
    Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP)
}

fn stored_upgrade(view: &View) -> Option<UpgradeState> {
    let data = view.object(&upgrade_key())?.decoded::<ConfigMap>().ok()?.data?;
    serde_json::from_str(data.get(UpgradeState::KEY)?).ok()
}
