//! Decides whether a preview may be opened, and what that writes.
//!
//! The parent's annotation consents to sharing its variables and data. So a preview gets the stored variables, the
//! names of the others, the registry logins for the same images, the limits, and the lists of tracked files in the
//! volumes, but no other Secret. Its PVCs come with its first apply, and are filled when they appear
//! (`copepod_store::previews`). Admission refuses a host that is taken.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    Gate, Key, Object, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, Timestamp, User,
    compose::{PROJECT_LABEL, networks::ENFORCED_LEVEL_LABEL, tracked_files::FileVersions},
    json::{set_field, text_at},
    k8s_openapi::{
        ByteString,
        api::core::v1::{LimitRange, Namespace, PersistentVolume, Secret},
    },
    object::typed::resource_of,
    persistent_volumes::COPY_ERROR_ANNOTATION,
    previews::{
        DEFAULT_LIFETIME, DOMAIN_ANNOTATION, EXPIRY_ANNOTATION, HOST_ANNOTATION, LIFETIME_MAX, OpenedPreview,
        PARENT_LABEL, PASSWORD_KEY, PREVIEW_WRITER, PREVIEWS_MAX, PreviewMark, PreviewRequest, SETTINGS_NAME,
        namespace_of,
    },
    registry_logins::is_registry_login,
    releases::VARIABLES_PREFIX,
    request::managers::CLI_MANAGER,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, RESOURCE_QUOTAS, SECRETS},
    time::rfc3339,
    validation::names,
};
use copepod_store::{
    View,
    previews::{ParentData, preview_domain},
};
use serde_json::{Value, json};

use super::unstored;

/// A preview as a request's path has it. Neither part is validated yet.
pub struct PreviewName {
    pub parent: String,
    pub name: String,
}

/// Returns the response and the transaction. `password` is used only if the parent has none.
pub fn plan(
    view: &View,
    preview: &PreviewName,
    asked: &PreviewRequest,
    password: &str,
    now: Timestamp,
) -> StatusResult<(OpenedPreview, Vec<Request>)> {
    view.level().require(Gate::Previews, "a preview").map_err(refused)?;
    let expires_at = expiry(asked, now)?;
    let parent = consenting_parent(view, &preview.parent)?;
    let (namespace, host) = namespace_and_host(view, preview)?;

    let annotations = json!({HOST_ANNOTATION: host, EXPIRY_ANNOTATION: rfc3339(expires_at)});
    let existing = view.object(&Key::new(NAMESPACES, "", namespace.as_str()));
    let mut requests = match existing {
        Some(existing) => renewal(view, existing, &preview.parent, annotations)?,
        None => creation(view, parent, &namespace, annotations)?,
    };
    requests.extend(missing_password(view, &preview.parent, password));

    let volumes = claims_with_data(view, &preview.parent);
    Ok((OpenedPreview { namespace, host, is_new: existing.is_none(), volumes }, requests))
}

fn refused(why: String) -> Status {
    Status::new(422, "Invalid", why)
}

fn conflict(why: String) -> Status {
    Status::new(409, "Conflict", why)
}

fn writer() -> User {
    User::system(PREVIEW_WRITER)
}

fn expiry(asked: &PreviewRequest, now: Timestamp) -> StatusResult<Timestamp> {
    let lifetime = asked.lifetime_seconds.map_or(DEFAULT_LIFETIME, Duration::from_secs);
    if lifetime.is_zero() || lifetime > LIFETIME_MAX {
        let days = LIFETIME_MAX.as_secs() / (24 * 3600);
        return Err(refused(format!("the lifetime of a preview must be between 1 second and {days} days")));
    }
    now.checked_add(lifetime).map_err(Status::internal)
}

fn consenting_parent<'v>(view: &'v View, name: &str) -> StatusResult<&'v Object> {
    let parent = view.object(&Key::new(NAMESPACES, "", name)).filter(|it| !it.meta.is_terminating());
    let parent = parent.ok_or_else(|| Status::not_found(&NAMESPACES, name))?;
    if let Some(mark) = PreviewMark::of(&parent.meta) {
        return Err(refused(format!("the namespace {name} is a preview itself; use its parent {}", mark.parent)));
    }

    if preview_domain(view, name).is_none() {
        return Err(refused(format!(
            "the namespace {name} does not allow previews. They let whoever can open a pull request read its variables \
             and data. To allow that, an administrator runs `copepod annotate namespace/{name} \
             {DOMAIN_ANNOTATION}=DOMAIN`, and points *.DOMAIN at the cluster"
        )));
    }
    Ok(parent)
}

fn namespace_and_host(view: &View, PreviewName { parent, name }: &PreviewName) -> StatusResult<(String, String)> {
    names::dns_label(name).map_err(|why| refused(format!("the name {name:?} of the preview is invalid: {why}")))?;
    let namespace = namespace_of(parent, name);
    names::dns_label(&namespace)
        .map_err(|why| refused(format!("the preview's namespace {namespace} is invalid: {why}; use a shorter name")))?;

    let domain = preview_domain(view, parent).unwrap_or_default();
    let host = format!("{name}.{domain}");
    if names::dns_subdomain(&host).is_err() || host.split('.').any(|label| names::dns_label(label).is_err()) {
        return Err(refused(format!(
            "the annotation {DOMAIN_ANNOTATION} of the namespace {parent} must be a domain such as preview.example.net, \
             not {domain:?}; ask an administrator to change it"
        )));
    }
    Ok((namespace, host))
}

fn renewal(view: &View, existing: &Object, parent: &str, annotations: Value) -> StatusResult<Vec<Request>> {
    let name = existing.key.name();
    if PreviewMark::of(&existing.meta).is_none_or(|mark| mark.parent != parent) {
        return Err(conflict(format!(
            "the namespace {name} exists and is not a preview of {parent}; use another name"
        )));
    }
    if existing.meta.is_terminating() {
        return Err(conflict(format!("the previous preview {name} is still being deleted; retry when it is gone")));
    }

    let patch = json!({"metadata": {"uid": existing.meta.uid, "annotations": annotations}});
    let mut requests = vec![Request::merge::<Namespace>(&writer(), "", name, patch)];
    requests.extend(file_versions(view, parent, name));
    requests.extend(changed_logins(view, parent, name));

    // The next apply must see the result of a new attempt to copy, and not the old failure.
    let failed = view.objects(&PERSISTENT_VOLUMES, None).filter(|volume| {
        volume.meta.annotations.contains_key(COPY_ERROR_ANNOTATION)
            && text_at(volume.value(), "spec.claimRef.namespace") == name
    });
    for volume in failed {
        let patch = json!({"metadata": {"annotations": {COPY_ERROR_ANNOTATION: null}}});
        requests.push(Request::merge::<PersistentVolume>(&writer(), "", volume.key.name(), patch));
    }
    Ok(requests)
}

fn creation(view: &View, parent: &Object, namespace: &str, annotations: Value) -> StatusResult<Vec<Request>> {
    let parent_name = parent.key.name();

    // One that is being deleted counts, because it still uses memory and disk space.
    let siblings =
        Vec::from_iter(view.previews().filter(|(_, it)| it.parent == parent_name).map(|(key, _)| key.name()));
    if siblings.len() >= PREVIEWS_MAX {
        return Err(conflict(format!(
            "the namespace {parent_name} has reached the limit of {PREVIEWS_MAX} previews ({}); remove one with \
             `copepod delete namespace NAME`",
            siblings.join(", ")
        )));
    }

    let is_restricted = parent.meta.labels.get(ENFORCED_LEVEL_LABEL) == Some("restricted");
    let level = if is_restricted { "restricted" } else { "baseline" };
    let labels = json!({PARENT_LABEL: parent_name, ENFORCED_LEVEL_LABEL: level});
    let object = json!({
        "apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": namespace, "labels": labels, "annotations": annotations},
    });
    let mut requests = vec![Request::of::<Namespace>(&writer(), "", namespace, "", RequestAction::Create { object })];

    let is_shared = |secret: &Object| {
        secret.key.name() != SETTINGS_NAME
            && (secret.key.name().starts_with(VARIABLES_PREFIX) || is_registry_login(secret))
    };
    let secrets = view.objects(&SECRETS, Some(parent_name)).filter(|secret| is_shared(secret));
    requests.extend(secrets.map(|secret| copy(secret, &["type", "data"], namespace)));
    requests.extend(empty_variables(view, parent_name, namespace));
    for (name, secret) in unstored::secrets(view, parent_name)? {
        requests.push(apply(Key::new(SECRETS, namespace, name), secret));
    }
    requests.extend(file_versions(view, parent_name, namespace));

    // A new quota refuses what it counts until it has a status, so it comes last.
    for resource in [resource_of::<LimitRange>(), RESOURCE_QUOTAS] {
        requests.extend(view.objects(&resource, Some(parent_name)).map(|limit| copy(limit, &["spec"], namespace)));
    }
    Ok(requests)
}

/// Copies the registry logins that the parent has gained, or changed since the preview's Secret was written.
fn changed_logins(view: &View, parent: &str, namespace: &str) -> Vec<Request> {
    let logins = view.objects(&SECRETS, Some(parent)).filter(|secret| is_registry_login(secret));

    let mut requests = Vec::new();
    for login in logins.filter(|login| login.key.name() != SETTINGS_NAME) {
        let own = view.object(&Key::new(SECRETS, namespace, login.key.name()));
        let is_same = |own: &Object, field: &str| own.value().get(field) == login.value().get(field);
        let is_outdated = |own: &Object| own.revision < login.revision && !is_same(own, "data");
        let is_replaceable = |own: &Object| is_same(own, "type") && own.value()["immutable"] != true;
        if own.is_none_or(|own| is_outdated(own) && is_replaceable(own)) {
            let mut request = copy(login, &["type", "data"], namespace);
            request.options.force = true;
            requests.push(request);
        }
    }
    requests
}

fn claims_with_data(view: &View, parent: &str) -> Vec<String> {
    let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(parent));
    let with_data = claims.filter(|claim| matches!(ParentData::of(view, claim), ParentData::Directory { .. }));
    with_data.map(|claim| claim.key.name().to_owned()).collect()
}

/// Copies the lists of tracked files for the volumes that are yet to be copied. Only they show the first apply which
/// files the pull request has deleted.
fn file_versions(view: &View, parent: &str, namespace: &str) -> Vec<Request> {
    let mut claims = claims_with_data(view, parent);
    claims.retain(|claim| view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim.as_str())).is_none());

    let keys = claims.iter().map(|claim| Key::new(SECRETS, parent, FileVersions::secret_name(claim)));
    keys.filter_map(|key| Some(copy(view.object(&key)?, &["type", "data"], namespace))).collect()
}

/// Copies some fields of an object, without the metadata that ties it to a project.
fn copy(original: &Object, fields: &[&str], namespace: &str) -> Request {
    let name = original.key.name();
    let mut object = json!({"metadata": {"name": name, "namespace": namespace}});
    for field in ["apiVersion", "kind"].iter().chain(fields) {
        if let Some(value) = original.value().get(field) {
            set_field(&mut object, [*field], value.clone());
        }
    }

    apply(Key::new(original.key.resource.clone(), namespace, name), object)
}

/// Gives each Compose project that has data but no variables an empty Secret for them. A previewer cannot read the
/// parent, so the client learns the names of its projects from these Secrets.
fn empty_variables(view: &View, parent: &str, namespace: &str) -> Vec<Request> {
    let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(parent));
    let projects: BTreeSet<&str> = claims.filter_map(|claim| claim.meta.labels.get(PROJECT_LABEL)).collect();

    let mut requests = Vec::new();
    for name in projects.into_iter().map(|project| format!("{VARIABLES_PREFIX}{project}")) {
        let is_missing = view.object(&Key::new(SECRETS, parent, name.as_str())).is_none();
        if is_missing && names::dns_subdomain(&name).is_ok() {
            let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}});
            requests.push(apply(Key::new(SECRETS, namespace, name), object));
        }
    }
    requests
}

/// Applies an object with the client's field manager, so that `copepod env` can change and remove the variables.
fn apply(key: Key, object: Value) -> Request {
    let target = RequestTarget::of(key, "v1");
    let mut request = Request::to(&writer(), target, RequestAction::Patch { patch: Patch::Apply(object) });
    CLI_MANAGER.clone_into(&mut request.options.field_manager);
    request
}

fn missing_password(view: &View, parent: &str, password: &str) -> Option<Request> {
    let data = json!({PASSWORD_KEY: ByteString(password.into())});
    let Some(secret) = view.get::<Secret>(parent, SETTINGS_NAME) else {
        let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": SETTINGS_NAME}, "data": data});
        return Some(Request::of::<Secret>(&writer(), parent, SETTINGS_NAME, "", RequestAction::Create { object }));
    };

    let stored = secret.data.as_ref().and_then(|data| data.get(PASSWORD_KEY));
    let is_missing = stored.is_none_or(|stored| stored.0.is_empty());
    is_missing.then(|| Request::merge::<Secret>(&writer(), parent, SETTINGS_NAME, json!({"data": data})))
}
