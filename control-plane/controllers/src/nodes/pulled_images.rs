//! Looks after the pulled images of running releases. It writes late pins, records all pins on the project's PVCs, and
//! keeps a PushedImage for each digest, so that nodes may copy the image from each other.
//!
//! Older releases get no such object, because its copies cannot be removed from a full disk. A rollback gets one, and
//! finds the image in any node's cache. A key stands for a namespace.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Object, Plan, Request, RequestAction, RequestTarget, Timestamp, User, WriteOptions, pulled_images,
    pushed_images::{PIN_OF, PUSHED_IMAGES, PushedImage},
    releases::{RELEASES, Release, ReleaseHistory},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, PODS, STATEFUL_SETS},
    template_pins,
};
use copepod_releases::pins;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "pulled-image-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// Returns whether a pod has started a container, has ended, or is gone.
pub(super) fn changes_use_of_images(event: &WatchEvent) -> bool {
    if event.object.key.resource != PODS {
        return false;
    }

    let now = event.object.facts();
    let before = event.previous.as_ref().map(|pod| pod.facts());
    event.kind == WatchEventKind::Deleted
        || before.is_some_and(|before| before.phase != now.phase || before.running_since != now.running_since)
}

fn user() -> User {
    User::system("system:controller:pulled-image-controller")
}

fn all(view: &View) -> Vec<Key> {
    let objects = view.objects(&RELEASES, None).chain(view.objects(&PUSHED_IMAGES, None));
    let namespaces: BTreeSet<&str> = objects.map(|object| object.key.namespace()).collect();
    namespaces.into_iter().map(|namespace| Key::new(NAMESPACES, "", namespace)).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let is_relevant = [RELEASES, PUSHED_IMAGES, DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS]
        .contains(&key.resource)
        || changes_use_of_images(event);
    if is_relevant && [RELEASES, PUSHED_IMAGES].iter().any(|it| view.count_in(it, Some(key.namespace())) > 0) {
        return vec![Key::new(NAMESPACES, "", key.namespace())];
    }
    Vec::new()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let namespace = key.name();
    if !requests::is_namespace_active(view, namespace) {
        return plan;
    }

    let histories = copepod_releases::histories(view, Some(namespace));
    let mut references = BTreeSet::new();
    let mut annotations: BTreeMap<&Key, (&Object, BTreeMap<String, String>)> = BTreeMap::new();
    for release in histories.iter().flat_map(|history| history.live().into_iter().chain(history.migrating())) {
        let pending = release.spec.objects.iter().filter(|member| release.holds_back(member));
        references.extend(pending.flat_map(|member| member.images.clone()).chain(running_images(view, release)));

        for late in pins::late_pins(view, namespace, &release.spec) {
            let Some(pin) = pulled_images::pinned(late.image, &late.digest) else { continue };
            let annotation = pulled_images::late_pin_key(late.container);

            // Pods that exist already need the pin for the next start of their containers.
            let pods = pins::present_pods(view, late.workload).into_iter().map(|pod| &**pod);
            let holders = pods.filter(|pod| !pod.facts().has_ended()).chain([late.workload]);
            for holder in holders.filter(|holder| holder.meta.annotations.get(&annotation) != Some(&pin)) {
                let (_, missing) = annotations.entry(&holder.key).or_insert((holder, BTreeMap::new()));
                missing.insert(annotation.clone(), pin.clone());
            }
            references.insert(pin);
        }
    }

    // These are committed first and alone, because a webhook may refuse the annotations.
    plan.requests = update_objects(view, namespace, &references);
    if plan.requests.is_empty() {
        for (object, missing) in annotations.into_values() {
            plan.push(requests::patch(&user(), object, json!({"metadata": {"annotations": missing}})));
        }
    }
    if plan.requests.is_empty() {
        let live = Vec::from_iter(histories.iter().filter_map(ReleaseHistory::live));
        for (claim, record) in pins::outdated_claims(view, &live) {
            plan.push(requests::patch(&user(), claim, json!({"metadata": {"annotations": record}})));
        }
    }
    plan
}

/// Returns the images of a release that its workloads still have, and the pins from `rollout restart`.
fn running_images(view: &View, release: &Release) -> BTreeSet<String> {
    let members = release.spec.objects.iter().filter(|member| !member.images.is_empty());
    let workloads = members.filter_map(|member| view.object(&member.key(&release.metadata.namespace)));
    workloads
        .flat_map(|workload| template_pins::running_images(workload.value()))
        .filter(|image| pulled_images::unpinned(image).is_some() || release.spec.images().any(|own| own == *image))
        .map(String::from)
        .collect()
}

fn update_objects(view: &View, namespace: &str, references: &BTreeSet<String>) -> Vec<Request> {
    let wanted = references.iter().filter_map(|image| Some((pulled_images::key_of(namespace, image)?, image)));
    let wanted: BTreeMap<Key, &String> = wanted.collect_map();

    let missing = wanted.iter().filter(|(key, _)| view.object(key).is_none());
    let mut requests: Vec<Request> = missing.filter_map(|(key, image)| create(key, image)).collect();

    for image in view.objects(&PUSHED_IMAGES, Some(namespace)) {
        if wanted.contains_key(&image.key) || image.meta.is_terminating() || !PushedImage::of(image).is_pulled() {
            continue;
        }

        // During a rollout, the previous pods may still have to move.
        let mut pods = view.objects(&PODS, Some(namespace)).filter(|pod| !pod.facts().has_ended());
        if !pods.any(|pod| pulled_images::is_named_by(pod, &image.key)) {
            requests.push(requests::delete_unchanged(&user(), image));
        }
    }
    requests
}

/// Returns `None` if the reference is invalid.
fn create(key: &Key, reference: &str) -> Option<Request> {
    /// Registries refuse longer names.
    const REPOSITORY_MAX: usize = 255;

    let (_, digest) = reference.split_once('@')?;
    let repository = pulled_images::repository(reference).filter(|name| name.len() <= REPOSITORY_MAX)?;
    pulled_images::pinned(&repository, digest)?;

    let object = json!({
        "apiVersion": "copepod.io/v1", "kind": "PushedImage",
        "metadata": {"name": key.name(), "annotations": {PIN_OF: pulled_images::without_pin(reference)}},
        "spec": {"image": format!("{repository}@{digest}"), "manifest": digest},
    });
    let target = RequestTarget::of(Key::new(PUSHED_IMAGES, key.namespace(), key.name()), "v1");
    let options = WriteOptions { field_manager: CONTROLLER.name.to_owned(), ..WriteOptions::default() };
    Some(Request { user: user(), target, action: RequestAction::Create { object }, options })
}
