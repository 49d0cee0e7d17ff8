//! Finds the deleted PVCs whose files the nodes still keep, for admission and for the review of hazards.

use std::collections::BTreeMap;

use copepod_api::{
    Key,
    json::{at, text_at},
    resource::NODES,
    volume_copies::DeletedClaim,
    volume_state::ClaimMarks,
};
use serde_json::Value;

use crate::view::View;

/// Returns whether a new PVC asks for no existing files.
pub fn begins_empty(claim: &Value) -> bool {
    let marks = ClaimMarks::of(claim);
    let spec = at(claim, "spec");

    marks.adopts.is_none()
        && marks.restore.is_none()
        && text_at(spec, "volumeName").is_empty()
        && ["dataSource", "dataSourceRef"].iter().all(|field| at(spec, field).is_null())
}

/// Returns the latest recorded deletion of each PVC, with the name of its node.
pub fn last_deletions(view: &View) -> BTreeMap<Key, (&str, DeletedClaim)> {
    let mut records = Vec::new();
    for node in view.objects(&NODES, None) {
        records.extend(DeletedClaim::all_on(node).map(|record| (node.key.name(), record)));
    }

    records.sort_by_key(|(_, record)| record.deleted_at);
    let mut latest = BTreeMap::new();
    for (node, record) in records {
        latest.insert(record.key(), (node, record));
    }
    latest
}
