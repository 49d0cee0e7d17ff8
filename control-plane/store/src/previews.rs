//! Finds the data with which a PVC of a preview begins: that of the parent's PVC with the same name.
//!
//! The source follows from the preview's mark and the PVC's name, so no manifest can choose another one. Admission, the
//! scheduler and the binder all ask here, and therefore agree that such a PVC never begins empty.

use std::sync::Arc;

use copepod_api::{
    Key, Object, persistent_volumes,
    previews::DOMAIN_ANNOTATION,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    volume_state::{ClaimMarks, VolumeMarks},
};

use crate::{deleted_claims::begins_empty, view::View};

/// What a PVC of a parent has for previews.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParentData {
    /// No pod has used it yet.
    Unused,
    Directory {
        node: String,
        handle: String,
    },
    /// It may have data, which cannot be copied for this reason.
    Unavailable(String),
}

/// Returns the domain of a namespace's previews, if it allows them.
pub fn preview_domain<'v>(view: &'v View, parent: &str) -> Option<&'v str> {
    let namespace = view.object(&Key::new(NAMESPACES, "", parent)).filter(|it| !it.meta.is_terminating())?;
    namespace.meta.annotations.get(DOMAIN_ANNOTATION)
}

/// Returns the parent's PVC with this name, if `namespace` is a preview. The PVC of a pod has no data to pass on.
pub fn parent_claim<'v>(view: &'v View, namespace: &str, name: &str) -> Option<&'v Arc<Object>> {
    let claim = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, view.preview(namespace)?.parent, name))?;
    claim.meta.controller().is_none_or(|owner| owner.kind != "Pod").then_some(claim)
}

/// Returns the data for an unbound PVC, or `None` if it is an ordinary PVC. It never returns `Unused`.
pub fn data_to_copy(view: &View, namespace: &str, name: &str) -> Option<ParentData> {
    let data = ParentData::of(view, parent_claim(view, namespace, name)?);
    (data != ParentData::Unused).then_some(data)
}

impl ParentData {
    pub fn of(view: &View, claim: &Object) -> ParentData {
        let key = &claim.key;
        let unavailable = |why: &str| ParentData::Unavailable(format!("the PVC {} {why}", key.name));
        if preview_domain(view, key.namespace()).is_none() {
            return unavailable("is in a namespace that no longer allows previews");
        }
        if claim.meta.is_terminating() {
            return unavailable("is being deleted; apply again when it is gone");
        }

        let marks = ClaimMarks::of(claim);
        if marks.is_restoring() || marks.adopts.is_some() {
            return unavailable("is waiting for its data; apply again when it has it");
        }

        let Some(volume) = view.bound_volume(key.namespace(), key.name()) else {
            if begins_empty(claim.value()) {
                return ParentData::Unused;
            }
            return unavailable("is not bound to its volume; apply again when it is");
        };
        match volume.spec.as_ref().and_then(persistent_volumes::local) {
            None => unavailable("is not a local volume; to begin empty, give the preview's volume another name"),
            Some(_) if VolumeMarks::of(&volume).created == Some(false) => ParentData::Unused,
            Some((node, handle)) => ParentData::Directory { node: node.to_owned(), handle: handle.to_owned() },
        }
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Revision, Timestamp,
        previews::PreviewCopyState,
        resource::PODS,
        rollouts::{verdict::RolloutOutlook, workloads::judge},
    };
    use serde_json::json;

    use super::*;

    #[test]
    fn an_apply_waits_for_a_copy_and_fails_with_it() {
        let key = Key::new(PODS, "preview", "db");
        let verdict = |state: PreviewCopyState| {
            let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
            let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable"});
            let pod = json!({
                "metadata": {"name": "db"}, "spec": {"containers": [], "volumes": volumes},
                "status": {"phase": "Pending", "conditions": [condition]},
            });
            let claim = json!({
                "metadata": {"name": "data"}, "spec": {"storageClassName": "local"},
                "status": {"conditions": [state.condition()]},
            });

            let objects = [(key.clone(), pod), (Key::new(PERSISTENT_VOLUME_CLAIMS, "preview", "data"), claim)];
            let objects =
                objects.map(|(key, it)| Object::store(key, &EncodedObject::encode(&it), Revision(1)).unwrap());
            let view = View::restore(Revision(1), Timestamp::UNIX_EPOCH, objects);
            judge(&view, &key, view.at()).unwrap()
        };

        assert_eq!(verdict(PreviewCopyState::Running).outlook, RolloutOutlook::Waits);
        let failed = verdict(PreviewCopyState::Failed("the disk is full".to_owned()));
        assert!(failed.has_failed() && failed.reason == "PVC data: the disk is full", "{failed}");
    }
}
