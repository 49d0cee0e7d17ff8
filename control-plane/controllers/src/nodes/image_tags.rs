//! Deletes the tag of a pushed image that a release has used, once no release, revision, workload or pod refers to it.
//!
//! A tag without the mark of a release (`pushed_images::RELEASED`) is waiting for one, or belongs to somebody who does
//! not use releases, so it stays. The tags of a deleted project stay for a week, because its files may be applied again.
//! A key stands for a namespace.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Plan, Resource, Timestamp, User,
    compose::pod_template,
    json::{at, list_at, text_at},
    pushed_images::{self, PUSHED_IMAGES, RELEASED},
    releases::{RELEASE_OF, RELEASES, Release},
    resource::{
        CONTROLLER_REVISIONS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, PODS, REPLICA_SETS,
        REPLICATION_CONTROLLERS, STATEFUL_SETS,
    },
};
use copepod_releases::projects_of_tag;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use crate::{Controller, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "image-tag-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// The kinds that can refer to a tag. The search ends when every tag is found, so the usual ones come first.
const USERS: [Resource; 10] = [
    RELEASES,
    REPLICA_SETS,
    CONTROLLER_REVISIONS,
    DEPLOYMENTS,
    STATEFUL_SETS,
    DAEMON_SETS,
    CRON_JOBS,
    REPLICATION_CONTROLLERS,
    JOBS,
    PODS,
];

/// The annotation of a deleted project's tag: the time since which nothing has referred to it.
const UNUSED_SINCE: &str = "copepod.io/unused-since";

/// How long such a tag stays. A node keeps the files of a deleted volume for the same time.
pub const DELETED_PROJECT_SECONDS: i64 = 7 * 24 * 3600;

/// How often an overdue tag is checked while the clock is in doubt.
const RECHECK_SECONDS: i64 = 3600;

fn user() -> User {
    User::system("system:controller:image-tag-controller")
}

fn all(view: &View) -> Vec<Key> {
    let tags = view.objects(&PUSHED_IMAGES, None).filter(|image| image.meta.annotations.contains_key(RELEASED));
    let namespaces: BTreeSet<&str> = tags.map(|tag| tag.key.namespace()).collect();
    namespaces.into_iter().map(|namespace| Key::new(NAMESPACES, "", namespace)).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, key) = (&event.object, &event.object.key);
    let is_relevant = if key.resource == PUSHED_IMAGES {
        object.meta.annotations.contains_key(RELEASED)
    } else {
        let is_changed = event.previous.as_ref().is_none_or(|before| before.meta.generation != object.meta.generation);
        (is_changed || event.kind == WatchEventKind::Deleted) && USERS.contains(&key.resource)
    };

    if is_relevant && view.count_in(&PUSHED_IMAGES, Some(key.namespace())) > 0 {
        return vec![Key::new(NAMESPACES, "", key.namespace())];
    }
    Vec::new()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    plan(view, key, now, true)
}

/// Does the same as the controller, but deletes no tag for its age. This is for a clock that may be wrong.
pub fn reconcile_without_expiry(view: &View, key: &Key, now: Timestamp) -> Plan {
    plan(view, key, now, false)
}

fn plan(view: &View, key: &Key, now: Timestamp, may_expire: bool) -> Plan {
    let mut plan = Plan::nothing();
    let namespace = key.name();
    if !requests::is_namespace_active(view, namespace) {
        return plan;
    }

    let images = view.objects(&PUSHED_IMAGES, Some(namespace)).filter(|image| !image.meta.is_terminating());
    let tags = Vec::from_iter(images.filter(|image| pushed_images::released_by(image).is_some()));
    let unused = unused_among(view, namespace, tags.iter().map(|tag| tag.key.clone()).collect());
    let projects: BTreeSet<&str> =
        view.objects(&RELEASES, Some(namespace)).filter_map(|release| release.meta.labels.get(RELEASE_OF)).collect();

    let mut deadlines = Vec::new();
    for tag in tags {
        let since = tag.meta.annotations.get(UNUSED_SINCE).and_then(|since| since.parse::<Timestamp>().ok());
        let record = |since: Option<String>| {
            requests::patch(&user(), tag, json!({"metadata": {"annotations": {UNUSED_SINCE: since}}}))
        };

        match (unused.contains(&tag.key), since.map(|since| time::after(since, DELETED_PROJECT_SECONDS))) {
            (false, None) => (),
            (false, Some(_)) => plan.push(record(None)),
            (true, None) if !projects_of_tag(tag).is_subset(&projects) => plan.push(record(Some(now.to_string()))),
            (true, Some(deadline)) if deadline > now => deadlines.push(deadline),
            (true, Some(_)) if !may_expire => deadlines.push(time::after(now, RECHECK_SECONDS)),
            (true, _) => plan.push(requests::delete_unchanged(&user(), tag)),
        }
    }

    if let Some(deadline) = deadlines.into_iter().min() {
        plan.requeue_at(deadline);
    }
    plan
}

/// Returns the tags to which nothing refers. A pin of an earlier push counts too, because its manifest has the tag.
fn unused_among(view: &View, namespace: &str, mut tags: BTreeSet<Key>) -> BTreeSet<Key> {
    for user in USERS.iter().flat_map(|resource| view.objects(resource, Some(namespace))) {
        if tags.is_empty() {
            break;
        }
        for tag in references(user).iter().filter_map(|reference| pushed_images::tag_key_of(namespace, reference)) {
            tags.remove(&tag);
        }
    }
    tags
}

/// Returns the images of an object of `USERS`. A pod spec is not decoded, so that an invalid field cannot hide them.
fn references(user: &Object) -> Vec<String> {
    let resource = &user.key.resource;
    if *resource == RELEASES {
        return Release::of(user).iter().flat_map(|release| release.spec.images()).map(str::to_owned).collect();
    }

    let object = user.to_value();
    let pod = if *resource == PODS {
        &object
    } else if *resource == CONTROLLER_REVISIONS {
        pod_template(at(&object, "data"))
    } else {
        pod_template(&object)
    };

    let places = [
        ("spec.initContainers", "image"),
        ("spec.containers", "image"),
        ("spec.ephemeralContainers", "image"),
        ("spec.volumes", "image.reference"),
    ];
    let images = places.iter().flat_map(|(list, field)| list_at(pod, list).iter().map(|item| text_at(item, field)));
    images.filter(|image| !image.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::fixture::ControllerFixture;

    fn manifest(digit: &str) -> String {
        format!("sha256:{}", digit.repeat(64))
    }

    /// Returns a cluster with the project `shop`, whose release does not have the tag `web:1`.
    fn with_tag(annotations: &Value) -> (ControllerFixture, Key) {
        let mut world = ControllerFixture::read("node n1");
        let release = json!({"metadata": {"labels": {RELEASE_OF: "shop"}}, "spec": {}, "status": {}});
        world.create("copepod.io", "releases", "Release", "default", "shop-20", release);

        let key = pushed_images::key_of("default", "web:1").unwrap();
        let spec = json!({"image": "docker.io/library/web:1", "manifest": manifest("1")});
        let tag = json!({"metadata": {"annotations": annotations}, "spec": spec});
        world.create("copepod.io", "pushedimages", "PushedImage", "default", key.name(), tag);
        (world, key)
    }

    fn released(digit: &str) -> Value {
        json!({RELEASED: format!("{}:shop", manifest(digit))})
    }

    fn stays(world: &mut ControllerFixture, tag: &Key) -> bool {
        world.apply(&reconcile(&world.view, &Key::new(NAMESPACES, "", "default"), world.now));
        world.view.object(tag).is_some()
    }

    #[test]
    fn only_a_tag_whose_last_push_was_released_is_deleted() {
        for (annotations, expected) in [(released("1"), false), (released("2"), true), (json!({}), true)] {
            let (mut world, tag) = with_tag(&annotations);
            assert_eq!(stays(&mut world, &tag), expected, "{annotations}");
        }
    }

    #[test]
    fn a_tag_stays_while_anything_refers_to_it() {
        let pod = |image: &str| json!({"spec": {"containers": [{"name": "c", "image": image}]}});
        let stopped = |image: &str| json!({"spec": {"replicas": 0, "template": pod(image)}});
        let earlier_push = pushed_images::pinned("web:1", &manifest("2")).unwrap();

        for (resource, user) in [
            (DEPLOYMENTS, stopped("web:1")),
            (REPLICA_SETS, stopped(&earlier_push)),
            (STATEFUL_SETS, stopped("docker.io/library/web:1")),
            (CONTROLLER_REVISIONS, json!({"data": stopped("web:1")})),
            (CRON_JOBS, json!({"spec": {"suspend": true, "jobTemplate": {"spec": {"template": pod("web:1")}}}})),
            (PODS, json!({"spec": {"volumes": [{"name": "v", "image": {"reference": "web:1"}}]}})),
            (RELEASES, json!({"spec": {"objects": [{"images": [earlier_push]}]}, "status": {}})),
        ] {
            let (mut world, tag) = with_tag(&released("1"));
            world.create(&resource.group, &resource.plural, "User", "default", "user", user);
            assert!(stays(&mut world, &tag), "{resource}");

            world.delete(&Key::new(resource.clone(), "default", "user").to_string());
            assert!(!stays(&mut world, &tag), "{resource}");
        }
    }

    #[test]
    fn a_shared_tag_stays_if_any_of_its_projects_is_deleted() {
        let mut annotations = released("1");
        annotations["copepod.io/also-released-by"] = "deleted".into();
        let (mut world, tag) = with_tag(&annotations);
        assert!(stays(&mut world, &tag));

        world.wait(DELETED_PROJECT_SECONDS);
        assert!(!stays(&mut world, &tag));
    }

    #[test]
    fn a_doubtful_clock_expires_no_tag() {
        let (mut world, tag) = with_tag(&released("1"));
        world.delete("releases.copepod.io default/shop-20");
        assert!(stays(&mut world, &tag));

        world.wait(DELETED_PROJECT_SECONDS);
        let plan = reconcile_without_expiry(&world.view, &Key::new(NAMESPACES, "", "default"), world.now);
        assert!(plan.requests.is_empty() && plan.requeue_at.is_some_and(|at| at > world.now));
    }

    #[test]
    fn the_tag_of_a_deleted_project_stays_for_a_week_after_its_last_use() {
        let (mut world, tag) = with_tag(&released("1"));
        world.delete("releases.copepod.io default/shop-20");
        assert!(stays(&mut world, &tag));

        world.wait(DELETED_PROJECT_SECONDS - 1);
        world.add("pod user -");
        assert!(stays(&mut world, &tag));
        world.delete("pods default/user");
        assert!(stays(&mut world, &tag));

        world.wait(DELETED_PROJECT_SECONDS - 1);
        assert!(stays(&mut world, &tag));
        world.wait(1);
        assert!(!stays(&mut world, &tag));
    }
}
