//! Makes a release of what runs without one, so that the release after it can be taken back.
//!
//! A manifest is rebuilt from the fields of an object that were applied. The whole object would not do: the next apply
//! would then reset what others have set, such as a scaled size. But where the next release overwrites such a field, its
//! value is kept too. Otherwise a rollback would remove the field.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, Timestamp, group_version,
    json::{list_at, set_field},
    releases::{
        ReleaseCause, ReleasePhase, ReleaseSpec, ReleaseStatus, ReleasedObject, content::ReleaseContent, is_record,
    },
    request::managers::CLI_MANAGER,
    resource::{JOBS, PODS},
};
use copepod_store::View;
use serde_json::{Map, Value, json};

use crate::{ReleaseDraft, draft::member, drift, holds_data, images, observed, steps::Member, writes::target};

/// What the cluster has of the objects that a draft or the live release concerns; `None` if no workload is among them.
pub fn adopt(
    view: &View,
    draft: &ReleaseDraft,
    now: Timestamp,
) -> Option<(ReleaseSpec, ReleaseStatus, ReleaseContent)> {
    let released = draft.spec.objects.iter().chain(draft.history.live().into_iter().flat_map(|it| &it.spec.objects));
    let deleted = draft.content.deletions.iter().map(|(target, _)| target.key());
    let keys: BTreeSet<Key> = released.map(|object| object.key(&draft.namespace)).chain(deleted).collect();
    let is_inside = |key: &&Key| !is_record(key) && ["", &draft.namespace].contains(&key.namespace());
    let objects = keys.iter().filter(is_inside).filter_map(|key| view.object(key));
    let objects = objects.filter(|it| !it.meta.is_terminating());
    let next = draft.spec.objects.iter().map(|object| object.key(&draft.namespace));
    let next: BTreeMap<Key, &Value> = next.zip(&draft.content.manifests).collect();
    let rebuilt = objects.filter_map(|it| rebuild(it, next.get(&it.key).copied().unwrap_or(&Value::Null)));
    let (members, manifests): (Vec<ReleasedObject>, Vec<Value>) = rebuilt.unzip();
    members.iter().find(|object| images::has_template(&object.resource()) && object.step.is_some())?;
    let mut changed = draft.history.live().map(|live| drift::changed(view, live)).unwrap_or_default();
    // A rollback to this release would delete them once more.
    let is_missed = |object: &&ReleasedObject| {
        let key = object.key(&draft.namespace);
        let is_lasting = ![JOBS, PODS].contains(&key.resource) && !holds_data(&key.resource);
        is_lasting && next.contains_key(&key) && view.object(&key).is_none_or(|it| it.meta.is_terminating())
    };
    let of_live = draft.history.live().into_iter().flat_map(|live| &live.spec.objects);
    let missed = of_live.filter(is_missed);
    changed.extend(missed.map(|object| drift::label_of_manifest(next[&object.key(&draft.namespace)])));
    let (mut phase, mut message) = observed::outcome(view, &draft.namespace, &members, &changed);
    if phase == ReleasePhase::Succeeded
        && let Some(edited) = draft.history.live().and_then(|live| drift::edited_beside_workloads(view, live))
    {
        // Ready pods say nothing of a Service with another targetPort.
        (phase, message) = (ReleasePhase::Superseded, format!("{edited} was edited, and no release has tested that"));
    }
    let spec = ReleaseSpec {
        project: draft.spec.project.clone(),
        number: draft.history.next_number(),
        cause: ReleaseCause::Adopted,
        objects: members,
        ..ReleaseSpec::default()
    };
    let status = ReleaseStatus {
        phase,
        message,
        since: Some(now),
        rolled_out_at: Some(now),
        templates: drift::templates(view, &draft.namespace, &spec),
        ..ReleaseStatus::default()
    };
    let ReleaseContent { user, options, .. } = &draft.content;
    Some((
        spec,
        status,
        ReleaseContent { user: user.clone(), options: options.clone(), manifests, ..Default::default() },
    ))
}

/// `next` is the manifest that is about to be applied to the object, or null.
fn rebuild(object: &Object, next: &Value) -> Option<Member> {
    let live = object.to_value();
    let is_applied = |entry: &&Value| entry["manager"] == CLI_MANAGER && entry["operation"] == "Apply";
    let entries = list_at(&live, "metadata.managedFields");
    let mut fields = entries.iter().find(is_applied)?["fieldsV1"].clone();
    for entry in entries.iter().filter(|entry| entry["subresource"] != "status") {
        add_overwritten(&mut fields, &entry["fieldsV1"], next);
    }
    let mut manifest = select(&live, &fields);
    set_field(&mut manifest, ["apiVersion"], live["apiVersion"].clone());
    set_field(&mut manifest, ["kind"], live["kind"].clone());
    set_field(&mut manifest, ["metadata", "name"], json!(object.key.name()));
    if images::has_template(&object.key.resource)
        && let Some(template) = images::template_mut(&mut manifest)
    {
        // It is what runs, whoever has written its parts.
        *template = drift::own_template(&live);
    }
    let version = group_version(live["apiVersion"].as_str()?).version;
    let (released, manifest) = member(&target(object.key.clone(), &version), manifest);
    Some((ReleasedObject { step: (object.key.resource != JOBS).then_some(0), ..released }, manifest))
}

/// Adds those of `owned` to `fields` that the manifest sets. Both are in the format `FieldsV1`.
fn add_overwritten(fields: &mut Value, owned: &Value, manifest: &Value) {
    for (name, below) in owned.as_object().into_iter().flatten() {
        let Some(part) = part_named(manifest, name) else { continue };
        let mut added = fields.get(name).cloned().unwrap_or_else(|| json!({}));
        add_overwritten(&mut added, below, part);
        // An empty set stands for the whole value.
        if *below == json!({}) || added != json!({}) {
            set_field(fields, [name.as_str()], added);
        }
    }
}

/// The part of a manifest for a name of `FieldsV1`. A manifest may leave out a key that has a default, such as the
/// protocol of a port.
fn part_named<'a>(manifest: &'a Value, name: &str) -> Option<&'a Value> {
    let (kind, identity) = name.split_once(':')?;
    if kind == "f" {
        return manifest.get(identity);
    }
    let identity: Value = serde_json::from_str(identity).ok()?;
    manifest.as_array()?.iter().find(|item| match (kind, identity.as_object()) {
        ("k", Some(keys)) => keys.iter().all(|(key, value)| item.get(key).is_none_or(|own| own == value)),
        _ => **item == identity,
    })
}

/// The part of a value that a set of fields in the format `FieldsV1` names.
fn select(value: &Value, fields: &Value) -> Value {
    let Some(fields) = fields.as_object().filter(|fields| !fields.is_empty()) else { return value.clone() };
    match value {
        Value::Object(members) => {
            let selected =
                |(name, member)| Some((String::clone(name), select(member, fields.get(&format!("f:{name}"))?)));
            Value::Object(members.iter().filter_map(selected).collect())
        }
        Value::Array(items) => items.iter().filter_map(|item| select_item(item, fields)).collect(),
        scalar => scalar.clone(),
    }
}

fn select_item(item: &Value, fields: &Map<String, Value>) -> Option<Value> {
    fields.iter().find_map(|(name, below)| {
        let (kind, identity) = name.split_once(':')?;
        match (kind, serde_json::from_str(identity).ok()?) {
            ("v", value) if value == *item => Some(value),
            ("k", Value::Object(keys)) if keys.iter().all(|(key, value)| item[key] == *value) => {
                let mut selected = select(item, below);
                selected.as_object_mut()?.extend(keys);
                Some(selected)
            }
            _ => None,
        }
    })
}
