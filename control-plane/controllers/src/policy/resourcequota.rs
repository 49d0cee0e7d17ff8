//! Counts what ResourceQuotas report as used.
//!
//! New objects are charged in the transaction that stores them (the registry's admission), so a quota is never
//! exceeded. Deleted objects, ended pods and objects that leave a scope are only noticed here, by counting all objects again.

use copepod_api::{
    Key, Object, Plan, Timestamp, TypedResource, User, k8s_openapi::api::core::v1::ResourceQuota, resource,
    resource_quota,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use crate::{Controller, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "resourcequota-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&ResourceQuota::resource())
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.namespace().is_empty() {
        return Vec::new();
    }
    let quotas: Vec<Key> =
        view.objects(&ResourceQuota::resource(), Some(key.namespace())).map(|quota| quota.key.clone()).collect();
    match () {
        // Most namespaces have no quota, and then nothing that happens there has to be decoded.
        () if quotas.is_empty() => Vec::new(),
        () if key.resource == ResourceQuota::resource() && event.kind != WatchEventKind::Deleted => vec![key.clone()],
        () if event.kind == WatchEventKind::Deleted || changes_usage(view, event) => quotas,
        () => Vec::new(),
    }
}

/// Whether an update changes what an object uses, or the quotas that it counts for.
fn changes_usage(view: &View, event: &WatchEvent) -> bool {
    let (object, Some(previous)) = (&event.object, &event.previous) else { return false };
    let resource = &object.key.resource;
    if *resource == resource::PODS && pods::has_ended(object) != pods::has_ended(previous) {
        return true;
    }
    // Most updates are status reports of pods whose spec never changed. Those are not decoded.
    let is_edited = object.meta.generation > 1 || object.meta.generation != previous.meta.generation;
    if *resource != resource::PERSISTENT_VOLUME_CLAIMS && !(*resource == resource::PODS && is_edited) {
        return false;
    }
    let (now, before) = (object.uncached(), previous.uncached());
    view.objects(&ResourceQuota::resource(), Some(object.key.namespace())).any(|quota| {
        let usage = |object: &Object| resource_quota::usage_in(&quota.value()["spec"], resource, object.value());
        usage(&now) != usage(&before)
    })
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(own) = view.get::<ResourceQuota>(key.namespace(), key.name()).filter(|own| !own.meta().is_terminating())
    else {
        return plan;
    };
    let spec = &own.object().value()["spec"];
    let objects = view.resources().flat_map(|resource| view.objects(resource, Some(key.namespace())));
    let used = resource_quota::count(spec, objects.map(|object| &**object));
    let hard = resource_quota::resource_list_from_json(&spec["hard"]);
    let known = &own.object().value()["status"];
    let is_known = resource_quota::resource_list_from_json(&known["used"]) == used
        && resource_quota::resource_list_from_json(&known["hard"]) == hard;
    if !is_known || known["used"].is_null() {
        let status = json!({"hard": resource_quota::resource_list_to_json(&hard), "used": resource_quota::resource_list_to_json(&used)});
        plan.push(requests::update_status(&User::system("system:controller:resourcequota-controller"), &own, &status));
    }
    plan
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use serde_json::json;

    use crate::fixture::ControllerFixture;

    const KEY: &str = "resourcequotas default/q";

    #[test]
    fn what_is_there_is_counted_and_what_went_is_counted_off() {
        let mut world = ControllerFixture::read(
            "node n1 | replicaset web 2 | pod web-a web ready on=n1 | pod web-b web failed on=n1",
        );
        let spec = json!({"hard": {"pods": "3", "count/replicasets.apps": "5", "secrets": "1"}});
        world.create("", "resourcequotas", "ResourceQuota", "default", "q", json!({"spec": spec}));
        let plan = world.plan(&super::CONTROLLER, KEY);
        assert_snapshot!(world.print(&plan), @"status resourcequota q {conditions:null,hard:{count/replicasets.apps:5,pods:3,secrets:1},used:{count/replicasets.apps:1,pods:1,secrets:0}}");
        world.apply(&plan);
        assert_eq!(world.print(&world.plan(&super::CONTROLLER, KEY)), "");
        world.delete("pods default/web-a");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, KEY)), @"status resourcequota q {conditions:null,hard:{count/replicasets.apps:5,pods:3,secrets:1},used:{count/replicasets.apps:1,pods:0,secrets:0}}");
    }

    #[test]
    fn a_pod_that_changes_its_scope_or_finishes_a_resize_is_recounted() {
        const POD: &str = "pods default/a";
        let mut world = ControllerFixture::read("node n1 | pod a - ready on=n1");
        for (name, scope) in [("q", "NotTerminating"), ("timed", "Terminating")] {
            let spec = json!({"hard": {"cpu": "3"}, "scopes": [scope]});
            world.create("", "resourcequotas", "ResourceQuota", "default", name, json!({"spec": spec}));
        }
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let woken = world.woken(&super::CONTROLLER, POD, |pod| {
            pod["metadata"]["generation"] = json!(2);
            pod["spec"]["containers"] = json!([{"name": "c", "resources": cpu("1")}]);
            pod["status"]["containerStatuses"] = json!([{"name": "c", "resources": cpu("2")}]);
        });
        assert_eq!(woken.len(), 2);
        let used = |world: &ControllerFixture, key: &str| world.print(&world.plan(&super::CONTROLLER, key));
        assert!(used(&world, KEY).contains("used:{cpu:2}"));
        assert_eq!(world.woken(&super::CONTROLLER, POD, |pod| pod["status"]["message"] = json!("x")), []);
        let finish = |pod: &mut serde_json::Value| pod["status"]["containerStatuses"][0]["resources"] = cpu("1");
        assert_eq!(world.woken(&super::CONTROLLER, POD, finish).len(), 2);
        assert_eq!(
            world.woken(&super::CONTROLLER, POD, |pod| pod["spec"]["activeDeadlineSeconds"] = json!(9)).len(),
            2
        );
        assert!(used(&world, KEY).contains("used:{cpu:0}"));
        assert!(used(&world, "resourcequotas default/timed").contains("used:{cpu:1}"));
    }
}
