//! Moves the tags of pushed images with the releases that run them.
//!
//! A tag is shared, and an apply without a build releases whatever it means. So `apply --build` pushes only a pin, and
//! the tag moves in the transaction that rolls the release out. A rollback moves it back in the same way. In both cases
//! the tag stays if somebody has pushed another image to it, because that image is waiting for the next apply.
//!
//! A release also marks the tags whose pushes it uses. Only a marked tag is deleted when nothing needs it any more.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Object, Patch, Request, RequestAction,
    json::set_field,
    pushed_images::{self, PushedImage, PushedImageSpec, RELEASED},
    releases::{ReleaseCause, ReleaseHistory, ReleaseSpec},
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{images, records};

/// The annotation of a tag that several projects have released. It lists those besides the one in `RELEASED`.
const ALSO_RELEASED_BY: &str = "copepod.io/also-released-by";

/// Returns the projects that have released a tag. It has none if no release has used its last push.
pub fn projects_of_tag(tag: &Object) -> BTreeSet<&str> {
    let Some(last) = pushed_images::released_by(tag) else { return BTreeSet::new() };
    let others = tag.meta.annotations.get(ALSO_RELEASED_BY).unwrap_or_default();
    others.split_terminator(',').chain([last]).collect()
}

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
        let projects = projects_of_tag(tag);
        if image.has_content_of(reference) && !projects.contains(spec.project.as_str()) {
            let mut annotations = mark(&image.spec, &spec.project);
            if !projects.is_empty() {
                set_field(&mut annotations, [ALSO_RELEASED_BY], Vec::from_iter(projects).join(",").into());
            }

            let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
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

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Revision, Timestamp};

    use super::*;

    #[test]
    fn a_tag_records_each_project_that_releases_it_once() {
        let key = pushed_images::key_of("d", "web:1").unwrap();
        let mut tag = json!({"metadata": {"name": key.name(), "annotations": {}}, "spec": {"manifest": "sha256:1"}});

        for (project, before, n_writes) in [
            ("prod", "", 1),
            ("staging", "prod", 1),
            ("prod", "prod staging", 0),
            ("test", "prod staging", 1),
            ("test", "prod staging test", 0),
        ] {
            let stored = Object::store(key.clone(), &EncodedObject::encode(&tag), Revision(1)).unwrap();
            assert_eq!(Vec::from_iter(projects_of_tag(&stored)).join(" "), before);

            let view = View::restore(Revision(1), Timestamp::UNIX_EPOCH, [stored]);
            let spec = serde_json::from_value(json!({"project": project, "objects": [{"images": ["web:1"]}]})).unwrap();
            let requests = mark_tags(&view, "d", &spec);
            assert_eq!(requests.len(), n_writes, "{project}");

            for request in requests {
                let RequestAction::Patch { patch: Patch::Merge(patch) } = request.action else { panic!("no patch") };
                for (name, value) in copepod_api::json::map_at(&patch, "metadata.annotations") {
                    set_field(&mut tag, ["metadata", "annotations", name], value.clone());
                }
            }
        }
    }
}
