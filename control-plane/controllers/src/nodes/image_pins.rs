//! Keeps the pushed image that a revision or a release is pinned to, after a newer push has taken its name.
//!
//! A pinned reference has a tag of its own (`pushed_images::pinned`). This controller creates the PushedImage for that
//! tag, on the nodes that have the content already, and deletes it when nothing refers to it. `apply --build` pushes
//! its pins itself, before their release exists.

use copepod_api::{
    Key, Object, Patch, Plan, RequestAction, Resource, Status, Timestamp, User,
    pushed_images::{self, BUILT_AT, PIN_OF, PUSHED_IMAGES, PushedImage, PushedImageSpec},
    releases::{RELEASES, Release},
    resource::{CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, STATEFUL_SETS},
    template_pins::running_images,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use crate::{Controller, requests, time};

pub const CONTROLLER: Controller = Controller { name: "image-pin-controller", wakes, all, reconcile, refused };

/// These get pins. A Release has the images of all its workloads, also before it applies them and long after.
const WORKLOADS: [Resource; 4] = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, RELEASES];
const OTHER_USERS: [Resource; 5] = [REPLICA_SETS, CONTROLLER_REVISIONS, CRON_JOBS, JOBS, PODS];

/// How often a pin is checked for users, and the least time that it stays.
const CHECK_SECONDS: i64 = 3600;

/// How long a build stays without a release. Its command may still push other images, or wait for a migration.
const BUILD_SECONDS: i64 = 6 * 3600;

fn user() -> User {
    User::system("system:controller:image-pin-controller")
}

fn workloads(view: &View, namespace: Option<&str>) -> Vec<Key> {
    let of = |resource: &Resource| view.objects(resource, namespace).map(|it| it.key.clone()).collect::<Vec<_>>();
    WORKLOADS.iter().flat_map(of).filter(|key| has_images(view, key)).collect()
}

fn has_images(view: &View, beside: &Key) -> bool {
    view.count_in(&PUSHED_IMAGES, Some(beside.namespace())) > 0
}

fn all(view: &View) -> Vec<Key> {
    let pins = view.objects(&PUSHED_IMAGES, None).filter(|image| image.meta.annotations.contains_key(PIN_OF));
    pins.map(|pin| pin.key.clone()).chain(workloads(view, None)).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, key) = (&event.object, &event.object.key);
    let is_changed = event.previous.as_ref().is_none_or(|before| before.meta.generation != object.meta.generation);
    let is_pin = key.resource == PUSHED_IMAGES && object.meta.annotations.contains_key(PIN_OF);
    if key.resource == PUSHED_IMAGES && (event.kind == WatchEventKind::Deleted || is_changed && !is_pin) {
        workloads(view, Some(key.namespace()))
    } else if is_changed && (is_pin || WORKLOADS.contains(&key.resource) && has_images(view, key)) {
        vec![key.clone()]
    } else {
        Vec::new()
    }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key).filter(|_| requests::is_namespace_active(view, key.namespace())) else {
        return plan;
    };
    if key.resource == RELEASES {
        for reference in Release::of(object).iter().flat_map(|release| release.spec.images()) {
            create_pin(&mut plan, view, key.namespace(), reference);
        }
    } else if key.resource != PUSHED_IMAGES {
        for reference in running_images(&object.to_value()) {
            create_pin(&mut plan, view, key.namespace(), &reference);
        }
    } else if object.meta.annotations.contains_key(PIN_OF) && !PushedImage::of(object).is_pulled() {
        let is_old = object.meta.creation_timestamp.is_some_and(|at| time::end_of_wait(at, CHECK_SECONDS, now) <= now);
        let built_at = object.meta.annotations.get(BUILT_AT).and_then(|at| at.parse::<Timestamp>().ok());
        let awaits_release = built_at.is_some_and(|at| time::end_of_wait(at, BUILD_SECONDS, now) > now);
        match is_old && !awaits_release && !is_used(view, object) {
            true => plan.push(requests::delete_unchanged(&user(), object)),
            false => plan.requeue_at(time::after(now, CHECK_SECONDS)),
        }
    }
    plan
}

fn create_pin(plan: &mut Plan, view: &View, namespace: &str, reference: &str) -> Option<()> {
    let (image, _) = pushed_images::unpinned(reference)?;
    let key = pushed_images::key_of(namespace, reference)?;
    if view.object(&key).is_some() || plan.requests.iter().any(|request| request.target.key() == key) {
        return None;
    }
    let tag = pushed_images::key_of(namespace, image)?;
    let Some(source) = copepod_releases::pushed_source(view, namespace, reference) else {
        if view.object(&tag).is_some() {
            plan.because(format!("{image} was pushed again before its pin was created; apply the manifests again"));
        }
        return None;
    };
    let PushedImage { spec, status } = PushedImage::of(&source);
    let object = json!({
        "apiVersion": "copepod.io/v1", "kind": "PushedImage",
        "metadata": {"name": key.name(), "namespace": namespace, "annotations": {PIN_OF: tag.name()}},
        "spec": PushedImageSpec { image: pushed_images::complete_name(reference)?, ..spec },
    });
    let keepers = RequestAction::Patch { patch: Patch::Merge(json!({"status": status})) };
    for (subresource, action) in [("", RequestAction::Create { object }), ("status", keepers)] {
        let mut request = requests::request_for(&user(), &source, action);
        (request.target.name, request.target.subresource) = (key.name.name.clone(), subresource.into());
        plan.push(request);
    }
    Some(())
}

fn is_used(view: &View, pin: &Object) -> bool {
    // Both an inline pin and its annotation end with this.
    let end = format!("@{}", PushedImage::of(pin).spec.manifest);
    let names_it = |object: &Object| std::str::from_utf8(&object.bytes()).is_ok_and(|json| json.contains(&end));
    let mut resources = WORKLOADS.into_iter().chain(OTHER_USERS);
    resources.any(|resource| view.objects(&resource, Some(pin.key.namespace())).any(|object| names_it(object)))
}

fn refused(view: &View, key: &Key, refusal: &Status, now: Timestamp) -> Plan {
    let message = format!("Failed to keep the pushed image of this revision: {}", refusal.message());
    requests::report_refusal(view, &user(), key, (message, refusal), now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::ControllerFixture;

    #[test]
    fn a_pin_outlives_the_next_push_and_goes_with_its_last_revision() {
        let mut world = ControllerFixture::read("node n1 | deployment web 1");
        let (manifest, source) =
            (format!("sha256:{}", "1".repeat(64)), pushed_images::key_of("default", "web:1").unwrap());
        let nodes = json!([{"name": "n1", "manifest": manifest}]);
        let image =
            json!({"spec": {"image": "docker.io/library/web:1", "manifest": manifest}, "status": {"nodes": nodes}});
        world.create("copepod.io", "pushedimages", "PushedImage", "default", source.name(), image);
        let reference = pushed_images::pinned("web:1", &manifest).unwrap();
        let run = |world: &mut ControllerFixture, image: &str| {
            world.edit("deployments.apps default/web", |it| {
                it["spec"]["template"]["spec"]["containers"][0]["image"] = image.into()
            });
            world.run_until_stable();
            world.wait(CHECK_SECONDS);
            world.run_until_stable();
            world.view.object(&pushed_images::key_of("default", &reference).unwrap()).map(|it| PushedImage::of(it))
        };
        let pin = run(&mut world, &reference).unwrap();
        assert!(pin.is_meant_by(&reference) && pin.keeper("n1").is_some());
        world.edit(&source.to_string(), |image| image["spec"]["manifest"] = "sha256:2".into());
        assert!(run(&mut world, "web:2").is_some(), "the old ReplicaSet names it");
        world.edit("deployments.apps default/web", |it| it["spec"]["revisionHistoryLimit"] = 0.into());
        assert!(run(&mut world, "web:3").is_none());
    }
}
