//! Deletes everything in a terminating namespace, of whatever kind, and then lets the namespace go.

use std::collections::BTreeMap;

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Request, RequestAction, Resource, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::{
        api::{
            core::v1::{Namespace, NamespaceCondition, NamespaceStatus},
            rbac::v1::{ClusterRoleBinding, RoleBinding, Subject},
        },
        apimachinery::pkg::apis::meta::v1::Time,
    },
    kind::built_in_kinds,
    object::typed::resource_of,
    persistent_volumes::PVC_PROTECTION_FINALIZER,
    request::DeletionPropagation,
    resource,
};
use copepod_problems::{ALERTS_NAMESPACE, AlertReceiver};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde::Deserialize;
use serde_json::json;

use super::crd_finalizer::DEFINITIONS;
use crate::{Controller, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "namespace-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How many objects one plan deletes.
const BURST: usize = 500;

/// The controller's own entry in `spec.finalizers`.
const FINALIZER: &str = "kubernetes";

fn all(view: &View) -> Vec<Key> {
    let namespaces = view.objects(&resource::NAMESPACES, None);
    namespaces.filter(|namespace| namespace.meta.is_terminating()).map(|namespace| namespace.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::NAMESPACES {
        return if event.object.meta.is_terminating() { vec![key.clone()] } else { Vec::new() };
    }
    if key.namespace().is_empty() || event.kind == WatchEventKind::Modified && !event.object.meta.is_terminating() {
        return Vec::new();
    }
    let namespace = Key::new(resource::NAMESPACES, "", key.name.namespace.clone());
    let is_terminating = view.object(&namespace).is_some_and(|namespace| namespace.meta.is_terminating());
    if is_terminating { vec![namespace] } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    let Some(namespace) = view.get::<Namespace>("", key.name()).filter(|namespace| namespace.meta().is_terminating())
    else {
        return plan;
    };
    let user = User::system("system:controller:namespace-controller");
    let mut remaining: BTreeMap<String, usize> = BTreeMap::new();
    let mut finalizers: BTreeMap<String, usize> = BTreeMap::new();
    // Pods go first: the Secrets that they use and the policies that restrict them stay as long as they run (KEP-5080).
    let has_pods = view.objects(&resource::PODS, Some(key.name())).next().is_some();
    let is_preview = view.preview(key.name()).is_some();
    for resource in view.resources().filter(|resource| **resource != resource::NAMESPACES && is_served(view, resource))
    {
        let is_due = !has_pods || *resource == resource::PODS;
        for object in view.objects(resource, Some(key.name())) {
            *remaining.entry(resource.to_string()).or_insert(0) += 1;
            for finalizer in object.meta.finalizers().iter().filter(|_| object.meta.is_terminating()) {
                *finalizers.entry(finalizer.clone()).or_insert(0) += 1;
            }
            if is_due && !object.meta.is_terminating() && plan.requests.len() < BURST {
                let options =
                    DeleteOptions { propagation: Some(DeletionPropagation::Background), ..DeleteOptions::default() };
                plan.push(requests::delete(&user, object, options));
            }
            if is_preview && is_due && object.meta.is_terminating() && plan.requests.len() < BURST {
                plan.requests.extend(remove_finalizers(&user, object));
            }
        }
    }
    if remaining.is_empty() {
        let spec = namespace.spec.clone().unwrap_or_default();
        let left: Vec<String> =
            spec.finalizers.unwrap_or_default().into_iter().filter(|finalizer| finalizer != FINALIZER).collect();
        let mut object = namespace.object().value().clone();
        set_field(&mut object, ["spec", "finalizers"], json!(left));
        let mut finalize = requests::request_for(&user, namespace.object(), RequestAction::Update { object });
        finalize.target.subresource = "finalize".into();
        plan.requests.extend(remove_alert_networks(view, &user, key.name()));
        plan.requests.extend(remove_grants(view, &user, key.name()));
        plan.push(finalize);
        return plan;
    }
    plan.because(format!("namespace {} still contains {}", key.name(), list(&remaining)));
    let status = status(&namespace, &remaining, &finalizers, now);
    if namespace.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(&user, &namespace, &status));
    }
    plan
}

/// Releases an object of a preview. A pull request can set any finalizer, even a built-in one where no controller looks
/// for it. Only the protection of a PVC stays, because the binder records the deletion when it removes that.
fn remove_finalizers(user: &User, object: &Object) -> Option<Request> {
    let is_claim = object.key.resource == resource::PERSISTENT_VOLUME_CLAIMS;
    let all = object.meta.finalizers();
    let kept: Vec<&String> = all.iter().filter(|name| is_claim && *name == PVC_PROTECTION_FINALIZER).collect();
    (kept.len() < all.len()).then(|| requests::patch(user, object, json!({"metadata": {"finalizers": kept}})))
}

/// Removes what `copepod alerts allow` has granted to a namespace, so that a later one with its name does not inherit it.
fn remove_alert_networks(view: &View, user: &User, namespace: &str) -> Option<Request> {
    let networks =
        view.object(&Key::new(resource::CONFIG_MAPS, ALERTS_NAMESPACE, AlertReceiver::NETWORKS_CONFIG_MAP))?;

    // A refused patch would keep the namespace terminating.
    if networks.value()["data"][namespace].is_null() || networks.value()["immutable"] == true {
        return None;
    }
    Some(requests::patch(user, networks, json!({"data": {namespace: null}})))
}

/// Removes the ServiceAccounts of a namespace from all bindings. Bindings match by name, so whoever gets a later namespace
/// with this name would have their roles. An empty binding stays, because a chart or a project may own it.
fn remove_grants(view: &View, user: &User, namespace: &str) -> Vec<Request> {
    let without_accounts = |binding: &Object| {
        let subjects = Vec::<Subject>::deserialize(&binding.value()["subjects"]).ok()?;
        let kept: Vec<&Subject> = subjects.iter().filter(|subject| !is_account_of(subject, namespace)).collect();
        if kept.len() == subjects.len() {
            return None;
        }

        // Nobody owns a removed field, so the next server-side apply of the binding has no conflict.
        let kept = if kept.is_empty() { None } else { Some(kept) };
        Some(requests::patch(user, binding, json!({"subjects": kept})))
    };

    let mut patches = Vec::new();
    for resource in [resource_of::<RoleBinding>(), resource_of::<ClusterRoleBinding>()] {
        patches.extend(view.objects(&resource, None).filter_map(|binding| without_accounts(binding)));
    }
    patches
}

/// Returns whether a subject is one ServiceAccount of a namespace, or the group of all of them.
fn is_account_of(subject: &Subject, namespace: &str) -> bool {
    match subject.kind.as_str() {
        "ServiceAccount" => subject.namespace.as_deref() == Some(namespace),
        "User" => subject.name.starts_with(&format!("system:serviceaccount:{namespace}:")),
        "Group" => subject.name.strip_prefix("system:serviceaccounts:") == Some(namespace),
        _ => false,
    }
}

/// Objects whose CRD was removed by force cannot be deleted. As in Kubernetes, they do not hold their namespace.
fn is_served(view: &View, resource: &Resource) -> bool {
    built_in_kinds().iter().any(|kind| kind.group == resource.group && kind.plural == resource.plural)
        || view.object(&Key::new(DEFINITIONS, "", format!("{}.{}", resource.plural, resource.group))).is_some()
}

fn list(counts: &BTreeMap<String, usize>) -> String {
    let parts: Vec<String> = counts.iter().map(|(what, count)| format!("{count} {what}")).collect();
    parts.join(", ")
}

fn status(
    namespace: &TypedObject<Namespace>,
    remaining: &BTreeMap<String, usize>,
    finalizers: &BTreeMap<String, usize>,
    now: Timestamp,
) -> NamespaceStatus {
    let known = namespace.status.clone().unwrap_or_default();
    let instances = |what: (&String, &usize), has: &str| format!("{} {has} {} resource instances", what.0, what.1);
    let content: Vec<String> = remaining.iter().map(|what| instances(what, "has")).collect();
    let held: Vec<String> = finalizers.iter().map(|what| instances(what, "in")).collect();
    let mut conditions = vec![
        condition(
            "NamespaceDeletionDiscoveryFailure",
            "False",
            "ResourcesDiscovered",
            "All resources successfully discovered".into(),
        ),
        condition(
            "NamespaceDeletionContentFailure",
            "False",
            "ContentDeleted",
            "All content successfully deleted, may be waiting on finalization".into(),
        ),
        condition(
            "NamespaceContentRemaining",
            "True",
            "SomeResourcesRemain",
            format!("Some resources are remaining: {}", content.join(", ")),
        ),
    ];
    conditions.push(if held.is_empty() {
        let message = "All content-preserving finalizers finished".to_owned();
        condition("NamespaceFinalizersRemaining", "False", "ContentHasNoFinalizers", message)
    } else {
        let message = format!("Some content in the namespace has finalizers remaining: {}", held.join(", "));
        condition("NamespaceFinalizersRemaining", "True", "SomeFinalizersRemain", message)
    });
    for condition in &mut conditions {
        let same = |own: &&NamespaceCondition| own.type_ == condition.type_ && own.status == condition.status;
        let before = known.conditions.iter().flatten().find(same);
        let since = before.and_then(|before| before.last_transition_time.clone());
        condition.last_transition_time = Some(since.unwrap_or(Time(now)));
    }
    NamespaceStatus { phase: Some("Terminating".to_owned()), conditions: Some(conditions) }
}

fn condition(type_: &str, status: &str, reason: &str, message: String) -> NamespaceCondition {
    NamespaceCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: None,
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::ControllerFixture;
    use insta::assert_snapshot;
    use serde_json::{Value, json};

    #[test]
    fn a_deleted_namespace_leaves_no_grant_to_its_service_accounts() {
        const RBAC: &str = "rbac.authorization.k8s.io";
        let subjects_of = |namespace: &str| {
            vec![
                json!({"kind": "ServiceAccount", "name": "ci", "namespace": namespace}),
                json!({"kind": "User", "name": format!("system:serviceaccount:{namespace}:ci")}),
                json!({"kind": "Group", "name": format!("system:serviceaccounts:{namespace}")}),
            ]
        };
        let own = subjects_of("default");
        let mut others = subjects_of("default-2");
        others.push(json!({"kind": "ServiceAccount", "name": "default"}));
        others.push(json!({"kind": "Group", "name": "system:serviceaccounts"}));

        let mut world = ControllerFixture::read("configmap a");
        let mixed = [own.clone(), others.clone()].concat();
        world.create("", "namespaces", "Namespace", "", "shared", json!({}));
        world.create(RBAC, "clusterrolebindings", "ClusterRoleBinding", "", "own", json!({"subjects": own}));
        world.create(RBAC, "rolebindings", "RoleBinding", "shared", "mixed", json!({"subjects": mixed}));
        world.create(RBAC, "rolebindings", "RoleBinding", "shared", "other", json!({"subjects": others}));
        world.close("default");
        world.delete("configmaps default/a");

        let plan = world.plan(&super::CONTROLLER, "namespaces default");
        assert_eq!(Vec::from_iter(plan.requests.iter().map(|it| &*it.target.name)), ["mixed", "own", "default"]);

        world.apply(&plan);
        let subjects = |key: String| world.value(&world.key(&key))["subjects"].clone();
        assert_eq!(subjects(format!("clusterrolebindings.{RBAC} own")), Value::Null);
        assert_eq!(subjects(format!("rolebindings.{RBAC} shared/mixed")), json!(others));
    }

    #[test]
    fn no_finalizer_holds_a_preview() {
        let mut world = ControllerFixture::read("configmap held leaving finalizer=batch.kubernetes.io/job-tracking");
        let finalizers = ["example.com/keep", super::PVC_PROTECTION_FINALIZER];
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "data", json!({"spec": {}}));
        let now = copepod_api::time::rfc3339(world.now);
        world.edit("persistentvolumeclaims default/data", |claim| {
            claim["metadata"]["finalizers"] = json!(finalizers);
            claim["metadata"]["deletionTimestamp"] = json!(now);
        });
        world.edit("namespaces default", |it| {
            it["metadata"]["labels"] = json!({copepod_api::previews::PARENT_LABEL: "staging"})
        });
        world.close("default");

        let plan = world.print(&world.plan(&super::CONTROLLER, "namespaces default"));
        for expected in [
            "patch configmap held {metadata:{finalizers:[]}}",
            "patch persistentvolumeclaim data {metadata:{finalizers:[kubernetes.io/pvc-protection]}}",
        ] {
            assert!(plan.contains(expected), "{plan}");
        }
    }

    #[test]
    fn a_namespace_is_emptied_and_goes() {
        let mut world =
            ControllerFixture::read("configmap a | pod p - on=n1 | configmap held leaving finalizer=example.com/keep");
        world.close("default");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "namespaces default")), @r"
            delete pod p Background
            status namespace default {conditions:[NamespaceDeletionDiscoveryFailure=False:ResourcesDiscovered,NamespaceDeletionContentFailure=False:ContentDeleted,NamespaceContentRemaining=True:SomeResourcesRemain,NamespaceFinalizersRemaining=True:SomeFinalizersRemain],phase:Terminating}
            because namespace default still contains 2 configmaps, 1 pods
        ");
        world.run_until_stable();
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "namespaces default")), @"because namespace default still contains 1 configmaps");
        world.delete("configmaps default/held");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "namespaces default")), @"finalize namespace default {finalizers:[]}");
    }
}
