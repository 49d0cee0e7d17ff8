//! `deletes-image`: a write deletes a pushed image of a live release, or of one that is about to go live.
//!
//! Running pods continue, so the harm shows only at a later restart or apply, which asks a registry for that name.

use std::collections::BTreeSet;

use copepod_api::{
    Key,
    hazards::{Hazard, HazardKind},
    pulled_images::without_pin,
    pushed_images::{self, PUSHED_IMAGES, PushedImage},
};

use super::WriteReview;

pub(super) fn of_deletions(review: &WriteReview) -> Vec<Hazard> {
    let keys = review.requests.iter().map(|request| request.target.key()).filter(|key| key.resource == PUSHED_IMAGES);
    let deleted: BTreeSet<Key> =
        keys.filter(|key| review.after.object(key).is_none_or(|image| image.meta.is_terminating())).collect();
    let namespaces: BTreeSet<&str> = deleted.iter().map(Key::namespace).collect();

    let mut hazards = Vec::new();
    for history in namespaces.into_iter().flat_map(|it| copepod_releases::histories(review.after, Some(it))) {
        for release in history.live().into_iter().chain(history.migrating()) {
            let namespace = &release.metadata.namespace;
            for reference in release.spec.images() {
                let Some(tag) = pushed_images::tag_key_of(namespace, reference) else { continue };
                let pin = pushed_images::key_of(namespace, reference);

                let lost = pin.iter().chain([&tag]).filter(|key| deleted.contains(key));
                if !lost
                    .filter_map(|key| review.before.object(key))
                    .any(|it| PushedImage::of(it).has_content_of(reference))
                {
                    continue;
                }

                let effect = format!("delete the image {}, which {} runs", without_pin(reference), release.title());
                let fix = "leave it out; a released image is deleted automatically when nothing needs it".to_owned();
                let hidden = "delete an image of a live release";
                hazards.push(review.hazard_to(&tag, HazardKind::DeletesImage, effect, Some(fix), hidden));
            }
        }
    }
    hazards
}
