//! The requests that write Releases and their content. The cluster makes them in its own name.

use copepod_api::{
    Key, Patch, Request, RequestAction, Status, StatusResult, User, WriteOptions,
    json::{set_field, text_at},
    releases::{NOT_RECORDED, RELEASE_OF, RELEASES, Release, ReleaseSpec, ReleaseStatus, content::ReleaseContent},
    request::FieldValidation,
    resource::SECRETS,
};
use copepod_store::View;
use serde_json::json;

use crate::writes::target;

pub fn user() -> User {
    User::system("system:controller:release-controller")
}

fn request(key: Key, action: RequestAction) -> Request {
    let user = user();
    let options = WriteOptions {
        field_manager: user.name.to_string(),
        field_validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    };
    Request { user, target: target(key, "v1"), action, options }
}

/// Refused if the number is taken, so of two releases that begin at once, one has to begin again.
pub(crate) fn create(
    view: &View,
    namespace: &str,
    mut spec: ReleaseSpec,
    status: &ReleaseStatus,
    content: &ReleaseContent,
) -> StatusResult<Vec<Request>> {
    let name = spec.name();
    // With the revision, as the Secrets of a deleted project may not be gone yet.
    let secrets = content.to_secrets(&format!("{name}.{}", view.revision()));
    let secrets = secrets.map_err(|why| Status::new(413, NOT_RECORDED, why.to_string()))?;
    spec.content = secrets.iter().map(|secret| text_at(secret, "metadata.name").to_owned()).collect();
    let object = json!({
        "apiVersion": "copepod.io/v1", "kind": "Release",
        "metadata": {"name": name, "labels": {RELEASE_OF: spec.project}}, "spec": spec, "status": status,
    });
    let mut requests = vec![request(Key::new(RELEASES, namespace, name), RequestAction::Create { object })];
    for (name, object) in spec.content.iter().zip(secrets) {
        requests.push(request(Key::new(SECRETS, namespace, name.as_str()), RequestAction::Create { object }));
    }
    Ok(requests)
}

/// `None` if it has this status. Refused if the Release has changed since it was read.
pub fn set_status(view: &View, release: &Release, status: &ReleaseStatus) -> Option<Request> {
    let mut object = view.object(&release.key()).filter(|_| release.status != *status)?.to_value();
    set_field(&mut object, ["status"], json!(status));
    Some(request(release.key(), RequestAction::Update { object }))
}

/// Makes a Release the owner of its Secrets, which it could not be before it had a uid.
pub fn own_content(view: &View, release: &Release) -> Vec<Request> {
    let Some(object) = view.object(&release.key()).filter(|it| !it.meta.is_terminating()) else { return Vec::new() };
    let owner = json!({
        "apiVersion": "copepod.io/v1", "kind": "Release", "name": object.key.name(), "uid": object.meta.uid,
        "controller": true,
    });
    let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}}));
    let keys = release.spec.content.iter().map(|name| Key::new(SECRETS, object.key.namespace(), name.as_str()));
    let unowned = keys.filter(|key| view.object(key).is_some_and(|secret| secret.meta.controller().is_none()));
    unowned.map(|key| request(key, RequestAction::Patch { patch: patch.clone() })).collect()
}
