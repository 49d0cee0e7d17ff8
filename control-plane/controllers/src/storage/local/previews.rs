//! Claims of a preview that begin as a copy of the parent's claims.
//!
//! They are clones, with one difference: an application's volumes must show the same moment. So one transaction creates
//! the volumes of all claims that wait, and one task fills all of them that are on the same node.

use copepod_api::{
    DeleteOptions, Key, Request, TypedObject,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim},
        storage::v1::StorageClass,
    },
    persistent_volumes::{COPY_ERROR_ANNOTATION, PV_PROTECTION_FINALIZER},
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
};
use copepod_store::{
    View, WatchEvent,
    previews::{ParentData, data_to_copy, preview_domain},
};

use super::{
    clones::{CloneProgress, CloneSource, SOURCE_ANNOTATION},
    new_volume, user, volume_name,
};
use crate::requests;

/// Returns the claims of previews that may wait for the claim or the volume of an event.
pub fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    let source = match &object.key.resource {
        resource if *resource == PERSISTENT_VOLUME_CLAIMS => Some(object.key.clone()),
        resource if *resource == PERSISTENT_VOLUMES => {
            object.decoded().ok().and_then(|volume| copepod_api::persistent_volumes::claim_of_volume(&volume))
        }
        _ => None,
    };
    let Some(changed) = source else { return Vec::new() };
    if view.preview(changed.namespace()).is_some() {
        return unbound_claims(view, changed.namespace()).map(|claim| claim.key().clone()).collect();
    }
    if preview_domain(view, changed.namespace()).is_none() {
        return Vec::new();
    }

    let previews = view.previews().filter(|(_, mark)| mark.parent == changed.namespace());
    previews.map(|(preview, _)| Key::new(PERSISTENT_VOLUME_CLAIMS, preview.name(), changed.name())).collect()
}

/// Returns what an unbound claim waits for. It is `None` if the claim is no such copy, or if its volume is filled.
pub fn progress(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Option<CloneProgress> {
    let key = claim.key();
    view.preview(key.namespace())?;
    let copying = || CloneProgress::Copying("copying the data of the preview's parent".to_owned());

    let Some(volume) = view.get::<PersistentVolume>("", &volume_name(claim.uid())) else {
        if let ParentData::Unavailable(why) = data_to_copy(view, key.namespace(), key.name())? {
            return Some(failed(&why));
        }
        if copy_volume(view, claim).is_none() {
            return Some(failed("its StorageClass does not exist"));
        }

        // Another copy is about to begin again too, and has to share the pause.
        if unbound_claims(view, key.namespace()).any(|other| has_obsolete_volume(view, &other)) {
            return Some(copying());
        }
        let claims = unbound_claims(view, key.namespace());
        return Some(CloneProgress::Write(claims.filter_map(|claim| copy_volume(view, &claim)).collect()));
    };

    // The claim has never had this volume, so it does not protect it.
    if volume.meta().is_terminating() && volume.meta().finalizers().iter().any(|it| it == PV_PROTECTION_FINALIZER) {
        let release = requests::remove_finalizer(&user(), volume.object(), PV_PROTECTION_FINALIZER);
        return Some(CloneProgress::Write(vec![release]));
    }

    volume.meta().annotations.get(SOURCE_ANNOTATION)?;
    if is_clone_within_preview(view, claim) {
        return None;
    }
    if volume.meta().is_terminating() {
        return Some(copying());
    }

    // The parent's volume has moved or gone, so the copy begins again.
    if has_obsolete_volume(view, claim) {
        let deletion = requests::delete(&user(), volume.object(), DeleteOptions::default());
        return Some(CloneProgress::Write(vec![deletion]));
    }
    Some(volume.meta().annotations.get(COPY_ERROR_ANNOTATION).map_or_else(copying, failed))
}

fn unbound_claims<'v>(
    view: &'v View,
    namespace: &'v str,
) -> impl Iterator<Item = TypedObject<PersistentVolumeClaim>> + 'v {
    view.list::<PersistentVolumeClaim>(Some(namespace)).filter(|claim| {
        let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref());
        volume.is_none_or(String::is_empty) && !claim.meta().is_terminating()
    })
}

fn is_clone_within_preview(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> bool {
    claim.spec.as_ref().is_some_and(|spec| spec.data_source_ref.is_some())
        && data_to_copy(view, claim.key().namespace(), claim.key().name()).is_none()
}

/// Returns whether the unfilled volume of a claim is being deleted, or has to be because its source has moved or gone.
fn has_obsolete_volume(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> bool {
    let Some(volume) = view.get::<PersistentVolume>("", &volume_name(claim.uid())) else { return false };
    let Some(source) = volume.meta().annotations.get(SOURCE_ANNOTATION) else { return false };
    if is_clone_within_preview(view, claim) {
        return false;
    }

    let copied =
        CloneSource::of(&volume).map(|own| ParentData::Directory { node: own.node, handle: source.to_owned() });
    volume.meta().is_terminating() || copied != data_to_copy(view, claim.key().namespace(), claim.key().name())
}

fn failed(why: &str) -> CloneProgress {
    CloneProgress::Failed(format!("failed to copy the data of the preview's parent: {why}"))
}

/// Returns the request that creates the volume of an unbound claim, if it needs one for a copy.
fn copy_volume(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Option<Request> {
    let spec = claim.spec.as_ref()?;
    if view.get::<PersistentVolume>("", &volume_name(claim.uid())).is_some() {
        return None;
    }

    let ParentData::Directory { node, handle } = data_to_copy(view, claim.key().namespace(), claim.key().name())?
    else {
        return None;
    };
    let class = view.get::<StorageClass>("", spec.storage_class_name.as_deref()?)?;
    Some(new_volume(view, claim, &class, &node, Some(&handle)))
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        persistent_volumes::{DISPOSABLE_ANNOTATION, LOCAL_PROVISIONER, affinity_to},
        previews::{DOMAIN_ANNOTATION, PARENT_LABEL, PreviewCopyState},
    };
    use serde_json::json;

    use super::*;
    use crate::{
        fixture::ControllerFixture,
        storage::{
            local::{deletions, tasks::LocalTask},
            persistentvolumeclaim::CONTROLLER,
        },
    };

    const PREVIEW: &str = "default-pr-1";

    /// Returns a parent with the volumes `db` and `files` on n1 and `far` on n2, and a preview with these claims.
    fn world(claims: &[&str]) -> ControllerFixture {
        let mut world = ControllerFixture::read("node n1 | node n2");
        world.edit("namespaces default", |it| it["metadata"]["annotations"] = json!({DOMAIN_ANNOTATION: "p.test"}));
        let mark = json!({"metadata": {"labels": {PARENT_LABEL: "default"}}});
        world.create("", "namespaces", "Namespace", "", PREVIEW, mark);
        let class = json!({"provisioner": LOCAL_PROVISIONER, "reclaimPolicy": "Retain"});
        world.create("storage.k8s.io", "storageclasses", "StorageClass", "", "local", class);

        for (name, node) in [("db", "n1"), ("files", "n1"), ("far", "n2")] {
            let claim = json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}});
            world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", name, claim);
            let uid = world.view.get::<PersistentVolumeClaim>("default", name).unwrap().uid().to_owned();
            let spec = json!({
                "csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": name}, "nodeAffinity": affinity_to(node),
                "claimRef": {"namespace": "default", "name": name, "uid": uid},
            });
            world.create("", "persistentvolumes", "PersistentVolume", "", name, json!({"spec": spec}));
        }

        for name in claims {
            let resources = json!({"requests": {"storage": "1Gi"}});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": resources, "storageClassName": "local"});
            world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", PREVIEW, name, json!({"spec": spec}));
        }
        world
    }

    fn reconcile(world: &mut ControllerFixture, name: &str) -> TypedObject<PersistentVolumeClaim> {
        world.apply(&world.plan(&CONTROLLER, &format!("persistentvolumeclaims {PREVIEW}/{name}")));
        world.view.get(PREVIEW, name).unwrap()
    }

    /// Returns each group as its node and its sources.
    fn groups(world: &ControllerFixture) -> Vec<String> {
        let describe = |group: &Vec<LocalTask>| {
            let mut sources = Vec::from_iter(group.iter().filter_map(|task| task.source.as_deref()));
            sources.sort_unstable();
            format!("{}: {}", group[0].node, sources.join(" "))
        };
        let mut groups = Vec::from_iter(LocalTask::groups(&world.view).iter().map(describe));
        groups.sort();
        groups
    }

    fn finish_copies(world: &mut ControllerFixture, failure: Option<&str>) {
        let mut plan = copepod_api::Plan::nothing();
        let tasks = LocalTask::all(&world.view);
        plan.requests.extend(tasks.iter().filter_map(|task| task.finish(&world.view, failure, world.now)));
        world.apply(&plan);
    }

    #[test]
    fn the_volumes_on_one_node_are_copied_together() {
        let mut world = world(&["db", "files", "far", "new"]);
        reconcile(&mut world, "db");
        assert_eq!(groups(&world), ["n1: db files", "n2: far"]);
        assert_eq!(PreviewCopyState::of(&reconcile(&mut world, "new")), None);
    }

    #[test]
    fn a_claim_is_bound_only_after_its_copy_and_leaves_nothing() {
        let mut world = world(&["db"]);
        reconcile(&mut world, "db");
        assert_eq!(PreviewCopyState::of(&reconcile(&mut world, "db")), Some(PreviewCopyState::Running));

        finish_copies(&mut world, Some("the disk is full"));
        let failed = PreviewCopyState::of(&reconcile(&mut world, "db"));
        assert!(
            matches!(&failed, Some(PreviewCopyState::Failed(why)) if why.ends_with("the disk is full")),
            "{failed:?}"
        );
        assert!(world.view.bound_volume(PREVIEW, "db").is_none());

        assert!(groups(&world).is_empty(), "the parent is not paused again");
        let volume = format!("persistentvolumes {}", volume_name(reconcile(&mut world, "db").uid()));
        world.edit(&volume, |it| {
            it["metadata"]["annotations"].as_object_mut().unwrap().remove(COPY_ERROR_ANNOTATION);
        });
        assert_eq!(groups(&world), ["n1: db"]);

        finish_copies(&mut world, None);
        let claim = reconcile(&mut world, "db");
        assert_eq!((PreviewCopyState::of(&claim), groups(&world)), (None, Vec::new()));

        let volume = world.view.bound_volume(PREVIEW, "db").unwrap();
        assert_ne!(CloneSource::of(&volume).unwrap().handle, "db");
        assert!(volume.meta().annotations.contains_key(DISPOSABLE_ANNOTATION));
        assert_eq!(volume.object().value()["spec"]["persistentVolumeReclaimPolicy"], "Delete");
        assert!(deletions::record(&world.view, &claim, world.now).is_none());
    }

    #[test]
    fn copies_follow_their_moved_sources_together() {
        let mut world = world(&["db", "files"]);
        let claims = ["db", "files"].map(|name| reconcile(&mut world, name));
        let [db, files] = claims.each_ref().map(|claim| format!("persistentvolumes {}", volume_name(claim.uid())));
        assert!(LocalTask::all(&world.view).iter().all(|task| !task.holds("db")));

        for claim in &claims {
            let source = format!("persistentvolumes {}", claim.key().name());
            let woken = world.woken(&CONTROLLER, &source, |it| it["spec"]["nodeAffinity"] = json!(affinity_to("n2")));
            assert!(woken.contains(claim.key()));
        }

        // The first volume is gone while the second one is outdated, and then while that is being deleted.
        reconcile(&mut world, "db");
        world.edit(&db, |it| it["metadata"]["finalizers"] = json!([PV_PROTECTION_FINALIZER]));
        reconcile(&mut world, "db");
        reconcile(&mut world, "db");
        assert_eq!(groups(&world), ["n1: files"]);
        reconcile(&mut world, "files");
        reconcile(&mut world, "db");
        assert!(groups(&world).is_empty());

        let woken =
            world.woken(&CONTROLLER, &files, |it| it["metadata"]["finalizers"] = json!([PV_PROTECTION_FINALIZER]));
        assert!(woken.contains(claims[0].key()));
        reconcile(&mut world, "files");
        reconcile(&mut world, "db");
        assert_eq!(groups(&world), ["n2: db files"]);
    }

    #[test]
    fn nothing_is_copied_without_the_consent_of_the_parent() {
        let mut world = world(&["db"]);
        world.edit("namespaces default", |it| it["metadata"]["annotations"] = json!({}));
        assert!(matches!(PreviewCopyState::of(&reconcile(&mut world, "db")), Some(PreviewCopyState::Failed(_))));
        assert!(groups(&world).is_empty());
    }
}
