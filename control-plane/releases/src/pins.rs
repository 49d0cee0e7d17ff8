//! Pins the pulled images of a release. A tag keeps its digest until a client has had it resolved again (`tags`).
//!
//! A workload that already runs the right digest under its bare tag keeps its template, and has a late pin instead.

mod claims;
mod late;
mod restored;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use claims::RecordedPins;
pub use claims::outdated_claims;
use copepod_api::{
    Key, Object,
    compose::{SERVICE_LABEL, pod_template},
    images::{change_images, containers},
    json::{at, set_field, text_at},
    pod::pull_policy::{follows_tag, pull_policy},
    pulled_images::{self, SHARES_IMAGES},
    pushed_images::{self, complete_name},
    releases::{Release, ReleaseHistory},
    resource::{CRON_JOBS, JOBS, NODES},
    template_pins::running_image,
};
use copepod_store::View;
pub use late::{LatePin, late_digests, late_pins, present_pods};
pub use restored::UnlistedDigest;
pub(crate) use restored::restore;
use serde_json::Value;

use crate::{images, snapshot, steps::Member};

/// A container of a manifest whose image is a tag that was not pushed to the namespace.
pub(crate) struct TaggedContainer {
    pub workload: Key,
    pub service: String,
    pub name: String,
    /// The image as the manifest has it.
    pub image: String,
    pub complete_name: String,
    pub policy: TagPolicy,
    /// The names of the PVCs that its workload mounts.
    claims: BTreeSet<String>,
    /// The pin that the stored workload has for this tag.
    stored: Option<StoredPin>,
}

/// A container's `imagePullPolicy`, after defaulting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TagPolicy {
    Never,
    IfNotPresent,
    Always,
}

struct StoredPin {
    digest: String,
    is_late: bool,
}

/// Pins the members of an apply. `resolved` is `ReleaseOrder::digests`.
pub(crate) fn pin_members(
    view: &View,
    namespace: &str,
    history: &ReleaseHistory,
    resolved: &BTreeMap<String, String>,
    members: &mut [Member],
) {
    let all = tagged_members(view, namespace, members);
    let recorded = RecordedPins::of(view, namespace, members.iter().map(|(_, manifest)| manifest));

    let kept = |it: &TaggedContainer| it.kept_digest(view, history).or_else(|| recorded.digest_of(view, it));
    let mut of_siblings: BTreeMap<&str, Option<String>> = BTreeMap::new();
    for (member, containers) in members.iter_mut().zip(&all) {
        for container in containers {
            if container.is_immutable(view) {
                if let Some(stored) = &container.stored {
                    container.pin(view, &stored.digest, member);
                }
                continue;
            }

            // A new workload runs the same code as the others with its tag. The records on PVCs apply only if the live
            // release supplies no digest, as after `copepod delete`.
            let name = container.complete_name.as_str();
            let search = || all.iter().flatten().filter(|other| other.complete_name == name).find_map(kept);
            let own = resolved.get(name).cloned().or_else(|| kept(container));
            if let Some(digest) = own.or_else(|| of_siblings.entry(name).or_insert_with(search).clone()) {
                container.pin(view, &digest, member);
            }
        }
    }
}

/// Updates a member that is carried over without being applied, if `rollout restart` has moved its pins.
pub(crate) fn follow_moved_pins(view: &View, key: &Key, history: &ReleaseHistory, member: &mut Member) {
    if !images::has_template(&key.resource) {
        return;
    }

    let mut with_tags = member.1.clone();
    change_images(images::spec_mut(&mut with_tags), |_, image| Some(pulled_images::without_pin(image).to_owned()));

    for container in tagged_containers(view, key, &with_tags) {
        if let Some(StoredPin { digest, is_late: false }) = &container.stored
            && container.kept_digest(view, history).as_ref() == Some(digest)
        {
            container.pin(view, digest, member);
        }
    }
}

/// Returns the containers of a workload's manifest that need a pin.
pub(crate) fn tagged_containers(view: &View, key: &Key, manifest: &Value) -> Vec<TaggedContainer> {
    if !images::has_template(&key.resource) {
        return Vec::new();
    }
    let service = at(manifest, "metadata.labels").get(SERVICE_LABEL).and_then(Value::as_str).unwrap_or_default();

    let mut tagged = Vec::new();
    for container in containers(manifest) {
        let name = text_at(container, "name");
        let image = text_at(container, "image");

        if follows_tag(&key.resource, with_kept_default(view, key, container).unwrap_or(container)) {
            continue;
        }

        let Some(complete_name) = complete_name(image).filter(|_| is_pulled_tag(view, key.namespace(), image)) else {
            continue;
        };

        let policy = match pull_policy(container) {
            "Never" => TagPolicy::Never,
            "Always" => TagPolicy::Always,
            _ => TagPolicy::IfNotPresent,
        };
        tagged.push(TaggedContainer {
            workload: key.clone(),
            service: service.to_owned(),
            name: name.to_owned(),
            image: image.to_owned(),
            complete_name,
            policy,
            claims: claims::names(manifest),
            stored: view.object(key).and_then(|workload| stored_pin(view, workload, name, image)),
        });
    }
    tagged
}

/// Returns the oldest release that has pinned a digest.
pub(crate) fn first_release_with<'a>(history: &'a ReleaseHistory, digest: &str) -> Option<&'a Release> {
    history.all().iter().rfind(|release| {
        let late = release.status.digests.values().map(String::as_str);
        release.spec.images().chain(late).any(|image| image.ends_with(digest))
    })
}

impl TaggedContainer {
    /// Returns whether it belongs to an existing Job. A Job cannot change, and only that of a Compose service is replaced.
    pub fn is_immutable(&self, view: &View) -> bool {
        self.workload.resource == JOBS && self.service.is_empty() && view.object(&self.workload).is_some()
    }

    /// Returns the digest that the container gets unless its tag is resolved again.
    pub fn kept_digest(&self, view: &View, history: &ReleaseHistory) -> Option<String> {
        // `rollout restart` moves a pin without a release, and that move stays. Other manual edits are overwritten.
        if let Some(StoredPin { digest, is_late }) = &self.stored
            && (self.policy == TagPolicy::Always || !is_late && first_release_with(history, digest).is_none())
        {
            return Some(digest.clone());
        }

        let stored = self.stored.as_ref().map(|pin| pin.digest.as_str());
        let Some(live) = history.live() else { return stored.map(str::to_owned) };

        // An automatic rollback may have restored a hot fix, and so have no pin for the file's tag.
        let restored = history.get(live.origin());
        [live].into_iter().chain(restored).find_map(|release| self.digest_in(view, release, stored))
    }

    fn digest_in(&self, view: &View, release: &Release, stored: Option<&str>) -> Option<String> {
        // The Job of a service has a new name for each run.
        let own = release.spec.objects.iter().filter(|object| {
            object.key(self.workload.namespace()) == self.workload
                || !self.service.is_empty() && object.service == self.service
        });
        self.digest_among(own.flat_map(|object| &object.images).map(String::as_str))
            .or(stored)
            .or_else(|| self.digest_among(release.spec.images()))
            .or_else(|| {
                recorded_digest(view, release, &self.complete_name)
                    .filter(|digest| !late::is_replaced(view, &self.image, digest))
            })
            .map(str::to_owned)
    }

    fn digest_among<'a>(&self, references: impl Iterator<Item = &'a str>) -> Option<&'a str> {
        let mut pins = references.filter_map(pulled_images::unpinned);
        pins.find(|(image, _)| complete_name(image).as_ref() == Some(&self.complete_name)).map(|(_, digest)| digest)
    }

    fn pin(&self, view: &View, digest: &str, (object, manifest): &mut Member) {
        let Some(pin) = pulled_images::pinned(&self.image, digest) else { return };

        if self.stored.as_ref().is_some_and(|stored| stored.is_late && stored.digest == digest) {
            let annotation = pulled_images::late_pin_key(&self.name);
            if !view.object(&self.workload).is_some_and(|workload| outlasts_apply(workload, &annotation, &pin)) {
                set_field(manifest, ["metadata", "annotations", &annotation], pin.into());
            }
            return;
        }

        change_images(images::spec_mut(manifest), |name, _| (name == self.name).then(|| pin.clone()));
        object.images = images::of(manifest);
    }
}

fn tagged_members(view: &View, namespace: &str, members: &[Member]) -> Vec<Vec<TaggedContainer>> {
    members.iter().map(|(object, manifest)| tagged_containers(view, &object.key(namespace), manifest)).collect()
}

fn is_pulled_tag(view: &View, namespace: &str, image: &str) -> bool {
    !image.is_empty()
        && !image.contains('@')
        && pushed_images::key_of(namespace, image).is_some_and(|key| view.object(&key).is_none())
}

/// Returns the stored container of a CronJob if it keeps its pull policy because that was once the default.
fn with_kept_default<'a>(view: &'a View, key: &Key, container: &Value) -> Option<&'a Value> {
    let workload = view.object(key).filter(|_| key.resource == CRON_JOBS)?;
    let name = text_at(container, "name");

    let applied = snapshot::select(workload.value(), snapshot::applied_fields(workload.value())?);
    let mut stated = containers(&applied).filter(|it| text_at(it, "name") == name).chain([container]);
    stored_container(workload, name).filter(|_| stated.all(|it| it["imagePullPolicy"].is_null()))
}

fn stored_container<'a>(workload: &'a Object, name: &str) -> Option<&'a Value> {
    containers(workload.value()).find(|stored| text_at(stored, "name") == name)
}

fn stored_pin(view: &View, workload: &Object, container: &str, image: &str) -> Option<StoredPin> {
    let stored = running_image(pod_template(workload.value()), stored_container(workload, container)?);
    if stored == image {
        return Some(StoredPin { digest: late::digest(view, workload, container, image)?, is_late: true });
    }

    let (_, digest) = pulled_images::unpinned(&stored).filter(|(origin, _)| *origin == image)?;
    Some(StoredPin { digest: digest.to_owned(), is_late: false })
}

/// Returns whether a workload has this annotation, and keeps it if a manifest without it is applied.
fn outlasts_apply(workload: &Object, annotation: &str, value: &str) -> bool {
    let applied = snapshot::applied_fields(workload.value()).map(|fields| at(fields, "f:metadata.f:annotations"));
    workload.meta.annotations.get(annotation) == Some(value)
        && applied.is_none_or(|applied| applied.get(format!("f:{annotation}")).is_none())
}

/// Returns the digest that a release's pods ran under a bare tag.
fn recorded_digest<'a>(view: &View, release: &'a Release, name: &str) -> Option<&'a str> {
    let (image, digest) = release.status.digests.iter().find(|(image, digest)| {
        complete_name(image).as_deref() == Some(name) && pulled_images::pinned(image, digest).is_some()
    })?;

    // For an image that was imported into a CRI runtime, 0.3.0 recorded an ID by which no runtime can pull. Such a node
    // lists the image without any digest.
    let mut cri_nodes = view.objects(&NODES, None).filter(|it| it.meta.annotations.get(SHARES_IMAGES) == Some("false"));
    let is_image_id = cri_nodes.any(|node| late::listed_name(node, image).is_some_and(|name| !name.contains('@')));
    (!is_image_id).then_some(digest)
}
