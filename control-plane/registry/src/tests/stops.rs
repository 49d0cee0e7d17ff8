//! Stopped workloads, and the ordered deletion of a Compose project.

use copepod_api::{DeleteOptions, Patch, RequestAction, compose::PROJECT_LABEL, request::TxnPurpose, stops};
use serde_json::{Value, json};

use super::fixture::{self, Fixture};

const WEB: &str = "deployments/web";

/// The source of the applies that only change variables.
const VARIABLES: &str = "(env set A)";

fn write(cluster: &mut Fixture, purpose: TxnPurpose, action: RequestAction) {
    let mut request = fixture::request(WEB, action);
    request.options.field_manager = "copepod".to_owned();
    request.options.changes_variables = purpose == TxnPurpose::Apply(VARIABLES.into());
    request.options.purpose = Some(purpose);
    cluster.one(request).unwrap();
}

fn manifest() -> Value {
    let mut manifest = fixture::deployment("web");
    manifest["apiVersion"] = json!("apps/v1");
    manifest["kind"] = json!("Deployment");
    manifest
}

fn service() -> Value {
    let mut service = manifest();
    service["metadata"]["labels"] = json!({PROJECT_LABEL: "shop"});
    service
}

fn apply_manifest(cluster: &mut Fixture, source: &str, manifest: Value) {
    write(cluster, TxnPurpose::Apply(source.into()), RequestAction::Patch { patch: Patch::Apply(manifest) });
}

fn apply(cluster: &mut Fixture, source: &str) {
    apply_manifest(cluster, source, service());
}

fn stays_after(cluster: &mut Fixture, purpose: TxnPurpose) -> bool {
    write(cluster, purpose, RequestAction::Delete { options: DeleteOptions::default() });
    cluster.get(WEB).is_some()
}

#[test]
fn a_deletion_waits_for_its_turn_until_a_plain_one_follows() {
    let mut cluster = Fixture::new();
    apply(&mut cluster, "shop");
    for _ in 0..2 {
        assert!(stays_after(&mut cluster, TxnPurpose::DeleteInOrder));
    }
    assert!(!stays_after(&mut cluster, TxnPurpose::Delete));
}

#[test]
fn an_unchanged_apply_starts_a_stopped_manifest_but_a_change_of_variables_does_not() {
    let mut cluster = Fixture::new();
    apply_manifest(&mut cluster, "shop", manifest());
    let scaled = cluster.merge(WEB, json!({"spec": {"replicas": 3}})).unwrap();
    cluster.merge(WEB, stops::stop_patch(&scaled)).unwrap();

    apply_manifest(&mut cluster, VARIABLES, manifest());
    assert!(stops::is_stopped(&cluster.get(WEB).unwrap()));

    apply_manifest(&mut cluster, "shop", manifest());
    let started = cluster.get(WEB).unwrap();
    assert_eq!(started["spec"]["replicas"], 3);
    assert!(started["metadata"]["annotations"][stops::STOPPED].is_null());
}

#[test]
fn a_compose_service_stays_stopped_and_starts_with_the_replicas_of_its_file() {
    for (replicas, source, expected) in [(None, "shop", 3), (Some(2), "shop", 2), (Some(2), VARIABLES, 2)] {
        let mut cluster = Fixture::new();
        apply(&mut cluster, "shop");
        let scaled = cluster.merge(WEB, json!({"spec": {"replicas": 3}})).unwrap();
        cluster.merge(WEB, stops::stop_patch(&scaled)).unwrap();

        let mut service = service();
        if let Some(replicas) = replicas {
            service["spec"]["replicas"] = json!(replicas);
        }
        for _ in 0..2 {
            apply_manifest(&mut cluster, source, service.clone());
            assert!(stops::is_stopped(&cluster.get(WEB).unwrap()), "{replicas:?} {source}");
        }

        let start = stops::start_patch(&cluster.get(WEB).unwrap(), 0);
        assert_eq!(cluster.merge(WEB, start).unwrap()["spec"]["replicas"], expected);
    }
}
