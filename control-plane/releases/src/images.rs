//! The images of a release. Pushed ones are pinned when it begins, so that all its steps run the same code.
//! `pins` does the same for the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Resource,
    images::{change_images, images_of},
    json::find_mut,
    pushed_images::{self, PIN_OF, PUSHED_IMAGES, PushedImage},
    releases::{ReleaseHistory, ReleaseSpec},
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

/// Returns a PushedImage with the content of a pinned reference: its tag, or a pin of that tag. The pin of a build may
/// have another name than the reference, because `web` and `web:latest` are pinned differently.
pub fn pushed_source(view: &View, namespace: &str, reference: &str) -> Option<Arc<Object>> {
    let (image, manifest) = pushed_images::unpinned(reference)?;
    let tag = pushed_images::key_of(namespace, image)?;

    let is_of_tag = |object: &Object| object.key == tag || object.meta.annotations.get(PIN_OF) == Some(tag.name());
    let has_content = |object: &Object| PushedImage::of(object).spec.manifest == manifest;
    view.objects(&PUSHED_IMAGES, Some(namespace)).find(|it| is_of_tag(it) && has_content(it)).cloned()
}

/// Returns `ReleaseSpec::image_commit`. A release without a build inherits it from the last one that had its images.
pub fn inherited_commit(history: &ReleaseHistory, spec: &ReleaseSpec) -> Option<String> {
    let pins: Vec<&str> = spec.images().filter(|image| pushed_images::unpinned(image).is_some()).collect();
    if pins.is_empty() || !spec.builds.is_empty() {
        return None;
    }

    let has_all = |earlier: &ReleaseSpec| pins.iter().all(|pin| earlier.images().any(|image| image == *pin));
    let commit = history.all().iter().find(|release| has_all(&release.spec))?.spec.code_commit();
    (commit != spec.commit).then(|| commit.to_owned())
}

/// Whether this is a pinned reference for which no node keeps an image.
pub fn is_lost(view: &View, namespace: &str, reference: &str) -> bool {
    let has_pin = pushed_images::key_of(namespace, reference).is_some_and(|key| view.object(&key).is_some());
    pushed_images::unpinned(reference).is_some() && !has_pin && pushed_source(view, namespace, reference).is_none()
}
