//! Deprecated APIs that clients still use: `componentstatuses`, and kinds that have a successor.

use copepod_store::LogProgress;
use serde_json::json;

use super::{TABLE, cluster};

const COMPONENTS: &str = "/api/v1/componentstatuses";

#[tokio::test]
async fn the_parts_of_the_control_plane_are_well_where_there_is_a_leader() {
    let (server, http) = cluster().await;
    let list = http.get(COMPONENTS).await;
    assert_eq!(list.names(), ["controller-manager", "etcd-0", "scheduler"]);
    assert_eq!(list.headers["warning"], r#"299 - "v1 ComponentStatus is deprecated in v1.19+""#);
    assert_eq!(http.get(&format!("{COMPONENTS}?fieldSelector=metadata.name%3Detcd-0")).await.names(), ["etcd-0"]);
    let one = http.get(&format!("{COMPONENTS}/scheduler")).await.json();
    assert_eq!(one["conditions"], json!([{"type": "Healthy", "status": "True", "message": "ok"}]));
    assert_eq!(http.get(&format!("{COMPONENTS}/none")).await.code, 404);

    server.memory.lose_leader(LogProgress::READY_AGE_MAX);
    let table = http.get_as(COMPONENTS, TABLE).await.json();
    assert_eq!(table["columnDefinitions"][1]["name"], "Status");
    assert_eq!(
        table["rows"][2]["cells"],
        json!(["scheduler", "Unhealthy", "", "the server is not ready: it has no leader"])
    );
    assert_eq!(table["rows"][2]["object"]["kind"], "PartialObjectMetadata");
}

#[tokio::test]
async fn who_asks_for_endpoints_hears_of_their_successor() {
    let (_server, http) = cluster().await;
    let warning = http.get("/api/v1/endpoints").await.headers["warning"].clone();
    let said = r#"299 - "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice""#;
    assert_eq!(warning, said);
    assert!(!http.get("/apis/discovery.k8s.io/v1/endpointslices").await.headers.contains_key("warning"));
}
