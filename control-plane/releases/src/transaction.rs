//! Turns a client's transaction into writes: it records the project of each manifest, and adds what pruning deletes.

mod apply_sets;
mod ownership;

use std::collections::BTreeSet;

use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, User, WriteOptions,
    json::at,
    releases::ReleaseOrder,
    request::{DeletionPropagation, FieldValidation, TxnPurpose, refusals::combine_refusals},
    transactions::{ApplyCause, ApplyRequest, ObjectPlace, PruneRequest, TxnAction, TxnObject},
    validation::names,
};
use copepod_store::View;
use ownership::{ApplyOrigin, restored_project};
pub use ownership::{FROM_BACKUP_ANNOTATION, ForeignWrite};
use serde_json::Value;

/// The length of the name of a set or a source. A path fits.
const NAME_BYTES_MAX: usize = 512;

/// The writes of a transaction, which are not authorized yet.
pub struct TxnWrites {
    /// One for each object, and then those that prune.
    pub requests: Vec<Request>,
    /// Members that are not pruned, because data would go with them.
    pub kept: Vec<Key>,
    /// The release that the writes are to become.
    pub order: Option<ReleaseOrder>,
    /// The writes to objects of other projects, with the index of each request.
    pub foreign: Vec<(usize, ForeignWrite)>,
    /// The objects whose manifests come from a backup. Their requests no longer have the annotation that says so.
    pub restored: BTreeSet<Key>,
}

impl TxnWrites {
    /// Only objects that the user `may_read` are pruned.
    pub fn of(
        mut txn: ApplyRequest,
        user: &User,
        view: &View,
        may_read: &dyn Fn(&Key) -> bool,
    ) -> StatusResult<TxnWrites> {
        txn.purpose.get_or_insert_with(|| TxnPurpose::Apply("".into()));
        let changes_variables = txn.cause == Some(ApplyCause::Variables);
        let mut order = txn.release.take();
        if let Some(order) = order.as_mut().filter(|order| order.partial)
            && let Some(project) = restored_project(txn.objects.iter().filter_map(applied_manifest))?
        {
            order.project = project;
        }

        check(&txn)?;
        let restored = restored_keys(&txn);
        let mut foreign = mark_manifests(&mut txn, view, order.as_ref());
        if order.as_ref().is_some_and(|order| order.rollback_to.is_some()) {
            // A rollback skips the objects of other projects, and has its own warnings.
            foreign.clear();
        }

        let ApplyRequest { objects, manager: field_manager, force, dry_run, purpose, set, prune, .. } = txn;
        let options = WriteOptions {
            dry_run,
            field_manager,
            field_validation: FieldValidation::Strict,
            force,
            creation_refused: None,
            purpose,
            changes_variables,
            accepted: Vec::new(),
        };
        let request = |key: Key, version: &str, action| {
            let (namespace, name) = (key.name.namespace, key.name.name);
            let target = RequestTarget {
                resource: key.resource,
                version: version.into(),
                namespace,
                name,
                subresource: "".into(),
            };
            Request { user: user.clone(), target, action, options: options.clone() }
        };
        let deletion = |uid, grace_period: Option<u32>| {
            let options = DeleteOptions {
                uid,
                grace_period_seconds: grace_period.map(i64::from),
                propagation: Some(DeletionPropagation::Background),
                ..DeleteOptions::default()
            };
            RequestAction::Delete { options }
        };
        let mut requests = Vec::with_capacity(objects.len());
        for TxnObject { place, version, action } in objects {
            let key = place.key();
            let action = match action {
                TxnAction::Object(object) => RequestAction::Patch { patch: Patch::Apply(object) },
                TxnAction::Create(object) => RequestAction::Create { object },
                TxnAction::MergePatch(patch) => RequestAction::Patch { patch: Patch::Merge(patch) },
                TxnAction::JsonPatch(patch) => RequestAction::Patch { patch: Patch::Json(patch) },
                TxnAction::Delete { uid, grace_period } => deletion(uid, grace_period),
            };
            requests.push(request(key, &version, action));
        }

        let (Some(set), Some(PruneRequest { keep, all })) = (set, prune) else {
            return Ok(TxnWrites { requests, kept: Vec::new(), order, foreign, restored });
        };
        let named: BTreeSet<Key> =
            requests.iter().map(|it| it.target.key()).chain(keep.into_iter().map(ObjectPlace::key)).collect();
        let (kept, mut pruned): (Vec<_>, Vec<_>) = apply_sets::left_over(view, &set, &named, all, may_read)?
            .into_iter()
            .partition(|member| crate::holds_data(&member.key.resource));

        // An object that stays has no result of its own, so the first one carries the warning.
        let warnings =
            apply_sets::spare(view, &set, order.as_ref(), &mut pruned, &|key| !named.contains(key) && may_read(key));
        foreign.extend(warnings.into_iter().map(|warning| (0, ForeignWrite::Reported(warning))));

        requests.extend(pruned.iter().map(|it| request(it.key.clone(), "", deletion(Some(it.meta.uid.clone()), None))));
        let kept = kept.iter().map(|member| member.key.clone()).collect();
        Ok(TxnWrites { requests, kept, order, foreign, restored })
    }
}

/// Fails if a write collides with another project.
pub fn check_foreign_writes(foreign: &[(usize, ForeignWrite)]) -> StatusResult<()> {
    let refusals = foreign.iter().filter_map(|(index, write)| match write {
        ForeignWrite::Refused(refusal) => Some((*index, refusal.clone())),
        _ => None,
    });
    combine_refusals(refusals.collect())
}

/// Returns the objects whose manifests come from a backup. It must precede `mark_manifests`, which removes the mark.
fn restored_keys(txn: &ApplyRequest) -> BTreeSet<Key> {
    let manifests = txn.objects.iter().filter_map(applied_manifest);
    manifests
        .filter(|(_, manifest)| at(manifest, "metadata.annotations").get(FROM_BACKUP_ANNOTATION).is_some())
        .map(|(key, _)| key)
        .collect()
}

/// Marks the manifests with their project, and checks their pins. Returns the writes that need a warning or a refusal.
fn mark_manifests(txn: &mut ApplyRequest, view: &View, order: Option<&ReleaseOrder>) -> Vec<(usize, ForeignWrite)> {
    let source = &txn.source().unwrap_or_default().to_owned();
    let project = order.map(|order| order.project.as_str());
    let set_source = txn.set_source.as_deref();
    let origin = ApplyOrigin { set: txn.set.as_deref(), set_source, project, source, force: txn.force };

    let mut writes = Vec::new();
    for (index, object) in txn.objects.iter_mut().enumerate() {
        let TxnAction::Object(manifest) = &mut object.action else { continue };
        let key = object.place.clone().key();
        let live = view.object(&key).map(|live| &**live);

        let warnings = crate::images::accept_stated_pins(view, &key, manifest);
        writes.extend(warnings.into_iter().map(|warning| (index, ForeignWrite::Reported(warning))));

        origin.mark(&key, manifest, live);
        if let Some(write) = live.and_then(|live| origin.judge(live, manifest)) {
            writes.push((index, write));
        }
    }
    writes
}

fn check(txn: &ApplyRequest) -> StatusResult<()> {
    let refused = |field: &str, why: &str| Err(Status::bad_request(format!("{field}: {why}")));
    if let Err(why) = names::field_manager(&txn.manager) {
        return refused("manager", &why);
    }
    let source = txn.source();
    for (field, name) in
        [("set", txn.set.as_deref()), ("setSource", txn.set_source.as_deref()), ("purpose.apply", source)]
    {
        if name.is_some_and(|name| name.len() > NAME_BYTES_MAX || name.contains(char::is_control)) {
            return refused(field, &format!("must be at most {NAME_BYTES_MAX} bytes of printable characters"));
        }
    }
    match txn.prune.is_some() && txn.set.as_ref().is_none_or(String::is_empty) {
        true => refused("set", "is required for pruning"),
        false => Ok(()),
    }
}

fn applied_manifest(object: &TxnObject) -> Option<(Key, &Value)> {
    let TxnAction::Object(manifest) = &object.action else { return None };
    Some((object.place.clone().key(), manifest))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(name: &str, annotations: Value) -> TxnObject {
        let place = ObjectPlace {
            group: String::new(),
            plural: "services".into(),
            namespace: "copy".into(),
            name: name.into(),
        };
        let metadata = json!({"name": name, "annotations": annotations});
        let manifest = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata});
        TxnObject { place, version: "v1".into(), action: TxnAction::Object(manifest) }
    }

    #[test]
    fn a_manifest_from_a_backup_is_recorded_although_its_annotation_is_removed() {
        let objects = vec![service("saved", json!({FROM_BACKUP_ANNOTATION: "shop/saved"})), service("new", json!({}))];
        let txn = ApplyRequest { objects, manager: "copepod".into(), ..ApplyRequest::default() };
        let writes = TxnWrites::of(txn, &User::system("admin"), &View::default(), &|_| true).unwrap();

        assert_eq!(writes.restored, BTreeSet::from([writes.requests[0].target.key()]));
        let RequestAction::Patch { patch: Patch::Apply(manifest) } = &writes.requests[0].action else {
            panic!("the request is not an apply");
        };
        assert!(at(manifest, "metadata.annotations").get(FROM_BACKUP_ANNOTATION).is_none());
    }
}
