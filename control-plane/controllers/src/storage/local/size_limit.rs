//! Says on each claim of the local class whether its size is enforced: the condition `SizeEnforced`.
//!
//! A nominal size, which nobody chose, is not enforced. The volume gets its limit when somebody chooses a size.

use copepod_api::{
    Key, Plan, Timestamp,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::{self, LIMITED_ANNOTATION, QUOTAS_ANNOTATION},
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    time,
};
use copepod_store::{
    View, WatchEvent,
    size_limits::{DEFERRED, has_quotas, is_nominal},
};
use serde_json::json;

use super::user;
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "local-size-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const CONDITION: &str = "SizeEnforced";

fn all(view: &View) -> Vec<Key> {
    view.keys(&PERSISTENT_VOLUME_CLAIMS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    match &object.key.resource {
        own if *own == PERSISTENT_VOLUME_CLAIMS => vec![object.key.clone()],
        own if *own == PERSISTENT_VOLUMES => {
            object.decoded::<PersistentVolume>().iter().filter_map(persistent_volumes::claim_of_volume).collect()
        }
        own if *own == NODES => {
            let [now, before] = [Some(object), event.previous.as_ref()]
                .map(|node| node.is_some_and(|node| node.meta.annotations.get(QUOTAS_ANNOTATION) == Some("true")));
            if now == before { Vec::new() } else { all(view) }
        }
        _ => Vec::new(),
    }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(claim) = view.get::<PersistentVolumeClaim>(key.namespace(), key.name()) else { return plan };
    let Some(volume) = view.bound_volume(key.namespace(), key.name()) else { return plan };
    let Some((node, _)) = volume.spec.as_ref().and_then(persistent_volumes::local) else { return plan };

    let limit = volume.meta().annotations.get(LIMITED_ANNOTATION);
    if limit == Some(DEFERRED)
        && is_nominal(claim.object().value()) == Some(false)
        && volume.spec.as_ref().map(persistent_volumes::size) >= Some(persistent_volumes::requested_size(&claim))
    {
        let patch = json!({"metadata": {"annotations": {LIMITED_ANNOTATION: "true"}}});
        plan.requests.push(requests::patch(&user(), volume.object(), patch));
        return plan;
    }

    let (status, reason, message) = match (has_quotas(view, node), limit) {
        (true, Some("true")) => ("True", "ProjectQuota", "writes beyond the requested size fail".to_owned()),
        (true, Some(DEFERRED)) => {
            ("False", "NotLimited", "no size was chosen, so the volume can fill the node's disk".to_owned())
        }
        (true, _) => {
            ("False", "NotLimited", "the volume was created without a limit, and can fill the node's disk".to_owned())
        }
        (false, _) => (
            "False",
            "NoProjectQuotas",
            format!("the volume can fill the disk of node {node}, which has no project quotas"),
        ),
    };
    let mut conditions = claim.object().value()["status"]["conditions"].as_array().cloned().unwrap_or_default();
    if conditions.iter().any(|it| it["type"] == CONDITION && it["message"] == message) {
        return plan;
    }
    conditions.retain(|condition| condition["type"] != CONDITION);
    let at = time::rfc3339(now);
    conditions.push(
        json!({"type": CONDITION, "status": status, "reason": reason, "message": message, "lastTransitionTime": at}),
    );
    plan.requests.extend(requests::set_status_fields(&user(), claim.object(), &json!({ "conditions": conditions })));
    plan
}
