//! `/copepod/v1/released-images`: the digests of the images of all kept releases. A node asks before it deletes unused
//! images.
//!
//! The list is the same for every node, because the nodes of a local cluster share one image store. It has no names, and
//! a digest gives no access to its image.

use std::collections::BTreeSet;

use axum::response::Response;
use copepod_access::{AccessRequest, node_authorizer};
use copepod_api::{
    Status, StatusResult, User,
    pushed_images::RELEASED_IMAGES_PATH,
    releases::{RELEASES, Release},
};
use copepod_base::task;
use copepod_store::View;
use serde_json::json;

use crate::{
    frontend::ApiFrontend,
    objects::read,
    requests::{negotiation::Encoding, response},
};

pub async fn answer(front: &ApiFrontend, user: &User) -> StatusResult<Response> {
    let view = read::view(&*front.store, None).await?;
    if node_authorizer::name(user).is_none() {
        front.access.at(&view).check(user, &AccessRequest::Path { verb: "get", path: RELEASED_IMAGES_PATH })?;
    }

    let listed = task::blocking("released images", move || digests(&view));
    Ok(response::value(200, &json!(listed.await.map_err(Status::internal)?), Encoding::Json))
}

fn digests(view: &View) -> BTreeSet<String> {
    let mut digests = BTreeSet::new();
    for Release { spec, status, .. } in view.objects(&RELEASES, None).filter_map(|object| Release::of(object)) {
        digests.extend(spec.images().filter_map(|image| Some(image.split_once('@')?.1.to_owned())));
        digests.extend(status.digests.into_values());
    }
    digests
}
