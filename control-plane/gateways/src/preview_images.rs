//! The registries from which a preview may pull.
//!
//! A node connects to the host in an image's name, outside the preview's boundary. It also follows that host's
//! redirects. So a pull request cannot choose the host: it must be a large public registry, or one that the parent uses
//! or lists.

use copepod_api::{
    Key,
    compose::pod_template,
    json::{find_text, list_at, map_at},
    k8s_openapi::api::core::v1::Secret,
    previews::PreviewMark,
    pushed_images::{PLACEHOLDER_REGISTRY, complete_name},
    registry_logins::{LOGIN_KEY, is_registry_login},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, NAMESPACES, PODS, SECRETS, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::Value;

/// The annotation of a parent with further registries for its previews, separated by commas.
pub const REGISTRIES_ANNOTATION: &str = "copepod.io/preview-registries";

const ALWAYS_ADMITTED: [&str; 4] = ["docker.io", "ghcr.io", "quay.io", PLACEHOLDER_REGISTRY];

/// Checks that a node may connect to the registry of an image for a preview. The error says what to change.
pub fn admit_image(view: &View, mark: PreviewMark<'_>, image: &str) -> Result<(), String> {
    let registry = registry_of(image);
    // The refusal puts the registry into a command for an administrator.
    if !is_registry_host(&registry) {
        return Err(format!("the image name {image:?} has an invalid registry; correct it"));
    }

    let parent = view.object(&Key::new(NAMESPACES, "", mark.parent));
    let annotation = parent.and_then(|parent| parent.meta.annotations.get(REGISTRIES_ANNOTATION));
    let mut listed = listed_registries(annotation.unwrap_or_default()).unwrap_or_default();
    if ALWAYS_ADMITTED.contains(&registry.as_str())
        || listed.contains(&registry)
        || runs_from(view, mark.parent, &registry)
        || has_login(view, mark.parent, &registry)
    {
        return Ok(());
    }

    listed.push(registry.clone());
    Err(format!(
        "a preview cannot pull {image}, because the namespace {0} does not use {registry}; choose another image, or \
         have an administrator run `copepod annotate namespace/{0} --overwrite {REGISTRIES_ANNOTATION}={1}`",
        mark.parent,
        listed.join(",")
    ))
}

/// Parses the value of [`REGISTRIES_ANNOTATION`].
pub fn listed_registries(annotation: &str) -> Result<Vec<String>, String> {
    let items = annotation.split(',').map(str::trim).filter(|item| !item.is_empty());
    let hosts = Vec::from_iter(items.map(str::to_ascii_lowercase));

    match hosts.iter().find(|host| !is_registry_host(host)) {
        Some(invalid) => Err(format!(
            "the annotation {REGISTRIES_ANNOTATION} must list the hosts of registries, such as \
             registry.example.org,example.net:5000, not {invalid:?}"
        )),
        None => Ok(hosts),
    }
}

/// Returns the images of all containers and image volumes of a pod or a template.
pub fn images_of(pod: &Value) -> impl Iterator<Item = &str> {
    let lists = ["spec.initContainers", "spec.containers", "spec.ephemeralContainers"];
    let containers = lists.into_iter().flat_map(|list| list_at(pod, list)).filter_map(|it| find_text(it, "image"));
    containers.chain(list_at(pod, "spec.volumes").iter().filter_map(|volume| find_text(volume, "image.reference")))
}

/// Returns whether a text is the host of a registry, with an optional port, as it is written in an image's name.
fn is_registry_host(text: &str) -> bool {
    (text == "localhost" || text.contains(['.', ':']))
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.:[]".contains(letter))
}

fn registry_of(image: &str) -> String {
    let name = complete_name(image.split('@').next().unwrap_or_default()).unwrap_or_default();
    host_of(&name)
}

/// Returns the host and the port of a complete image name, or of the URL in a login.
fn host_of(address: &str) -> String {
    let address = address.strip_prefix("https://").or_else(|| address.strip_prefix("http://")).unwrap_or(address);
    address.split('/').next().unwrap_or_default().to_ascii_lowercase()
}

/// Workloads count as well as pods, because the parent may be stopped.
fn runs_from(view: &View, parent: &str, registry: &str) -> bool {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS, PODS].iter().any(|resource| {
        view.objects(resource, Some(parent)).any(|object| {
            let pod = if *resource == PODS { object.value() } else { pod_template(object.value()) };
            images_of(pod).any(|image| registry_of(image) == registry)
        })
    })
}

fn has_login(view: &View, parent: &str, registry: &str) -> bool {
    let logins = view.objects(&SECRETS, Some(parent)).filter(|secret| is_registry_login(secret));
    let mut files = logins.filter_map(|login| {
        let secret = view.get::<Secret>(parent, login.key.name())?;
        serde_json::from_slice::<Value>(&secret.data.as_ref()?.get(LOGIN_KEY)?.0).ok()
    });
    files.any(|file| map_at(&file, "auths").any(|(address, _)| host_of(address) == registry))
}
