//! The manifests of a saved namespace create it again, and the project's own files still apply afterwards.

use copepod_api::{
    k8s_openapi::api::core::v1::Secret,
    persistent_volumes::SELECTED_NODE_ANNOTATION,
    releases::APPLY_SET,
    request::managers::CLI_MANAGER,
    transactions::{ApplyRequest, ObjectPlace, TxnAction, TxnObject},
};
use copepod_releases::{namespace_manifests, transaction::TxnWrites};

use super::*;

/// Creates an object outside any project, as `kubectl create` does.
fn create<T: TypedResource>(cluster: &mut Cluster, name: &str, mut object: Value) {
    object["apiVersion"] = json!(T::API_VERSION);
    object["kind"] = json!(T::KIND);
    object["metadata"]["name"] = json!(name);
    let mut request = Request::of::<T>(&ada(), "default", name, "", RequestAction::Create { object });
    request.options.field_manager = "kubectl-create".to_owned();
    cluster.submit(&[request]);
    cluster.wait(2);
}

fn exported(cluster: &Cluster, kind: &str) -> Vec<Value> {
    let mut manifests = namespace_manifests(&cluster.view, "default").unwrap();
    manifests.retain(|manifest| manifest["kind"] == kind);
    manifests
}

fn names(manifests: &[Value]) -> Vec<&str> {
    manifests.iter().map(|manifest| manifest["metadata"]["name"].as_str().unwrap()).collect()
}

#[test]
fn an_export_has_nothing_that_the_cluster_has_written() {
    let cluster = running();
    assert!(cluster.view.count(&SECRETS) > 0 && cluster.view.count(&PODS) > 0);

    for kind in ["Secret", "Release", "ReplicaSet", "Pod", "Event", "ServiceAccount"] {
        assert_eq!(names(&exported(&cluster, kind)), [""; 0], "{kind}");
    }
    assert_eq!(names(&exported(&cluster, "Namespace")), ["default"]);
    assert!(namespace_manifests(&cluster.view, "missing").is_none());

    let web = exported(&cluster, "Deployment").into_iter().find(|it| it["metadata"]["name"] == "web").unwrap();
    let RequestAction::Patch { patch: Patch::Apply(mut written) } = project(1, 1).remove(3).action else { panic!() };
    copepod_api::json::drop_nulls(&mut written);
    written["metadata"]["namespace"] = json!("default");
    written["metadata"]["annotations"]["copepod.io/from-backup"] = json!("default/web");
    assert_eq!(web, written);
}

#[test]
fn an_exported_project_starts_elsewhere_and_its_next_apply_restarts_nothing() {
    let original = running();
    let mut requests = Vec::new();
    for (kind, request) in [
        ("ConfigMap", apply::<ConfigMap> as fn(&str, Value) -> Request),
        ("Job", apply::<Job>),
        ("Deployment", apply::<Deployment>),
    ] {
        let manifests = exported(&original, kind);
        requests.extend(names(&manifests).into_iter().zip(&manifests).map(|(name, it)| request(name, it.clone())));
    }

    let mut restored = cluster();
    restored.release(requests).unwrap();
    restored.migration_exits(0);
    let pods = |cluster: &Cluster| Vec::from_iter(cluster.view.objects(&PODS, None).map(|it| it.meta.uid.clone()));
    let before = pods(&restored);
    assert_eq!(before.len(), pods(&original).len());

    restored.release(project(1, 1)).unwrap();
    assert_eq!(pods(&restored), before);
}

#[test]
fn an_export_keeps_values_and_drops_what_ties_an_object_to_its_past() {
    let mut cluster = running();
    let operator = cluster.view.object(&Key::new(DEPLOYMENTS, "default", "db")).unwrap();
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "name": "db", "uid": operator.meta.uid,
        "controller": true,
    });
    let generated = json!({"metadata": {"ownerReferences": [owner]}, "stringData": {"key": "abc"}});
    create::<Secret>(&mut cluster, "password", generated);
    let claim = json!({
        "metadata": {"annotations": {SELECTED_NODE_ANNOTATION: "n1", "team": "shop"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "pvc-gone",
            "dataSource": {"kind": "PersistentVolumeClaim", "name": "original"},
        },
    });
    create::<PersistentVolumeClaim>(&mut cluster, "data", claim);

    let secret = &exported(&cluster, "Secret")[0];
    assert_eq!(secret["metadata"], json!({"name": "password", "namespace": "default"}));
    assert_eq!(secret["data"], json!({"key": "YWJj"}));

    let claim = &exported(&cluster, "PersistentVolumeClaim")[0];
    assert_eq!(claim["metadata"]["annotations"], json!({"team": "shop"}));
    assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "1Gi");
    assert!(
        ["volumeName", "dataSource", "dataSourceRef"].iter().all(|field| claim["spec"][field].is_null()),
        "{claim}"
    );
}

#[test]
fn a_job_is_exported_only_until_it_has_finished() {
    let mut cluster = cluster();
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "shop:1"}]});
    create::<Job>(&mut cluster, "invoices", json!({"spec": {"template": {"spec": pod}}}));

    let job = &exported(&cluster, "Job")[0];
    assert!(!job.to_string().contains("controller-uid"), "{job}");

    let pod = cluster.view.objects(&PODS, None).next().unwrap().key.name().to_owned();
    let action = RequestAction::Patch { patch: Patch::Merge(json!({"status": {"phase": "Succeeded"}})) };
    cluster.submit(&[Request::of::<Pod>(&Cluster::admin(), "default", &pod, "status", action)]);
    cluster.wait(2);
    cluster.wait(2);
    assert_eq!(names(&exported(&cluster, "Job")), [""; 0]);
}

#[test]
fn a_namespace_returns_to_its_apply_set() {
    let applied = |manifest: Value, set: Option<&str>| {
        let place = ObjectPlace { plural: "namespaces".into(), name: "shop".into(), ..ObjectPlace::default() };
        let objects = vec![TxnObject { place, version: "v1".into(), action: TxnAction::Object(manifest) }];
        let request =
            ApplyRequest { objects, manager: CLI_MANAGER.into(), set: set.map(Into::into), ..ApplyRequest::default() };

        let mut cluster = cluster();
        let writes = TxnWrites::of(request, &ada(), &cluster.view, &|_| true).unwrap();
        cluster.submit(&writes.requests);
        namespace_manifests(&cluster.view, "shop").unwrap().remove(0)
    };

    let saved = applied(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}), Some("shop"));
    assert_eq!(applied(saved, None)["metadata"]["annotations"][APPLY_SET], "shop");
}
