//! The images of a release. Pushed ones are pinned when it begins, so that all its steps run the same code.
//! `pins` does the same for the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use copepod_api::images::{spec_mut, template_mut};
use copepod_api::{
    Key, Object, Resource,
    images::change_images,
    pulled_images,
    pushed_images::{self, PIN_OF, PUSHED_FROM, PUSHED_IMAGES, PushedImage},
    releases::{RELEASES, Release, ReleaseHistory, ReleaseSpec},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
    template_pins,
};
use copepod_store::View;
use serde_json::Value;

pub fn has_template(resource: &Resource) -> bool {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS].contains(resource)
}

/// Each once.
pub fn of(workload: &Value) -> Vec<String> {
    let images: BTreeSet<String> = template_pins::running_images(workload).map(String::from).collect();
    images.into_iter().collect()
}

/// Inlines the pins of a manifest that was exported from a cluster, and replaces those that cannot be meant with their
/// tags. Returns a warning for each of those.
pub fn accept_stated_pins(view: &View, key: &Key, manifest: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(template) = template_mut(manifest).filter(|_| has_template(&key.resource)) else { return warnings };
    let mut use_tag = |pin: &str| {
        let tag = pulled_images::without_pin(pin);
        warnings.push(format!("{} uses the tag {tag}, because the namespace has no {pin}", key.name()));
        tag.to_owned()
    };

    // An inline pin has no checksum. If the namespace does not know it, the user has most likely edited its tag.
    change_images(template.get_mut("spec"), |_, image| is_unknown_pin(view, key, image).then(|| use_tag(image)));

    template_pins::inline(template);
    change_images(template.get_mut("spec"), |_, image| {
        // Without a push, the tag would mean a registry's image, and a restore may still bring the pinned one.
        let tag = pushed_images::key_of(key.namespace(), pushed_images::unpinned(image)?.0)?;
        (view.object(&tag).is_some() && is_lost(view, key.namespace(), image)).then(|| use_tag(image))
    });
    warnings
}

fn is_unknown_pin(view: &View, workload: &Key, image: &str) -> bool {
    if pulled_images::unpinned(image).is_none() {
        return is_lost(view, workload.namespace(), image);
    }

    let is_stored =
        view.object(workload).is_some_and(|it| template_pins::running_images(it.value()).any(|it| it == image));
    let mut releases = view.objects(&RELEASES, Some(workload.namespace())).filter_map(|object| Release::of(object));
    !is_stored && !releases.any(|release| release.spec.images().any(|released| released == image))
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

/// Returns `ReleaseSpec::image_commit`. A release without a build inherits it from the last one that had its images, or
/// else from the `image push` of those that are new.
pub fn inherited_commit(view: &View, namespace: &str, history: &ReleaseHistory, spec: &ReleaseSpec) -> Option<String> {
    let pins: Vec<&str> = spec.images().filter(|image| pushed_images::unpinned(image).is_some()).collect();
    if pins.is_empty() || !spec.builds.is_empty() {
        // Only a promotion states the commit.
        return spec.image_commit.clone();
    }

    let has = |release: &Release, pin: &str| release.spec.images().any(|image| image == pin);
    let commit = match history.all().iter().find(|release| pins.iter().all(|pin| has(release, pin))) {
        Some(earlier) => earlier.spec.code_commit(),
        None => {
            let new = pins.iter().filter(|pin| !history.live().is_some_and(|live| has(live, pin)));
            new.filter_map(|pin| commit_of_push(view, namespace, pin)).min_by_key(|commit| commit.is_empty())?
        }
    };
    (commit != spec.commit).then(|| commit.to_owned())
}

fn commit_of_push<'a>(view: &'a View, namespace: &str, pin: &str) -> Option<&'a str> {
    let (image, manifest) = pushed_images::unpinned(pin)?;
    let tag = view.object(&pushed_images::key_of(namespace, image)?)?;
    tag.meta.annotations.get(PUSHED_FROM)?.strip_prefix(manifest)?.strip_prefix(':')
}

/// Whether this is a pinned reference for which no node keeps an image.
pub fn is_lost(view: &View, namespace: &str, reference: &str) -> bool {
    let has_pin = pushed_images::key_of(namespace, reference).is_some_and(|key| view.object(&key).is_some());
    pushed_images::unpinned(reference).is_some() && !has_pin && pushed_source(view, namespace, reference).is_none()
}
