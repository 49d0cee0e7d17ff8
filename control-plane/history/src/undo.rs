//! Works out the requests that take a transaction back. They are ordinary requests, with preconditions.
//!
//! The client sends them as a transaction of its own. They are derived from the history, where each server records
//! every changed object as it was before.

mod helm;
mod namespaces;
mod releases;
mod set_claims;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Resource, Revision, Status, StatusResult,
    config_copies::PINS,
    group_version,
    json::set_field,
    keep_first,
    releases::is_record,
    resource::{self, JOBS},
};
use serde::Serialize;
use serde_json::{Value, json};
use set_claims::{ClaimLoss, LaterClaimChanges};

use crate::{
    FieldChange, ObjectState, PastChange, PastChangeKind, PastPoint, PastReader, PastTxn, changed_fields,
    fields::{desired_state, differences, revert},
    share_of,
};

/// Conflicts that a refusal names.
const CONFLICTS_MAX: usize = 20;

/// A wrong transaction number is often the number of a release.
const NUMBER_ADVICE: &str =
    "pass a number from `copepod history`, or return to a release with `copepod rollback --to NUMBER`";

const DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");

pub struct UndoStep {
    pub key: Key,
    /// The version of its kind that the action is written in.
    pub version: String,
    pub action: UndoAction,
    /// What a patch changes.
    pub fields: Vec<FieldChange>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum UndoAction {
    Create(Value),
    JsonPatch(Value),
    Delete { uid: Value },
}

/// What has happened since the transaction.
#[derive(Default)]
struct Since {
    /// The last transaction of a client on each object, in words.
    last: BTreeMap<Key, String>,
    /// Namespaces and definitions in which clients have made objects that are still there.
    filled: BTreeSet<Key>,
    claims: LaterClaimChanges,
}

impl Since {
    fn add(&mut self, past: &PastReader, txn: PastTxn) {
        let told = format!(" by {} in transaction {}", txn.user, txn.revision);

        // What happened to the claims of a later namespace with the same name is no consequence of the transaction.
        for change in txn.changes.iter().filter(|it| it.key.resource == resource::NAMESPACES) {
            if change.kind == PastChangeKind::Created {
                self.claims.retain(|claim, _| claim.namespace() != change.key.name());
            }
        }

        if txn.is_system {
            for change in txn.changes.into_iter().filter(|it| it.key.resource == resource::PERSISTENT_VOLUME_CLAIMS) {
                self.claims.entry(change.key.clone()).or_default().push(change);
            }
            return;
        }
        for PastChange { key, kind, .. } in txn.changes.into_iter().filter(|change| !is_record(&change.key)) {
            if kind == PastChangeKind::Created && past.view.object(&key).is_some() {
                self.filled.insert(Key::new(resource::NAMESPACES, "", key.name.namespace.clone()));
                self.filled.insert(Key::new(DEFINITIONS, "", key.resource.to_string()));
            }
            self.last.entry(key).or_insert_with(|| told.clone());
        }
    }
}

/// The transaction that has this revision, and the steps that undo it, in their order.
pub fn undo(
    past: &PastReader,
    revision: Revision,
    may_read: &dyn Fn(&PastChange) -> bool,
) -> StatusResult<(PastTxn, Vec<UndoStep>)> {
    let before = PastPoint::After(Revision(revision.0.saturating_sub(1)));
    past.check_has_all(before, |_| false)?;
    let unknown = || {
        let why = match past.check_has_all(before, |_| true) {
            Ok(()) => "",
            Err(_) => ", or has removed it to keep its namespace within its share",
        };
        let why = format!("the history has no transaction {revision} that you may read{why}; {NUMBER_ADVICE}");
        Status::new(404, "NotFound", why)
    };
    let (mut since, mut transactions) = (Since::default(), past.transactions(|_| true));
    let txn = loop {
        match transactions.next().transpose()? {
            Some(txn) if txn.first > revision => since.add(past, txn),
            Some(txn) if txn.revision == revision && txn.changes.iter().any(may_read) => break txn,
            _ => return Err(unknown()),
        }
    };
    // Undoing the creation of a definition deletes objects in all namespaces.
    let concerns = |namespace: &str| {
        txn.is_partial || txn.changes.iter().any(|it| it.key.resource == DEFINITIONS || share_of(&it.key) == namespace)
    };
    past.check_has_all(before, concerns)?;
    let stays = |change: &PastChange| is_record(&change.key) || releases::is_moved_tag(change, &txn);
    if !txn.changes.iter().all(|change| stays(change) || may_read(change)) {
        let why = format!(
            "transaction {revision} also changed objects that you have no permission to read, so you cannot undo it"
        );
        return Err(Status::new(403, "Forbidden", why));
    }
    for change in &txn.changes {
        if let Some(instead) = instead_of_restoring_access(change)? {
            let why = format!("undoing transaction {revision} could restore access that was withdrawn; {instead}");
            return Err(Status::new(403, "Forbidden", why));
        }
    }
    helm::check(&txn)?;

    let mut plan = UndoPlan::default();
    // Deletions follow the creations that they needed, so what is made anew comes in the right order as well.
    for change in txn.changes.iter().rev() {
        if stays(change) || releases::is_migration(change)? {
            let mark = releases::mark(past, change, &txn)?.filter(|_| may_read(change));
            plan.marks.extend(mark.map(|patch| UndoStep {
                key: change.key.clone(),
                version: "v1".to_owned(),
                action: UndoAction::JsonPatch(patch),
                fields: Vec::new(),
            }));
            continue;
        }
        for loss in set_claims::losses(past, change, &since.claims)? {
            plan.add_loss(past, loss, &txn, &since, may_read)?;
        }
        plan.add(past, change, &since)?;
        plan.add_contents(past, change, &txn, &since, may_read)?;
    }

    // Controllers would repeat their other changes, but what they deleted may be worth restoring.
    if txn.is_system && txn.changes.iter().all(|change| change.kind != PastChangeKind::Deleted) {
        let why = format!("transaction {revision} was made by the cluster itself; {NUMBER_ADVICE}");
        return Err(Status::new(409, "NotUndoable", why));
    }
    Ok((txn, plan.into_steps(revision)?))
}

#[derive(Default)]
struct UndoPlan {
    steps: Vec<UndoStep>,
    /// The steps for Releases.
    marks: Vec<UndoStep>,
    conflicts: Vec<String>,
    /// Whether undoing a client's later transaction would resolve a conflict.
    has_later_changes: bool,
}

impl UndoPlan {
    fn add(&mut self, past: &PastReader, change: &PastChange, since: &Since) -> StatusResult<()> {
        let key = &change.key;
        let current = ObjectState::live(&past.view, key).read()?;
        let is_going = past.view.object(key).is_some_and(|it| it.meta.is_terminating());
        let of_claim = volumes::step(past, change, current.as_ref(), since.last.get(key).map(String::as_str))?;
        match of_claim.map_or_else(|| step(change, current, since), |step| Ok(step.map(Some)))? {
            Ok(Some(mut step)) => {
                self.steps.extend(rebind(past, change, &mut step)?);
                self.steps.push(step);
            }
            Ok(None) => (),
            Err(why) => {
                let only_waits = is_going && change.kind == PastChangeKind::Deleted;
                self.has_later_changes |= !only_waits && (since.last.contains_key(key) || since.filled.contains(key));
                self.add_conflict(key, &why);
            }
        }
        Ok(())
    }

    fn add_loss(
        &mut self,
        past: &PastReader,
        loss: ClaimLoss<'_>,
        txn: &PastTxn,
        since: &Since,
        may_read: &dyn Fn(&PastChange) -> bool,
    ) -> StatusResult<()> {
        let key = match &loss {
            ClaimLoss::Imminent(key) => key,
            ClaimLoss::Deleted(deletion) => &deletion.key,
        };
        // The claim may have a step already, for the transaction's own change of it or of its namespace.
        if txn.changes.iter().any(|change| change.key == *key) || self.steps.iter().any(|step| step.key == *key) {
            return Ok(());
        }
        match &loss {
            ClaimLoss::Imminent(_) => {
                self.add_conflict(key, "its StatefulSet's retention policy is deleting it; try again when it is gone");
                Ok(())
            }
            ClaimLoss::Deleted(deletion) if may_read(deletion) => self.add(past, deletion, since),
            ClaimLoss::Deleted(_) => Err(unreadable_claims(txn)),
        }
    }

    /// Adds the steps for the PVCs of a namespace that `change` has deleted. They follow the namespace's own step.
    fn add_contents(
        &mut self,
        past: &PastReader,
        change: &PastChange,
        txn: &PastTxn,
        since: &Since,
        may_read: &dyn Fn(&PastChange) -> bool,
    ) -> StatusResult<()> {
        let deletions = namespaces::deleted_claims(past, change, txn, &since.claims)?;
        if !deletions.iter().all(|deletion| may_read(deletion)) {
            return Err(unreadable_claims(txn));
        }
        namespaces::inherit(past, &change.key, &deletions, &mut self.steps)?;

        for deletion in deletions.into_iter().filter(|it| txn.changes.iter().all(|own| own.key != it.key)) {
            if past.view.object(&deletion.key).is_some() {
                self.add(past, deletion, since)?;
                continue;
            }

            // Its owners are gone, so the garbage collector would delete it again.
            let mut claim = as_new(&deletion.key, deletion.before.read()?.unwrap_or_default());
            remove_fields(&mut claim, "/metadata", &|name| name == "ownerReferences");

            let action = UndoAction::Create(claim);
            let mut step = UndoStep { key: deletion.key.clone(), version: "v1".to_owned(), action, fields: Vec::new() };
            self.steps.extend(rebind(past, deletion, &mut step)?);
            self.steps.push(step);
        }
        Ok(())
    }

    fn add_conflict(&mut self, key: &Key, why: &str) {
        self.conflicts.push(format!("{} {}: {why}", key.resource, key.name));
    }

    fn into_steps(self, revision: Revision) -> StatusResult<Vec<UndoStep>> {
        let UndoPlan { steps, marks, conflicts, has_later_changes } = self;
        if conflicts.is_empty() {
            return Ok(marks.into_iter().chain(steps).collect());
        }
        let conflicts = keep_first(conflicts, CONFLICTS_MAX);
        let (reason, cause) =
            if has_later_changes { ("Conflict", ", because of later changes") } else { ("NotUndoable", "") };
        let why = format!("transaction {revision} cannot be undone{cause}:\n  {}", conflicts.join("\n  "));
        Err(Status::new(409, reason, why))
    }
}

fn unreadable_claims(txn: &PastTxn) -> Status {
    let why = format!(
        "transaction {} led to the deletion of PVCs that you have no permission to read, so you cannot undo it",
        txn.revision
    );
    Status::new(403, "Forbidden", why)
}

/// What to do instead of undoing a change that may have withdrawn a credential.
fn instead_of_restoring_access(change: &PastChange) -> StatusResult<Option<&'static str>> {
    let is_of = |plural: &'static str| change.key.resource == Resource::known("copepod.io", plural);
    if is_of("revocations") && change.kind != PastChangeKind::Deleted {
        return Ok(Some("to lift a Revocation, delete it"));
    }
    if is_of("users") && change.kind != PastChangeKind::Created {
        return Ok(Some("use `copepod user` instead"));
    }
    if change.key.resource != resource::SECRETS {
        return Ok(None);
    }
    let before = change.before.read()?.unwrap_or_default();
    Ok(match before["type"].as_str() {
        Some("copepod.io/join-token" | "bootstrap.kubernetes.io/token") => Some("create a new token instead"),
        Some("copepod.io/service-account-keys") => Some("use `copepod keys` instead"),
        _ => None,
    })
}

/// An apply after a rollback drops a template's pins of its configuration, and their controller then writes new ones. That
/// is no later change, and the controller also pins the template that the undo brings back.
fn leave_pins(before: &mut Value, after: &Value) {
    let after = &after["spec"]["template"]["metadata"]["annotations"];
    let Some(Value::Object(metadata)) = before.pointer_mut("/spec/template/metadata") else { return };
    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else { return };
    if after[PINS].is_null() && annotations.remove(PINS).is_some() && annotations.is_empty() && after.is_null() {
        metadata.remove("annotations");
    }
}

/// The step for one object, nothing if it is as it was, or the conflict.
fn step(change: &PastChange, current: Option<Value>, since: &Since) -> StatusResult<Result<Option<UndoStep>, String>> {
    let by = since.last.get(&change.key);
    let conflict = |what: &str| Ok(Err(format!("{what}{}", by.map_or("", String::as_str))));
    let step = |object: &Value, action, fields| {
        let version = group_version(object["apiVersion"].as_str().unwrap_or_default()).version;
        Ok(Ok(Some(UndoStep { key: change.key.clone(), version, action, fields })))
    };
    let is_ending = |object: &Value| !object["metadata"]["deletionTimestamp"].is_null();
    let (before, after) = (change.before.read()?, change.after.read()?);
    match (before, current) {
        (None, Some(current)) if !is_ending(&current) => {
            // What controllers have done to it since goes with it.
            let changed = changed_fields(after, Some(current.clone()));
            match changed.first().filter(|_| by.is_some()) {
                Some(field) => conflict(&format!("{} was changed", field.path)),
                None if since.filled.contains(&change.key) => Ok(Err("objects were created in it since".to_owned())),
                None => step(&current, UndoAction::Delete { uid: current["metadata"]["uid"].clone() }, Vec::new()),
            }
        }
        (None, _) => Ok(Ok(None)),
        (Some(before), current) if change.kind == PastChangeKind::Deleted => match current {
            _ if is_controlled(&before) => Ok(Ok(None)),
            None => step(&before, UndoAction::Create(as_new(&change.key, before.clone())), Vec::new()),
            Some(current) if is_ending(&current) => {
                Ok(Err("it is still being deleted; try again when it is gone".to_owned()))
            }
            Some(current) if changed_fields(Some(before), Some(current.clone())).is_empty() => Ok(Ok(None)),
            Some(_) => conflict("it was created again"),
        },
        (Some(before), Some(current)) if !is_ending(&current) => {
            let after = after.unwrap_or_default();
            if let Some(why) = volumes::refusal(&before, &after) {
                return Err(Status::new(403, "Forbidden", why));
            }
            let [mut desired_before, desired_after] = [&before, &after].map(|state| desired_state(state.clone()));
            leave_pins(&mut desired_before, &desired_after);
            let (reverted, conflicts) = revert(Some(&desired_before), Some(&desired_after), Some(&current));
            match (conflicts.as_slice(), reverted) {
                ([], Some(reverted)) if reverted != current => {
                    let patch = patch(&current, &reverted, managed_fields([&before, &after, &current]));
                    step(&current, UndoAction::JsonPatch(patch), changed_fields(Some(current.clone()), Some(reverted)))
                }
                ([], _) => Ok(Ok(None)),
                (fields, _) => conflict(&format!("{} was changed again", fields.join(", "))),
            }
        }
        (Some(_), _) => conflict("it was deleted"),
    }
}

/// For a step that creates a deleted claim again: the step that reserves its retained volume for it. A claim whose
/// provisioned volume is gone asks for a new one instead, and for the files that its node has kept.
fn rebind(past: &PastReader, change: &PastChange, step: &mut UndoStep) -> StatusResult<Option<UndoStep>> {
    let UndoAction::Create(claim) = &mut step.action else { return Ok(None) };
    let name = claim["spec"]["volumeName"].as_str().filter(|_| step.key.resource == resource::PERSISTENT_VOLUME_CLAIMS);
    let Some(key) = name.map(|name| Key::new(resource::PERSISTENT_VOLUMES, "", name)) else { return Ok(None) };
    let before = change.before.read()?.unwrap_or_default();
    let uid = before["metadata"]["uid"].as_str().unwrap_or_default();
    let is_retained = |volume: &Value| {
        volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete" && volume["metadata"]["deletionTimestamp"].is_null()
    };
    let volume = ObjectState::live(&past.view, &key).read()?.filter(is_retained);
    if let Some(current) = volume.as_ref().filter(|volume| volume["spec"]["claimRef"]["uid"] == uid) {
        let mut reserved = current.clone();
        remove_fields(&mut reserved, "/spec/claimRef", &|name| ["uid", "resourceVersion"].contains(&name));
        let action = UndoAction::JsonPatch(patch(current, &reserved, managed_fields([current; 3])));
        let fields = changed_fields(Some(current.clone()), Some(reserved));
        return Ok(Some(UndoStep { key, version: "v1".to_owned(), action, fields }));
    }
    let is_bound_by_controller = !claim["metadata"]["annotations"]["pv.kubernetes.io/bound-by-controller"].is_null();
    if volume.is_none() && (is_bound_by_controller || key.name() == format!("pvc-{uid}")) {
        remove_fields(claim, "/spec", &|name| name == "volumeName");
        remove_fields(claim, "/metadata/annotations", &|name| {
            name.starts_with("pv.kubernetes.io/") || name.ends_with("/selected-node")
        });
        volumes::ask_for_previous_files(past, &before, claim);
    }
    Ok(None)
}

fn remove_fields(object: &mut Value, pointer: &str, is_removed: &dyn Fn(&str) -> bool) {
    if let Some(Value::Object(fields)) = object.pointer_mut(pointer) {
        fields.retain(|name, _| !is_removed(name));
    }
}

/// Its controller makes it again, if it is wanted. A StatefulSet would do that too, but without the claim's files.
fn is_controlled(object: &Value) -> bool {
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    owners.any(|owner| owner["controller"] == true) && set_claims::owner(object).is_none()
}

/// A patch that fails if one of its fields has changed meanwhile. A status may change.
fn patch(current: &Value, reverted: &Value, managed_fields: Vec<Value>) -> Value {
    let mut operations = vec![json!({"op": "test", "path": "/metadata/uid", "value": current["metadata"]["uid"]})];
    for FieldChange { pointer, before, after, .. } in differences(current, reverted) {
        let operation = if before.is_some() { "replace" } else { "add" };
        operations.extend(before.map(|value| json!({"op": "test", "path": pointer, "value": value})));
        operations.push(match after {
            Some(value) => json!({"op": operation, "path": pointer, "value": value}),
            None => json!({"op": "remove", "path": pointer}),
        });
    }
    operations.push(json!({"op": "add", "path": "/metadata/managedFields", "value": managed_fields}));
    operations.into()
}

/// Gives fields back to the managers that had them, so that the next apply meets no conflict.
fn managed_fields(states: [&Value; 3]) -> Vec<Value> {
    let states = states.map(|object| {
        let id = |entry: &Value| ["manager", "operation", "subresource"].map(|field| entry[field].to_string());
        let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
        entries.map(|entry| (id(entry), entry)).collect_map::<BTreeMap<_, _>>()
    });
    let ids: BTreeSet<_> = states.iter().flat_map(BTreeMap::keys).collect();
    let entry = |id| {
        let [before, after, current] = states.each_ref().map(|entries| entries.get(id).copied());
        let mut entry = current.or(before)?.clone();
        if entry["subresource"] == "status" {
            return current.cloned();
        }
        let [before, after, current] = [before, after, current].map(|entry| entry?.get("fieldsV1"));
        set_field(&mut entry, ["fieldsV1"], revert(before, after, current).0?);
        Some(entry)
    };
    ids.into_iter().filter_map(entry).collect()
}

/// A deleted object without what belonged to its former life.
fn as_new(key: &Key, mut object: Value) -> Value {
    const OF_LIFE: [&str; 5] =
        ["uid", "resourceVersion", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"];
    let has_generated_selector = key.resource == JOBS && object["spec"]["manualSelector"] != true;
    let has_token = key.resource == resource::SECRETS && object["type"] == "kubernetes.io/service-account-token";
    let is_of_set = set_claims::owner(&object).is_some();
    let mut remove = |pointer: &str, is_removed: &dyn Fn(&str) -> bool| remove_fields(&mut object, pointer, is_removed);
    remove("", &|name| name == "status");
    remove("/metadata", &|name| OF_LIFE.contains(&name));
    if is_of_set {
        // With an owner that is gone, it would be deleted again. Its set gives it the owners that the policy requires.
        remove("/metadata", &|name| name == "ownerReferences");
    }
    if has_token {
        // The deletion revoked its token. The controller issues a new one.
        remove("/data", &|name| name == "token");
        remove("/metadata/annotations", &|name| name == "kubernetes.io/service-account.uid");
    }
    if has_generated_selector {
        remove("/spec", &|name| name == "selector");
        for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
            remove(labels, &|name| name.ends_with("controller-uid"));
        }
    }
    object
}
