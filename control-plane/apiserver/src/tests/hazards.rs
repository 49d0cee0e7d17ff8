//! Which writes are reviewed, and how a refusal is lifted.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, RequestAction, Timestamp,
    hazards::{HAZARDS_NOT_ACCEPTED, Hazard, HazardKind},
};
use copepod_store::{LeaderLocation, View};
use http::Method;
use serde_json::json;

use super::{As, MAPS, MemoryCluster, cluster, map};

const ACCEPT: &str = "copepodAccept=deletes-data%3Adefault%2Fprecious";

/// Finds a hazard in the deletion of any object named `precious`.
pub fn review(
    _: &View,
    requests: &[Request],
    _: &BTreeSet<Key>,
    _: &BTreeSet<Key>,
    _: Timestamp,
    _: &dyn Fn(&Key) -> bool,
) -> copepod_api::StatusResult<Vec<Hazard>> {
    let deletions = requests.iter().filter(|it| matches!(it.action, RequestAction::Delete { .. }));
    let precious = deletions.filter(|it| &*it.target.name == "precious");
    Ok(precious.map(|_| Hazard::new(HazardKind::DeletesData, "default/precious", "delete it")).collect())
}

#[tokio::test]
async fn a_kubernetes_request_is_reviewed_only_if_it_asks() {
    let (_server, http) = cluster().await;
    let object = format!("{MAPS}/precious");
    assert_eq!(http.send(Method::DELETE, &format!("{object}?copepodAccept="), &[], "").await.code, 404);

    for path in [MAPS, &object] {
        for query in ["", ACCEPT] {
            assert_eq!(http.post(MAPS, &map("precious")).await.code, 201);
            for refused in ["copepodAccept=", "copepodAccept=&dryRun=All", "copepodAccept=deletes-data%3Aother"] {
                assert_eq!(
                    http.send(Method::DELETE, &format!("{path}?{refused}"), &[], "").await.json()["reason"],
                    HAZARDS_NOT_ACCEPTED
                );
            }
            assert_eq!(http.get(&object).await.code, 200);
            assert_eq!(http.send(Method::DELETE, &format!("{path}?{query}"), &[], "").await.code, 200);
        }
    }
}

#[tokio::test]
async fn every_transaction_is_reviewed_and_the_history_lists_what_was_accepted() {
    let (_server, http) = cluster().await;
    assert_eq!(http.post(MAPS, &map("precious")).await.code, 201);
    let deletion =
        json!({"plural": "configmaps", "version": "v1", "namespace": "default", "name": "precious", "delete": {}});

    for is_dry_run in [true, false] {
        let txn = json!({"manager": "me", "objects": [deletion], "purpose": "delete", "dryRun": is_dry_run});
        assert_eq!(http.post("/copepod/v1/apply", &txn).await.json()["reason"], HAZARDS_NOT_ACCEPTED);
        assert_eq!(http.get(&format!("{MAPS}/precious")).await.code, 200);
        assert_eq!(http.post(&format!("/copepod/v1/apply?{ACCEPT}"), &txn).await.code, 200);
    }

    let history = http.post("/copepod/v1/history", &json!({})).await.json();
    assert_eq!(history["transactions"][0]["by"], "delete --accept deletes-data:default/precious");
}

#[tokio::test]
async fn a_follower_forwards_the_accepted_ids_and_returns_the_refusal() {
    let (leader, _) = cluster().await;
    let follower = leader.beside(MemoryCluster::new()).await;
    *follower.memory.leader.lock().unwrap() = LeaderLocation::At(leader.address.to_string());
    let http = follower.client(As::Admin);

    let object = format!("{MAPS}/precious");
    assert_eq!(http.post(MAPS, &map("precious")).await.code, 201);
    let refused = http.send(Method::DELETE, &format!("{object}?copepodAccept="), &[], "").await;
    assert_eq!(refused.json()["reason"], HAZARDS_NOT_ACCEPTED);
    assert_eq!(http.send(Method::DELETE, &format!("{object}?{ACCEPT}"), &[], "").await.code, 200);

    let deletion =
        json!({"plural": "configmaps", "version": "v1", "namespace": "default", "name": "precious", "delete": {}});
    let txn = json!({"manager": "me", "objects": [deletion], "purpose": "delete"});
    assert_eq!(http.post(MAPS, &map("precious")).await.code, 201);
    assert_eq!(http.post("/copepod/v1/apply", &txn).await.json()["reason"], HAZARDS_NOT_ACCEPTED);
    assert_eq!(http.post(&format!("/copepod/v1/apply?{ACCEPT}"), &txn).await.code, 200);
}

#[tokio::test]
async fn a_pvc_that_is_being_deleted_cannot_be_applied() {
    let (_server, http) = cluster().await;
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "finalizers": ["example.org/held"]},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let applied = json!({
        "plural": "persistentvolumeclaims", "version": "v1", "namespace": "default", "name": "data", "object": claim,
    });
    let txn = json!({"manager": "me", "objects": [applied], "purpose": {"apply": "data.yaml"}});
    assert_eq!(http.post("/copepod/v1/apply", &txn).await.code, 200);

    let path = "/api/v1/namespaces/default/persistentvolumeclaims/data";
    http.send(Method::DELETE, path, &[], "").await;
    let refusal = http.post("/copepod/v1/apply", &txn).await.refusal();
    assert!(refusal.starts_with("422 BeingDeleted: the PVC default/data is being deleted"), "{refusal}");
}
