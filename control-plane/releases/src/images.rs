//! The images of a release. Pushed ones are pinned when it begins, so that all its steps run the same code.
//! `pins` does the same for the others.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Resource,
    images::{change_images, images_of},
    json::find_mut,
    pushed_images::{self, PushedImage},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::Value;

pub fn has_template(resource: &Resource) -> bool {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS].contains(resource)
}

pub fn template_mut(workload: &mut Value) -> Option<&mut Value> {
    let is_cron_job = !workload["spec"]["jobTemplate"].is_null();
    find_mut(workload, if is_cron_job { "spec.jobTemplate.spec.template" } else { "spec.template" })
}

pub fn spec_mut(workload: &mut Value) -> Option<&mut Value> {
    template_mut(workload)?.get_mut("spec")
}

/// Each once.
pub fn of(workload: &Value) -> Vec<String> {
    let images: BTreeSet<&str> = images_of(workload).collect();
    images.into_iter().map(str::to_owned).collect()
}

/// `chosen` is `ReleaseOrder::images`; other pushed images get their newest push.
pub fn pin(view: &View, namespace: &str, chosen: &BTreeMap<String, String>, workload: &mut Value) {
    let pinned = |image: &str| match chosen.get(&pushed_images::complete_name(image)?) {
        Some(manifest) => pushed_images::pinned(image, manifest),
        None => {
            let pushed = pushed(view, &pushed_images::key_of(namespace, image)?)?;
            pushed_images::pinned(image, &pushed.spec.manifest).filter(|_| pushed.is_meant_by(image))
        }
    };
    change_images(spec_mut(workload), |_, image| pinned(image));
}

fn pushed(view: &View, key: &Key) -> Option<PushedImage> {
    view.object(key).map(|object| PushedImage::of(object))
}

/// Whether the tag that a reference was pinned from still means it.
pub fn is_newest_push(view: &View, namespace: &str, reference: &str) -> bool {
    pushed_images::unpinned(reference).is_some_and(|(image, manifest)| {
        let source = pushed_images::key_of(namespace, image).and_then(|key| pushed(view, &key));
        source.is_some_and(|source| source.spec.manifest == manifest)
    })
}

/// Whether this is a pinned reference for which no node keeps an image.
pub fn is_lost(view: &View, namespace: &str, reference: &str) -> bool {
    let has_pin = pushed_images::key_of(namespace, reference).is_some_and(|key| view.object(&key).is_some());
    pushed_images::unpinned(reference).is_some() && !has_pin && !is_newest_push(view, namespace, reference)
}
