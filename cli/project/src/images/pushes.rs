//! Chooses which push of each pushed image a release runs.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap,
    images::change_images,
    json::{find_mut, set_field, text},
    pushed_images::{self, PIN_OF},
    releases::{ReleaseHistory, ReleasePhase},
};
use serde_json::{Value, json};

/// `ReleaseOrder::images`, and warnings. `live` has the PushedImages of the namespace, and gets the choice, as the name
/// of a Job follows its image. `fixed` goes before the newest pushes: what was just built, or what runs.
pub(crate) fn choose_images(
    history: &ReleaseHistory,
    fixed: &BTreeMap<String, String>,
    live: &mut Vec<Value>,
) -> (BTreeMap<String, String>, Vec<String>) {
    // The first build of an image has no tag until its rollout.
    for (image, manifest) in fixed {
        let Some(key) = pushed_images::key_of("", image) else { continue };
        if !live.iter().any(|it| it["kind"] == "PushedImage" && text(&it["metadata"]["name"]) == key.name()) {
            let spec = json!({"image": image, "manifest": manifest});
            live.push(json!({"kind": "PushedImage", "metadata": {"name": key.name()}, "spec": spec}));
        }
    }

    let is_tag = |it: &&mut Value| it["kind"] == "PushedImage" && it["metadata"]["annotations"][PIN_OF].is_null();
    let mut tags: Vec<&mut Value> = live.iter_mut().filter(is_tag).collect();
    let pushed =
        tags.iter().map(|it| (text(&it["spec"]["image"]).to_owned(), text(&it["spec"]["manifest"]).to_owned()));
    let mut chosen: BTreeMap<String, String> = pushed.collect_map();
    let avoided = avoid_withdrawn(history, &mut chosen);
    chosen.extend(fixed.clone());
    for tag in &mut tags {
        let manifest = json!(chosen[text(&tag["spec"]["image"])]);
        set_field(tag, ["spec", "manifest"], manifest);
    }
    let warning = |image: &String| {
        format!(
            "the newest push of {image} was rolled back, so the running image stays; to release it again, use --build \
             or `copepod rollback --to NUMBER`"
        )
    };
    let mut warnings: Vec<String> = avoided.iter().filter(|image| !fixed.contains_key(*image)).map(warning).collect();
    warnings.extend(failed_pushes(history, &chosen).into_iter().filter(|image| !fixed.contains_key(image)).map(
        |image| {
            format!(
                "{image} stays at the build of the live release, which has failed; to replace it, use --build, or run \
             `copepod rollback` first"
            )
        },
    ));
    (chosen, warnings)
}

/// Returns the chosen images that differ from the last successful release, and that a failed release has left live.
fn failed_pushes(history: &ReleaseHistory, chosen: &BTreeMap<String, String>) -> Vec<String> {
    let failed = history.live().filter(|live| live.status.phase == ReleasePhase::Failed);
    let Some((failed, previous)) = failed.zip(history.previous()) else { return Vec::new() };

    let worked = pins(previous.spec.images());
    let mut new = pins(failed.spec.images());
    new.retain(|name, manifest| {
        chosen.get(name) == Some(manifest) && worked.get(name).is_some_and(|it| it != manifest)
    });
    new.into_keys().collect()
}

/// By the complete name of a pushed image: the manifest that the first of these references is pinned to. A release lists
/// the services of its files before those that only stayed, which may run an earlier push of the same name.
pub fn pins<'a>(references: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
    let pin = |reference| {
        let (image, manifest) = pushed_images::unpinned(reference)?;
        Some((pushed_images::complete_name(image)?, manifest.to_owned()))
    };
    let mut pins = BTreeMap::new();
    for (name, manifest) in references.filter_map(pin) {
        pins.entry(name).or_insert(manifest);
    }
    pins
}

/// Replaces the tags of built images in a pod or a workload, for uses before the rollout has moved these tags.
/// `built` is `DeployIntent::built_pins`.
pub(crate) fn use_builds(built: &BTreeMap<String, String>, object: &mut Value) {
    for path in ["spec", "spec.template.spec", "spec.jobTemplate.spec.template.spec"] {
        change_images(find_mut(object, path), |_, image| {
            let name = pushed_images::complete_name(image).filter(|_| !image.contains('@'))?;
            built.get(&name).cloned()
        });
    }
}

/// Where the newest push of an image was rolled back from, chooses what the live release runs. Returns those names.
fn avoid_withdrawn(history: &ReleaseHistory, pushed: &mut BTreeMap<String, String>) -> BTreeSet<String> {
    let running = pins(history.live().into_iter().flat_map(|live| live.spec.images()));
    let withdrawn = history.withdrawn_images().into_iter().flat_map(|image| pins([image].into_iter()));
    let avoided = withdrawn.filter(|(name, manifest)| pushed.get(name) == Some(manifest) && running.contains_key(name));
    let avoided: BTreeSet<String> = avoided.map(|(name, _)| name).collect();
    pushed.extend(running.into_iter().filter(|(name, _)| avoided.contains(name)));
    avoided
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Timestamp,
        releases::{Release, ReleasedObject},
    };

    use super::*;

    #[test]
    fn a_service_that_only_stayed_does_not_choose_the_image() {
        let manifests = ["2", "1"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let references = manifests.each_ref().map(|manifest| pushed_images::pinned("web", manifest).unwrap());
        assert_eq!(pins(references.iter().map(String::as_str)).into_values().collect::<Vec<_>>(), manifests[..1]);
    }

    #[test]
    fn an_apply_that_keeps_the_build_of_a_failed_release_says_so() {
        let manifest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let release = |number, digit, phase| {
            let images = vec![pushed_images::pinned("web", &manifest(digit)).unwrap()];
            let mut release = Release::default();
            release.spec.number = number;
            release.spec.objects = vec![ReleasedObject { images, ..ReleasedObject::default() }];
            release.status.phase = phase;
            release.status.rolled_out_at = Some(Timestamp::UNIX_EPOCH);
            release
        };
        let name = pushed_images::complete_name("web").unwrap();

        for (live, phase, tagged, is_built, n_warnings) in [
            ("2", ReleasePhase::Failed, "2", false, 1),
            ("2", ReleasePhase::Failed, "2", true, 0),
            ("2", ReleasePhase::Failed, "3", false, 0),
            ("1", ReleasePhase::Failed, "1", false, 0),
            ("2", ReleasePhase::Succeeded, "2", false, 0),
        ] {
            let history = ReleaseHistory::new(vec![release(1, "1", ReleasePhase::Succeeded), release(2, live, phase)]);
            let fixed = BTreeMap::from_iter(is_built.then(|| (name.clone(), manifest(tagged))));
            let tag = json!({"kind": "PushedImage", "spec": {"image": name, "manifest": manifest(tagged)}});

            let (_, warnings) = choose_images(&history, &fixed, &mut vec![tag]);
            assert_eq!(warnings.len(), n_warnings, "{live} {phase:?} {tagged} {is_built}");
        }
    }

    #[test]
    fn only_the_push_that_was_rolled_back_from_is_avoided() {
        let manifest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let pin = |digit: &str| pushed_images::pinned("web", &manifest(digit)).unwrap();
        let mut live = Release::default();
        live.status.rolled_out_at = Some(Timestamp::UNIX_EPOCH);
        live.spec.objects = vec![ReleasedObject { images: vec![pin("1")], ..ReleasedObject::default() }];
        live.spec.withdrawn_images = vec![pin("2")];
        let history = ReleaseHistory::new(vec![live]);
        for (newest, chosen) in [("2", "1"), ("3", "3")] {
            let mut pushed = pins([pin(newest).as_str()].into_iter());
            avoid_withdrawn(&history, &mut pushed);
            assert_eq!(pushed.into_values().collect::<Vec<_>>(), [manifest(chosen)]);
        }
    }
}
