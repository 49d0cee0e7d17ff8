//! Moves the tags of pushed images with the releases that run them.
//!
//! A tag is shared, and an apply without a build releases whatever it means. So `apply --build` pushes only a pin, and
//! the tag moves in the transaction that rolls the release out. A rollback moves it back in the same way. In both cases
//! the tag stays if somebody has pushed another image to it, because that image is waiting for the next apply.
//!
//! A release also marks the tags whose pushes it uses. Only a marked tag is deleted when nothing needs it any more.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Patch, Request, RequestAction,
    pushed_images::{self, PushedImage, PushedImageSpec, RELEASED},
    releases::{ReleaseCause, ReleaseHistory, ReleaseSpec},
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{images, records};

/// Returns the requests that go with the rollout of `spec`. In `history`, it is not live yet.
pub fn move_tags(view: &View, namespace: &str, history: &ReleaseHistory, spec: &ReleaseSpec) -> Vec<Request> {
    let reverted = reverted_pushes(history, spec);

    // An automatic rollback also restores an image that a manual edit had set. The tag then returns to the released one.
    let origin = spec.restores.and_then(|number| history.get(number));
    let released = origin.into_iter().flat_map(|release| release.spec.images());

    let mut seen = BTreeSet::new();
    let mut requests = Vec::new();
    for reference in spec.images().chain(released) {
        let Some((name, manifest)) = push_of(reference) else { continue };
        let Some(key) = pushed_images::key_of(namespace, &name) else { continue };

        // The services of the files come first. Those that only stayed may run an earlier push.
        if !seen.insert(name.clone()) {
            continue;
        }

        let moves = match current_manifest(view, namespace, &name) {
            None => spec.builds.contains_key(&name),
            Some(current) if current == manifest => false,
            Some(current) => spec.builds.get(&name) == Some(&current) || reverted.contains(&(name.clone(), current)),
        };
        if moves && let Some(source) = images::pushed_source(view, namespace, reference) {
            requests.extend(write_tag(view, key, name, PushedImage::of(&source), &spec.project));
        }
    }
    requests
}

/// Returns the requests that mark the tags whose last push `spec` uses. They go before those of `move_tags`.
pub(crate) fn mark_tags(view: &View, namespace: &str, spec: &ReleaseSpec) -> Vec<Request> {
    let mut requests = BTreeMap::new();
    for reference in spec.images() {
        let Some(tag) = pushed_images::tag_key_of(namespace, reference).and_then(|key| view.object(&key)) else {
            continue;
        };

        let image = PushedImage::of(tag);
        if image.has_content_of(reference) && pushed_images::released_by(tag) != Some(&spec.project) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": mark(&image.spec, &spec.project)}}));
            requests.insert(&tag.key, records::request(tag.key.clone(), RequestAction::Patch { patch }));
        }
    }
    requests.into_values().collect()
}

/// Returns `ReleaseSpec::builds` for `ReleaseOrder::built`.
pub(crate) fn before_builds(view: &View, namespace: &str, built: &BTreeSet<String>) -> BTreeMap<String, String> {
    built.iter().map(|name| (name.clone(), current_manifest(view, namespace, name).unwrap_or_default())).collect_map()
}

fn current_manifest(view: &View, namespace: &str, name: &str) -> Option<String> {
    let tag = view.object(&pushed_images::key_of(namespace, name)?)?;
    Some(PushedImage::of(tag).spec.manifest)
}

/// Returns the complete name and the manifest of a pinned reference.
fn push_of(reference: &str) -> Option<(String, String)> {
    let (image, manifest) = pushed_images::unpinned(reference)?;
    Some((pushed_images::complete_name(image)?, manifest.to_owned()))
}

/// Returns the pushes that no tag should mean once `spec` is live.
fn reverted_pushes(history: &ReleaseHistory, spec: &ReleaseSpec) -> BTreeSet<(String, String)> {
    let mut reverted: BTreeSet<(String, String)> = history.withdrawn_images().into_iter().filter_map(push_of).collect();

    let is_left = |number: u64| spec.restores.is_some_and(|origin| number > origin);
    for left in history.all().iter().filter(|release| is_left(release.spec.number)) {
        // After an automatic rollback, the next apply tries the image of an `image push` again.
        let was_built = |name: &String| left.status.rolled_out_at.is_some() && left.spec.builds.contains_key(name);
        let pushes = left.spec.images().filter_map(push_of);
        reverted.extend(pushes.filter(|(name, _)| spec.cause == ReleaseCause::Rollback || was_built(name)));
    }

    for running in spec.images().filter_map(push_of) {
        reverted.remove(&running);
    }
    reverted
}

fn mark(image: &PushedImageSpec, project: &str) -> Value {
    json!({RELEASED: format!("{}:{project}", image.manifest)})
}

/// The requests have no precondition, because a node that reports its copy must not make a release fail.
fn write_tag(view: &View, key: Key, name: String, source: PushedImage, project: &str) -> [Request; 2] {
    let PushedImage { spec, status } = source;
    let spec = PushedImageSpec { image: name, ..spec };
    let annotations = mark(&spec, project);

    let write = if view.object(&key).is_some() {
        RequestAction::Patch { patch: Patch::Merge(json!({"metadata": {"annotations": annotations}, "spec": spec})) }
    } else {
        let metadata = json!({"name": key.name(), "namespace": key.namespace(), "annotations": annotations});
        let object = json!({"apiVersion": "copepod.io/v1", "kind": "PushedImage", "metadata": metadata, "spec": spec});
        RequestAction::Create { object }
    };

    let patch = Patch::Merge(json!({"status": status}));
    let mut keepers = records::request(key.clone(), RequestAction::Patch { patch });
    keepers.target.subresource = "status".into();
    [records::request(key, write), keepers]
}
