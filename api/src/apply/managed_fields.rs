//! `metadata.managedFields`: the owners of an object's fields, read and written.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write};

use memchr::memmem;
use serde::Deserialize;
use serde_json::{Map, Value, value::RawValue};

use super::{Conflict, FieldManager, YIELDING_MANAGER, field_set::FieldSet};
use crate::{
    Timestamp,
    object::json_writer::{separate, write_json, write_string},
    time,
};

/// How many managers of plain updates are kept, as in Kubernetes; older ones are merged into `ancient-changes`. Without
/// a limit, an object that ever new clients update would grow without end.
const UPDATE_MANAGERS_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManagerOperation {
    Apply,
    Update,
}

impl ManagerOperation {
    fn name(self) -> &'static str {
        match self {
            ManagerOperation::Apply => "Apply",
            ManagerOperation::Update => "Update",
        }
    }
}

/// Identifies a manager: entries with equal ids are one entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManagerId {
    operation: ManagerOperation,
    manager: String,
    /// Empty for the operation `Apply`, whose managers are the same in every version.
    api_version: String,
    subresource: String,
}

#[derive(Clone, Debug)]
pub struct ManagedFieldsEntry {
    pub api_version: String,
    pub time: Option<Timestamp>,
    pub fields: OwnedFields,
}

/// The fields of one manager. Most writes leave most managers' fields alone, so they are decoded only when needed.
#[derive(Clone, Debug)]
pub enum OwnedFields {
    /// As in a stored object, with canonical path elements.
    Written(Value),
    /// The same as text.
    Text(String),
    Read(FieldSet),
}

impl OwnedFields {
    fn is_empty(&self) -> bool {
        match self {
            OwnedFields::Written(value) => value.as_object().is_none_or(Map::is_empty),
            OwnedFields::Text(text) => text == "{}",
            OwnedFields::Read(set) => set.is_empty(),
        }
    }

    pub fn into_set(self) -> FieldSet {
        match self {
            OwnedFields::Written(value) => FieldSet::from_value(&value).unwrap_or_default(),
            OwnedFields::Text(text) => FieldSet::read_back(&text).unwrap_or_default(),
            OwnedFields::Read(set) => set,
        }
    }

    fn to_set(&self) -> Cow<'_, FieldSet> {
        match self {
            OwnedFields::Written(value) => Cow::Owned(FieldSet::from_value(value).unwrap_or_default()),
            OwnedFields::Text(text) => Cow::Owned(FieldSet::read_back(text).unwrap_or_default()),
            OwnedFields::Read(set) => Cow::Borrowed(set),
        }
    }

    fn into_value(self) -> Value {
        match self {
            OwnedFields::Written(value) => value,
            OwnedFields::Text(text) => crate::stored_value(text.as_bytes()),
            OwnedFields::Read(set) => set.into_value(),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            OwnedFields::Written(value) => write_json(out, value),
            OwnedFields::Text(text) => out.extend_from_slice(text.as_bytes()),
            OwnedFields::Read(set) => set.write(out),
        }
    }

    fn remove(&mut self, gone: &FieldSet) {
        let is_concerned = match self {
            OwnedFields::Written(value) => gone.meets(value),
            // The creator of an object has usually set no field of its status, and the writer of the status none of its
            // spec. So a search in the text saves most decoding.
            OwnedFields::Text(text) => {
                let is_named = |step: &str| memmem::find(text.as_bytes(), step.as_bytes()).is_some();
                gone.members.iter().chain(gone.children.keys()).any(|step| is_named(step))
            }
            OwnedFields::Read(_) => true,
        };
        if is_concerned {
            let own = std::mem::replace(self, OwnedFields::Read(FieldSet::default())).into_set();
            *self = OwnedFields::Read(own.without(gone));
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct ManagedFields {
    entries: BTreeMap<ManagerId, ManagedFieldsEntry>,
}

impl ManagerId {
    pub fn new(manager: &FieldManager, operation: ManagerOperation) -> ManagerId {
        ManagerId {
            operation,
            manager: manager.name.clone(),
            api_version: if operation == ManagerOperation::Apply { String::new() } else { manager.api_version.clone() },
            subresource: manager.subresource.clone(),
        }
    }

    /// The manager that owns the fields set before the first apply.
    pub fn before_first_apply(manager: &FieldManager) -> ManagerId {
        let name = "before-first-apply".to_owned();
        ManagerId::new(&FieldManager { name, subresource: String::new(), ..manager.clone() }, ManagerOperation::Update)
    }
}

impl ManagedFields {
    /// The managers in a stored object.
    pub fn of(object: &Value) -> ManagedFields {
        let mut managed = ManagedFields::default();
        for entry in object["metadata"]["managedFields"].as_array().into_iter().flatten() {
            if let Some((id, entry)) = read(entry, |fields| Some(OwnedFields::Written(fields.clone()))) {
                managed.set(id, entry);
            }
        }
        managed
    }

    /// Like `of`, but takes them out of the object, which is to be written again.
    pub fn taken(object: &mut Value) -> ManagedFields {
        let mut managed = ManagedFields::default();
        let list = object.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields")).map(Value::take);
        let Some(Value::Array(list)) = list else { return managed };
        for mut entry in list {
            let fields = entry.get_mut("fieldsV1").map_or(Value::Null, Value::take);
            if let Some((id, entry)) = read(&entry, |_| None) {
                managed.set(id, ManagedFieldsEntry { fields: OwnedFields::Written(fields), ..entry });
            }
        }
        managed
    }

    /// The managers in the JSON of a stored object's `metadata.managedFields`; none for an empty text.
    pub fn read_back(text: &str) -> ManagedFields {
        let mut managed = ManagedFields::default();
        for written in serde_json::from_str::<Vec<Written<'_>>>(text).unwrap_or_default() {
            let manager = FieldManager {
                name: written.manager,
                subresource: written.subresource,
                api_version: written.api_version,
            };
            let operation =
                if written.operation == "Apply" { ManagerOperation::Apply } else { ManagerOperation::Update };
            let id = ManagerId::new(&manager, operation);
            let fields = OwnedFields::Text(written.fields_v1.get().to_owned());
            managed.set(id, ManagedFieldsEntry { api_version: manager.api_version, time: written.time, fields });
        }
        managed
    }

    /// The managers that a client states in an object; `None` if it states none, or malformed ones.
    pub fn stated_by(object: &Value) -> Option<ManagedFields> {
        let list = object["metadata"]["managedFields"].as_array().filter(|list| !list.is_empty())?;
        if let [Value::Object(only)] = list.as_slice()
            && only.is_empty()
        {
            return Some(ManagedFields::default());
        }
        let entries: Option<BTreeMap<ManagerId, ManagedFieldsEntry>> = list
            .iter()
            .map(|entry| read(entry, |fields| FieldSet::from_value(fields).map(OwnedFields::Read)))
            .collect();
        Some(ManagedFields { entries: entries? })
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Managers that own no fields are not kept.
    pub fn set(&mut self, id: ManagerId, entry: ManagedFieldsEntry) {
        if !entry.fields.is_empty() {
            self.entries.insert(id, entry);
        }
    }

    pub fn take(&mut self, id: &ManagerId) -> Option<ManagedFieldsEntry> {
        self.entries.remove(id)
    }

    pub fn take_from_all(&mut self, fields: &FieldSet) {
        if fields.is_empty() {
            return;
        }
        for entry in self.entries.values_mut() {
            entry.fields.remove(fields);
        }
        self.entries.retain(|_, entry| !entry.fields.is_empty());
    }

    pub fn all_fields(&self) -> FieldSet {
        let mut all = FieldSet::default();
        self.entries.values().for_each(|entry| all.add(entry.fields.to_set().into_owned()));
        all
    }

    pub fn conflicts(&self, touched: &FieldSet) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        for (id, entry) in self.entries.iter().filter(|(id, _)| id.manager != YIELDING_MANAGER) {
            for field in entry.fields.to_set().intersection(touched).paths() {
                conflicts.push(Conflict { manager: manager_text(id), manager_name: id.manager.to_string(), field });
            }
        }
        conflicts.sort_by(|a, b| (&a.manager, &a.field).cmp(&(&b.manager, &b.field)));
        conflicts
    }

    /// Enforces `UPDATE_MANAGERS_MAX`.
    pub fn forget_ancient(&mut self) {
        let mut updates: Vec<(Option<Timestamp>, ManagerId)> = self
            .entries
            .iter()
            .filter(|(id, _)| id.operation == ManagerOperation::Update)
            .map(|(id, entry)| (entry.time, id.clone()))
            .collect();
        if updates.len() <= UPDATE_MANAGERS_MAX {
            return;
        }
        updates.sort();
        // One more than the excess is removed, because `ancient-changes` takes an entry itself.
        let n_ancient = updates.len() - UPDATE_MANAGERS_MAX + 1;
        for (_, id) in updates.into_iter().take(n_ancient) {
            let Some(entry) = self.entries.remove(&id) else { continue };
            let id = ManagerId { manager: "ancient-changes".to_owned(), subresource: String::new(), ..id };
            match self.entries.get_mut(&id) {
                Some(ancient) => {
                    let all = ancient.fields.to_set().into_owned().with(entry.fields.into_set());
                    ancient.fields = OwnedFields::Read(all);
                    ancient.time = ancient.time.max(entry.time);
                }
                None => drop(self.entries.insert(id, entry)),
            }
        }
    }

    /// Writes the entries in Kubernetes' order: by operation, time, manager, version and subresource.
    pub fn write(self, object: &mut Value) {
        let Some(object) = object.as_object_mut() else { return };
        let metadata = object.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
        let Some(metadata) = metadata.as_object_mut() else { return };
        if self.entries.is_empty() {
            metadata.remove("managedFields");
            return;
        }
        let entries = self.in_order().into_iter().map(|(id, entry)| {
            let mut written = Map::new();
            let mut say = |field: &str, value: Value| drop(written.insert(field.to_owned(), value));
            say("manager", id.manager.into());
            say("operation", id.operation.name().into());
            say("apiVersion", entry.api_version.into());
            say("fieldsType", "FieldsV1".into());
            say("fieldsV1", entry.fields.into_value());
            if let Some(at) = entry.time {
                say("time", time::rfc3339(at).into());
            }
            if !id.subresource.is_empty() {
                say("subresource", id.subresource.into());
            }
            Value::Object(written)
        });
        metadata.insert("managedFields".to_owned(), entries.collect());
    }

    /// The JSON that `write` would put into the object; empty if there are no managers.
    pub fn written(self) -> String {
        if self.entries.is_empty() {
            return String::new();
        }
        // Field names are sorted, as in all stored objects.
        fn say(out: &mut Vec<u8>, field: &str, value: &str) {
            out.extend_from_slice(field.as_bytes());
            write_string(out, value);
        }
        let mut out = Vec::with_capacity(512);
        out.push(b'[');
        let mut first = true;
        for (id, entry) in self.in_order() {
            separate(&mut out, &mut first);
            say(&mut out, r#"{"apiVersion":"#, &entry.api_version);
            out.extend_from_slice(br#","fieldsType":"FieldsV1","fieldsV1":"#);
            entry.fields.write(&mut out);
            say(&mut out, r#","manager":"#, &id.manager);
            say(&mut out, r#","operation":"#, id.operation.name());
            if !id.subresource.is_empty() {
                say(&mut out, r#","subresource":"#, &id.subresource);
            }
            if let Some(at) = entry.time {
                say(&mut out, r#","time":"#, &time::rfc3339(at));
            }
            out.push(b'}');
        }
        out.push(b']');
        String::from_utf8(out).expect("JSON is text")
    }

    fn in_order(self) -> Vec<(ManagerId, ManagedFieldsEntry)> {
        let mut entries: Vec<(ManagerId, ManagedFieldsEntry)> = self.entries.into_iter().collect();
        entries.sort_by(|(one, its), (other, theirs)| {
            let order =
                |id: &ManagerId, entry: &ManagedFieldsEntry| (id.operation, entry.time.map(Timestamp::as_second));
            let then = |id: &ManagerId, entry: &ManagedFieldsEntry| {
                [&id.manager, &entry.api_version, &id.subresource].map(String::clone)
            };
            order(one, its).cmp(&order(other, theirs)).then_with(|| then(one, its).cmp(&then(other, theirs)))
        });
        entries
    }
}

/// An entry as `ManagedFields::written` writes it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Written<'t> {
    api_version: String,
    #[serde(borrow, rename = "fieldsV1")]
    fields_v1: &'t RawValue,
    manager: String,
    operation: &'t str,
    #[serde(default)]
    subresource: String,
    time: Option<Timestamp>,
}

fn read(entry: &Value, fields: impl Fn(&Value) -> Option<OwnedFields>) -> Option<(ManagerId, ManagedFieldsEntry)> {
    let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
    let operation = match entry["operation"].as_str()? {
        "Apply" => ManagerOperation::Apply,
        "Update" => ManagerOperation::Update,
        _ => return None,
    };
    if entry["fieldsType"].as_str().is_some_and(|fields_type| fields_type != "FieldsV1") {
        return None;
    }
    let manager =
        FieldManager { name: text("manager"), subresource: text("subresource"), api_version: text("apiVersion") };
    let id = ManagerId::new(&manager, operation);
    let fields = match &entry["fieldsV1"] {
        Value::Null => OwnedFields::Read(FieldSet::default()),
        written => fields(written)?,
    };
    let time = entry["time"].as_str().and_then(|time| time.parse().ok());
    Some((id, ManagedFieldsEntry { api_version: manager.api_version, time, fields }))
}

/// A manager as messages show it: `"kubectl" with subresource "status" using apps/v1`.
fn manager_text(id: &ManagerId) -> String {
    let mut out = format!("{:?}", id.manager);
    if !id.subresource.is_empty() {
        write!(out, " with subresource {:?}", id.subresource).expect("writing to a String cannot fail");
    }
    if id.operation == ManagerOperation::Update {
        write!(out, " using {}", id.api_version).expect("writing to a String cannot fail");
    }
    out
}

pub fn conflict_message(conflicts: &[Conflict]) -> String {
    if let [only] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {}: {}", only.manager, only.field);
    }
    let mut by_manager: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for conflict in conflicts {
        by_manager.entry(&conflict.manager).or_default().push(&conflict.field);
    }
    let told: Vec<String> = by_manager
        .into_iter()
        .map(|(manager, fields)| format!("conflicts with {manager}:\n- {}", fields.join("\n- ")))
        .collect();
    format!("Apply failed with {} conflicts: {}", conflicts.len(), told.join("\n"))
}
