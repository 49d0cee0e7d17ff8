//! Removes the images of deleted previews at once. Their deletion cannot be undone, so they need no grace period.
//!
//! A preview that was deleted while the agent was down is left to the ordinary sweep.

use std::collections::BTreeMap;

use copepod_api::previews::PARENT_LABEL;
use copepod_assignments::NodeView;
use copepod_images::PushedBlobs;
use k8s_openapi::api::core::v1::Namespace;

use super::NodePushedImages;

/// The UID of each preview's namespace, by its name.
#[derive(Default)]
pub(super) struct KnownPreviews(BTreeMap<String, String>);

impl KnownPreviews {
    fn of(view: &NodeView) -> KnownPreviews {
        let previews = view.all::<Namespace>().filter_map(|(place, namespace)| {
            namespace.metadata.labels.as_ref()?.get(PARENT_LABEL)?;
            Some((place.name.to_string(), namespace.metadata.uid.clone()?))
        });
        KnownPreviews(previews.collect())
    }

    /// Returns whether one of the previews has been deleted.
    pub(super) fn is_outdated(&self, view: &NodeView) -> bool {
        self.0.keys().any(|name| is_deleted(view, name))
    }
}

impl NodePushedImages {
    /// Removes the images of the known previews that are gone, and brings `known` up to date.
    pub(super) async fn remove_deleted_previews(&self, known: &mut KnownPreviews) {
        let previous = std::mem::replace(known, KnownPreviews::of(&self.view.current()));

        for (name, uid) in previous.0 {
            if !is_deleted(&self.view.current(), &name) || !PushedBlobs::exist_in(&self.store_dir) {
                continue;
            }

            let namespace = name.clone();
            if let Err(error) = self.with_blobs(move |blobs| blobs.remove_namespace(&name, &uid)).await {
                tracing::warn!(namespace, %error, "failed to remove the images of a deleted preview; they are removed later");
            }
        }
    }
}

fn is_deleted(view: &NodeView, namespace: &str) -> bool {
    view.get::<Namespace>("", namespace).is_none()
}
