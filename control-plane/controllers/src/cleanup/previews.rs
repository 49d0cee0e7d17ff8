//! Deletes a preview when it expires, and when its parent is deleted or no longer allows previews.
//!
//! A preview has the parent's variables and data only by that consent, and its password and its users are the parent's.

use copepod_api::{
    Key, Plan, Timestamp, User,
    previews::{DOMAIN_ANNOTATION, PreviewMark},
    resource::NAMESPACES,
    time::rfc3339,
};
use copepod_store::{View, WatchEvent, previews::preview_domain};

use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "preview-expiry-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.previews().map(|(key, _)| key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let changed = &event.object.key;
    if changed.resource != NAMESPACES {
        return Vec::new();
    }
    if PreviewMark::of(&event.object.meta).is_some() {
        return vec![changed.clone()];
    }

    let mut states = event.previous.iter().chain([&event.object]);
    if !states.any(|state| state.meta.annotations.contains_key(DOMAIN_ANNOTATION)) {
        return Vec::new();
    }
    view.previews().filter(|(_, mark)| mark.parent == changed.name()).map(|(key, _)| key.clone()).collect()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(namespace) = view.object(key).filter(|namespace| !namespace.meta.is_terminating()) else { return plan };

    // The server writes an expiry with each mark. A namespace that has only the label is nothing to delete.
    let Some(PreviewMark { parent, expires_at: Some(expires_at), .. }) = PreviewMark::of(&namespace.meta) else {
        return plan;
    };

    if preview_domain(view, parent).is_none() {
        plan.because(format!("the namespace {parent} no longer allows previews"));
    } else if expires_at <= now {
        plan.because(format!("the preview expired at {}", rfc3339(expires_at)));
    } else {
        plan.requeue_at(expires_at);
        return plan;
    }

    // A renewal that is committed first makes this fail.
    plan.push(requests::delete_unchanged(&User::system("system:controller:preview-expiry"), namespace));
    plan
}

#[cfg(test)]
mod tests {
    use copepod_api::previews::{EXPIRY_ANNOTATION, PARENT_LABEL};
    use serde_json::json;

    use super::*;
    use crate::fixture::ControllerFixture;

    const PREVIEW: &str = "namespaces default-pr-1";

    /// Returns a cluster with a preview that expires in a minute.
    fn world() -> ControllerFixture {
        let mut world = ControllerFixture::read("configmap a");
        world.edit("namespaces default", |it| it["metadata"]["annotations"] = json!({DOMAIN_ANNOTATION: "p.test"}));
        let annotations = json!({EXPIRY_ANNOTATION: rfc3339(crate::time::after(world.now, 60))});
        let metadata = json!({"labels": {PARENT_LABEL: "default"}, "annotations": annotations});
        world.create("", "namespaces", "Namespace", "", "default-pr-1", json!({"metadata": metadata}));
        world
    }

    fn is_deleted(world: &ControllerFixture) -> bool {
        world.print(&world.plan(&CONTROLLER, PREVIEW)).starts_with("delete namespace default-pr-1")
    }

    #[test]
    fn a_preview_is_deleted_at_its_expiry() {
        let mut world = world();
        assert_eq!(all(&world.view), [world.key(PREVIEW)]);
        assert_eq!(world.plan(&CONTROLLER, PREVIEW).requeue_at, Some(crate::time::after(world.now, 60)));

        world.wait(59);
        assert!(!is_deleted(&world));
        world.wait(1);
        assert!(is_deleted(&world));
    }

    #[test]
    fn a_preview_ends_with_the_consent_of_its_parent() {
        let mut withdrawn = world();
        let woken = withdrawn.woken(&CONTROLLER, "namespaces default", |it| it["metadata"]["annotations"] = json!({}));
        assert_eq!(woken, [withdrawn.key(PREVIEW)]);
        assert!(is_deleted(&withdrawn));

        let mut deleted = world();
        deleted.close("default");
        assert!(is_deleted(&deleted));
    }
}
