//! Makes a release of what runs without one, so that the release after it can be taken back.
//!
//! A manifest is rebuilt from the fields of an object that were applied. The whole object would not do: the next apply
//! would then reset what others have set, such as a scaled size.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Timestamp, group_version,
    json::{list_at, set_field},
    releases::{ReleaseCause, ReleaseSpec, ReleaseStatus, ReleasedObject, content::ReleaseContent, is_record},
    request::managers::CLI_MANAGER,
    resource::JOBS,
};
use copepod_store::View;
use serde_json::{Map, Value, json};

use crate::{ReleaseDraft, draft::member, drift, images, observed, steps::Member, writes::target};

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
    let (members, manifests): (Vec<ReleasedObject>, Vec<Value>) = objects.filter_map(|it| rebuild(it)).unzip();
    members.iter().find(|object| images::has_template(&object.resource()) && object.step.is_some())?;
    let changed = draft.history.live().map(|live| drift::changed(view, live)).unwrap_or_default();
    let (phase, message) = observed::outcome(view, &draft.namespace, &members, &changed);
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

fn rebuild(object: &Object) -> Option<Member> {
    let live = object.to_value();
    let is_applied = |entry: &&Value| entry["manager"] == CLI_MANAGER && entry["operation"] == "Apply";
    let applied = list_at(&live, "metadata.managedFields").iter().find(is_applied)?;
    let mut manifest = select(&live, &applied["fieldsV1"]);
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
