//! Gives a namespace the pushed images of another one without an upload: for a promotion, and as the base of a preview.
//!
//! Only a node that keeps the source's image has its blobs, so that node becomes the first keeper in the target. The
//! second copy is then made as after any push.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    Gate, Key, Object, Status, StatusResult, previews,
    pushed_images::{self, CONTENT, ImageContentOperation, PUSHED_IMAGES, PushedImage},
    resource::{NAMESPACES, NODES},
};

use super::Call;

impl Call<'_> {
    /// Returns the nodes that can link an image of `source`, the best first. Fails unless the user may read that image,
    /// and may push this one.
    pub(super) fn linking_nodes(&self, source: &str, manifest: &str) -> StatusResult<Vec<&Arc<Object>>> {
        self.view.level().require(Gate::PromotedImages, "a promotion of images").map_err(Status::bad_request)?;
        let receiver = self.receiver()?;
        self.check_may_read_images(source)?;

        let images = self.view.objects(&PUSHED_IMAGES, Some(source)).map(|stored| PushedImage::of(stored));
        let images = Vec::from_iter(images.filter(|image| !image.is_pulled() && image.spec.manifest == manifest));
        if images.is_empty() {
            let why = format!("namespace {source} does not have the image {manifest}; build it there again");
            return Err(Status::new(409, "Conflict", why));
        }

        let has_it = |node: &Object| {
            images.iter().filter_map(|image| image.keeper(node.key.name())).any(|keeper| keeper.manifest == manifest)
        };
        let mut nodes = Vec::from_iter(self.view.objects(&NODES, None));
        nodes.retain(|node| pushed_images::serves(node) && has_it(node));
        nodes.sort_by_key(|node| (node.key != receiver.key, !pushed_images::may_keep(node)));
        Ok(nodes)
    }

    /// Has a node link an image of `source`. Returns that node, and the size of the image.
    pub(super) async fn link(&self, source: &str, manifest: &str) -> StatusResult<(&Arc<Object>, u64)> {
        let mut reasons = Vec::new();
        for node in self.linking_nodes(source, manifest)? {
            let link = ImageContentOperation::Link { source: source.to_owned(), manifest: manifest.to_owned() };
            match self.ask_for_value(node, link, Bytes::new()).await {
                Ok(size) => return Ok((node, size)),
                // The namespace is full.
                Err(refusal) if refusal.code() == 413 => return Err(refusal),
                Err(refusal) => reasons.push(refusal.message().to_owned()),
            }
        }

        if reasons.is_empty() {
            reasons.push("none of the nodes that store it is Ready".to_owned());
        }
        Err(Status::unavailable(format!("no node can provide the image of {source}: {}", reasons.join("; "))))
    }

    /// Returns the parent of a preview, if it has images to start from. Its annotation is the consent to share them.
    pub(super) fn parent_with_images(&self) -> Option<&str> {
        let parent = self.view.preview(self.key.namespace())?.parent;
        let namespace = self.view.object(&Key::new(NAMESPACES, "", parent))?;
        let agrees = namespace.meta.annotations.contains_key(previews::DOMAIN_ANNOTATION);
        (agrees && self.view.count_in(&PUSHED_IMAGES, Some(parent)) > 0).then_some(parent)
    }

    /// Returns the images of the live releases of a preview's parent.
    pub(super) fn images_of_parent(&self) -> Vec<&Arc<Object>> {
        let Some(parent) = self.parent_with_images().filter(|_| self.check_may_run_pods().is_ok()) else {
            return Vec::new();
        };

        let histories = copepod_releases::histories(&self.view, Some(parent));
        let references = histories.iter().filter_map(|history| history.live()).flat_map(|live| live.spec.images());
        let pins = references.filter(|reference| pushed_images::unpinned(reference).is_some());
        let keys: BTreeSet<Key> = pins.filter_map(|pin| pushed_images::key_of(parent, pin)).collect();
        keys.iter().filter_map(|key| self.view.object(key)).collect()
    }

    /// Makes the layers of those images known to a preview, so that its pushes send only what the pull request has
    /// changed. No object refers to the links, so the node removes the unused ones like an unfinished push.
    pub(super) async fn link_images_of_parent(&self, node: &Object) {
        for image in self.images_of_parent() {
            let source = image.key.namespace().to_owned();
            let link = ImageContentOperation::Link { source, manifest: PushedImage::of(image).spec.manifest };
            if let Err(refusal) = self.ask_for_value::<u64>(node, link, Bytes::new()).await {
                tracing::debug!(error = refusal.message(), "a preview starts without an image of its parent");
            }
        }
    }

    /// The role `view` shows which images exist, but not their content. A user who may run them can read that.
    fn check_may_read_images(&self, namespace: &str) -> StatusResult<()> {
        let resource = PUSHED_IMAGES;
        let wish = RequestAttributes {
            verb: "get",
            group: &resource.group,
            resource: &resource.plural,
            subresource: CONTENT,
            namespace,
            ..RequestAttributes::default()
        };
        let may_download = self.front.access.at(&self.view).check(self.user, &AccessRequest::Object(wish)).is_ok();
        if may_download || self.check_may_run_pods_in(namespace).is_ok() {
            return Ok(());
        }

        let user = &self.user.name;
        let why =
            format!("user {user} may not read the images of namespace {namespace}; that needs the role edit there");
        Err(Status::new(403, "Forbidden", why))
    }
}
