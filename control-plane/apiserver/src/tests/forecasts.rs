//! A forecast that runs while its client makes the change.

use http::Method;
use serde_json::json;

use super::{
    MAPS,
    client::{FORECAST_GATE, TestResponse},
    cluster, map,
    transactions::config,
};

#[tokio::test]
async fn early_headers_precede_the_simulation_and_fix_its_view() {
    let (_server, http) = cluster().await;
    let path = "/copepod/v1/plan?earlyHeaders=true";
    let txn = json!({"manager": "me", "objects": [config("a", "1")]});

    let gate = FORECAST_GATE.lock().await;
    let pending = http.open(Method::POST, path, &[], &txn.to_string()).await;
    assert_eq!(pending.status(), 200);
    assert_eq!(http.post(MAPS, &map("a")).await.code, 201);
    drop(gate);
    assert_eq!(
        TestResponse::of(pending).await.json(),
        json!({"settled": true, "hidden": 0, "changes": [], "downtime": []})
    );

    // Now that the object exists, the simulation fails.
    let failed = http.post(path, &txn).await;
    assert_eq!(failed.code, 200);
    assert_eq!(failed.json()["kind"], "Status");
    assert_eq!(http.post("/copepod/v1/plan", &txn).await.code, 400);
}
