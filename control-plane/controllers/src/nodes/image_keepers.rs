//! Keeps each pushed image, and each pulled image of a running release, on two nodes.
//!
//! A pulled image goes only to nodes that could run it. A pushed one goes to any node, because no registry has it.
//!
//! A node in the status fetches the image and says when it has it. A node that is away is replaced, but leaves the list
//! only when the copies are complete without it: until then it may have the only one.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Plan, PodPhase, Timestamp, User,
    k8s_openapi::api::core::v1::{Pod, PodSpec},
    pulled_images,
    pushed_images::{self, COPIES, ImageKeeper, KEEPERS_MAX, PUSHED_IMAGES, PushedImage},
    resource::{NODES, PODS},
};
use copepod_store::{View, WatchEvent, WatchEventKind};

use super::{pulled_images::changes_use_of_images, rebalancing::top_owner};
use crate::{
    Controller, requests,
    workloads::daemonset::node_eligibility::{NodeEligibility, NodeRequirements},
};

pub const CONTROLLER: Controller =
    Controller { name: "image-keeper-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&PUSHED_IMAGES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == PUSHED_IMAGES {
        return vec![key.clone()];
    }
    if changes_use_of_images(event) {
        let images = view.objects(&PUSHED_IMAGES, Some(key.namespace()));
        return images.filter(|image| PushedImage::of(image).is_pulled()).map(|image| image.key.clone()).collect();
    }

    let state =
        |node: &Object| (pulled_images::shares(node), pushed_images::serves(node), pushed_images::may_keep(node));
    let is_same = || {
        event.previous.as_ref().is_some_and(|before| {
            state(before) == state(&event.object)
                && before.meta.labels == event.object.meta.labels
                && before.node_facts().taints == event.object.node_facts().taints
        })
    };
    if key.resource == NODES && (event.kind == WatchEventKind::Deleted || !is_same()) { all(view) } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key) else { return plan };
    let image = PushedImage::of(object);
    let is_pulled = image.is_pulled();
    let PushedImage { spec, mut status } = image;
    let node = |keeper: &ImageKeeper| view.object(&Key::new(NODES, "", keeper.name.as_str()));
    let counts = |keeper: &ImageKeeper| node(keeper).is_some_and(|node| pushed_images::may_keep(node));
    let has_it = |keeper: &ImageKeeper| keeper.manifest == spec.manifest;
    if status.nodes.iter().filter(|keeper| counts(keeper) && has_it(keeper)).count() >= COPIES {
        status.nodes.retain(|keeper| counts(keeper) && has_it(keeper));
        status.nodes.truncate(COPIES);
    }
    status.nodes.retain(|keeper| counts(keeper) || has_it(keeper));
    while status.nodes.iter().filter(|keeper| counts(keeper)).count() < COPIES && status.nodes.len() < KEEPERS_MAX {
        let is_new = |name: &str| status.nodes.iter().all(|keeper| keeper.name != name);
        let mut others: Vec<_> = view.objects(&NODES, None).filter(|node| is_new(node.key.name())).collect();
        if is_pulled {
            others = keepers_of_pulled(view, key, others);
        }
        let images = view.objects(&PUSHED_IMAGES, Some(key.namespace()));
        let Some(best) = pushed_images::best_keeper(key.namespace(), images, others.into_iter()) else { break };
        status.nodes.push(ImageKeeper { name: best.key.name().to_owned(), manifest: String::new() });
    }
    let serves = |keeper: &ImageKeeper| node(keeper).is_some_and(|node| pushed_images::serves(node));
    status.copies = status.nodes.iter().filter(|keeper| has_it(keeper) && serves(keeper)).count();
    if status.copies == 0 && !is_pulled {
        plan.because("no node that stores the image is Ready; restore one, or push the image again");
    }
    let awaited = status.nodes.iter().filter(|keeper| !has_it(keeper));
    plan.reasons.extend(awaited.map(|keeper| format!("waiting for node {} to fetch its copy", keeper.name)));
    let user = User::system("system:controller:image-keeper-controller");
    plan.requests.extend(requests::set_status_fields(&user, object, &status));
    plan
}

/// Returns whether a node's labels and taints admit a replacement for one of the pods. A cordon and the taints of a
/// node's conditions do not count, because they are temporary.
fn could_run(view: &View, pods: &[&Arc<Object>], node: &Object) -> bool {
    let admits = |pod: &Object| {
        let Some(spec) = pod.decoded::<Pod>().ok().and_then(|pod| pod.spec) else { return false };
        let bound_to = top_owner(view, pod).value()["spec"]["template"]["spec"]["nodeName"].as_str();
        let replacement = PodSpec { node_name: bound_to.map(str::to_owned), ..spec };
        NodeRequirements::of(&replacement).fit(node) == NodeEligibility::ShouldRun
    };
    pods.iter().any(|pod| admits(pod))
}

/// Narrows down the candidates for a pulled image. Nodes that run it come first. The others need the architecture of
/// such a node, and must admit one of its pods.
fn keepers_of_pulled<'a>(view: &View, image: &Key, mut candidates: Vec<&'a Arc<Object>>) -> Vec<&'a Arc<Object>> {
    const ARCHITECTURE: &str = "kubernetes.io/arch";

    candidates.retain(|node| pulled_images::shares(node) && pushed_images::may_keep(node));
    if candidates.is_empty() {
        return Vec::new();
    }

    let pods = view.objects(&PODS, Some(image.namespace()));
    let users: Vec<&Arc<Object>> = pods.filter(|pod| pulled_images::is_named_by(pod, image)).collect();
    let started = users.iter().filter(|pod| pod.facts().phase != PodPhase::Pending);
    let nodes = started.filter_map(|pod| view.object(&Key::new(NODES, "", pod.node.clone()?)));
    let sources: Vec<_> = nodes.filter(|node| pulled_images::shares(node)).take(KEEPERS_MAX).collect();

    candidates
        .retain(|node| sources.iter().any(|it| it.meta.labels.get(ARCHITECTURE) == node.meta.labels.get(ARCHITECTURE)));
    let (running, others): (Vec<_>, Vec<_>) =
        candidates.into_iter().partition(|node| sources.iter().any(|source| source.key == node.key));
    if running.is_empty() { others.into_iter().filter(|node| could_run(view, &users, node)).collect() } else { running }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixture::ControllerFixture;

    fn add_node(world: &mut ControllerFixture, name: &str) {
        let node = json!({
            "metadata": {"annotations": {pushed_images::KEEPS_IMAGES: "true"}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        world.create("", "nodes", "Node", "", name, node);
    }

    /// The keepers after a round, each with a mark if it has the image; then they all get it.
    fn round(world: &mut ControllerFixture) -> (String, usize) {
        let key = world.view.objects(&PUSHED_IMAGES, None).next().unwrap().key.clone();
        world.apply(&reconcile(&world.view, &key, world.now));
        assert!(reconcile(&world.view, &key, world.now).requests.is_empty());
        let object = world.view.object(&key).unwrap().clone();
        let status = PushedImage::of(&object).status;
        let shown: Vec<String> = status.nodes.iter().map(|it| format!("{}{}", it.name, it.manifest)).collect();
        let nodes: Vec<Value> = status.nodes.iter().map(|it| json!({"name": it.name, "manifest": "+"})).collect();
        let confirmed = requests::set_status_fields(&User::system("node"), &object, &json!({"nodes": nodes}));
        world.apply(&Plan { requests: confirmed.into_iter().collect(), ..Plan::nothing() });
        (shown.join(" "), status.copies)
    }

    #[test]
    fn a_pulled_image_is_kept_only_on_nodes_that_could_run_it() {
        let mut world = ControllerFixture::read("node kubelet");
        for name in ["a", "b"] {
            add_node(&mut world, name);
            world.edit(&format!("nodes {name}"), |node| {
                node["metadata"]["annotations"][pulled_images::SHARES_IMAGES] = json!("true");
            });
        }

        let reference = format!("example.org/model@sha256:{}", "a".repeat(64));
        let key = pulled_images::key_of("default", &reference).unwrap();
        let image = json!({"spec": {"image": reference, "manifest": "+"}});
        world.create("copepod.io", "pushedimages", "PushedImage", "default", key.name(), image);
        let spec =
            json!({"nodeName": "a", "nodeSelector": {"gpu": "yes"}, "containers": [{"name": "c", "image": reference}]});
        world.create("", "pods", "Pod", "default", "model", json!({"spec": spec, "status": {"phase": "Running"}}));
        assert_eq!(round(&mut world).0, "a");

        assert_eq!(round(&mut world).0, "a+");

        let taint = |key: &str| json!({"taints": [{"key": key, "effect": "NoSchedule"}]});
        world.edit("nodes b", |node| node["spec"] = taint("dedicated"));
        let woken = world.woken(&CONTROLLER, "nodes b", |node| node["metadata"]["labels"] = json!({"gpu": "yes"}));
        assert_eq!(woken, [key]);
        assert_eq!(round(&mut world).0, "a+");

        let pressure = taint("node.kubernetes.io/memory-pressure");
        assert_eq!(world.woken(&CONTROLLER, "nodes b", |node| node["spec"] = pressure).len(), 1);
        assert_eq!(round(&mut world).0, "a+ b");
    }

    #[test]
    fn a_node_that_is_away_stays_listed_until_the_copies_are_complete_without_it() {
        let mut world = ControllerFixture::read("node old");
        add_node(&mut world, "a");
        let image = json!({"spec": {"manifest": "+"}, "status": {"nodes": [{"name": "a", "manifest": "+"}]}});
        world.create("copepod.io", "pushedimages", "PushedImage", "default", "web", image);
        assert_eq!(round(&mut world), ("a+".into(), 1), "a kubelet keeps nothing");
        add_node(&mut world, "b");
        assert_eq!(round(&mut world), ("a+ b".into(), 1));
        let woken =
            world.woken(&CONTROLLER, "nodes a", |node| node["status"]["conditions"][0]["status"] = json!("Unknown"));
        assert_eq!(woken.len(), 1);
        assert_eq!(round(&mut world), ("a+ b+".into(), 1));
        add_node(&mut world, "c");
        assert_eq!(round(&mut world), ("a+ b+ c".into(), 1));
        assert_eq!(round(&mut world), ("b+ c+".into(), 2));
        assert!(world.woken(&CONTROLLER, "nodes b", |node| node["status"]["images"] = json!([])).is_empty());
    }
}
