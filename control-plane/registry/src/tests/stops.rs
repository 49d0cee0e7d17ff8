//! Stopped workloads, and the ordered deletion of a Compose project.

use copepod_api::{DeleteOptions, Patch, RequestAction, compose::PROJECT_LABEL, request::TxnPurpose, stops};
use serde_json::json;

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

fn apply(cluster: &mut Fixture, source: &str) {
    let mut manifest = fixture::deployment("web");
    manifest["apiVersion"] = json!("apps/v1");
    manifest["kind"] = json!("Deployment");
    manifest["metadata"]["labels"] = json!({PROJECT_LABEL: "shop"});
    write(cluster, TxnPurpose::Apply(source.into()), RequestAction::Patch { patch: Patch::Apply(manifest) });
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
fn an_unchanged_apply_starts_a_stopped_workload_but_a_change_of_variables_does_not() {
    let mut cluster = Fixture::new();
    apply(&mut cluster, "shop");
    let scaled = cluster.merge(WEB, json!({"spec": {"replicas": 3}})).unwrap();
    cluster.merge(WEB, stops::stop_patch(&scaled)).unwrap();

    apply(&mut cluster, VARIABLES);
    assert!(stops::is_stopped(&cluster.get(WEB).unwrap()));

    apply(&mut cluster, "shop");
    let started = cluster.get(WEB).unwrap();
    assert_eq!(started["spec"]["replicas"], 3);
    assert!(started["metadata"]["annotations"][stops::STOPPED].is_null());
}
