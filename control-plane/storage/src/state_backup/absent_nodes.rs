//! A backup says that its nodes are Ready. After a restore, nobody knows that until their agents connect.

use copepod_api::json::set_field;
use copepod_api::{
    EncodedObject, Op, Precondition, Timestamp, backups::NOT_CONNECTED_SINCE_RESTORE, resource::NODES, time,
};
use copepod_store::{TxnError, View};
use serde_json::{Value, json};

/// Sets the condition `Ready` of every node to `Unknown`.
pub(super) fn mark(view: View, now: Timestamp) -> Result<View, TxnError> {
    let now = time::rfc3339(now);
    let unknown = json!({
        "type": "Ready", "status": "Unknown", "reason": NOT_CONNECTED_SINCE_RESTORE,
        "message": "the node agent has not connected since the cluster was restored from a backup",
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    });
    let ops = view.objects(&NODES, None).map(|node| {
        let mut value = node.value().clone();
        let others = value["status"]["conditions"].as_array().into_iter().flatten().filter(|it| it["type"] != "Ready");
        let conditions: Value = others.chain([&unknown]).cloned().collect();
        set_field(&mut value, ["status", "conditions"], conditions);
        Op::Put { key: node.key.clone(), body: EncodedObject::encode(&value), expect: Precondition::Present }
    });
    crate::restored_state::amended(view.clone(), ops.collect())
}
