//! Guards the ignored paths that a service would see only because it mounts a directory above them.
//!
//! With `.:/www` in a web server and `./data:/var/lib/mysql` in a database, the site would serve the database. But if an
//! application with `.:/app` reads the `./uploads` that another service writes, separate volumes would break it. The two
//! look the same, so the Compose file has to say which it is.

use std::path::Path;

use copepod_api::json::{list_at, text_at};

use super::rule::{BindStorage, ProjectBind};
use crate::{
    Checked,
    convert::{Pod, Project, dns_label},
    tree::YamlNode,
};

/// An ignored path that a container has within the mount of another directory.
struct ExposedPath {
    source: String,
    target: String,
    is_read_only: bool,
    is_file: bool,
    /// Whether the running container has it too.
    is_running: bool,
}

/// Refuses a container that would gain such a path, and warns of one that has it. This comes after all mounts.
pub(in crate::convert) fn check(project: &mut Project, pod: &Pod, service: &YamlNode) -> Checked {
    if project.host.allows_missing_files() || project.options.is_replayed {
        return Ok(());
    }

    let mut owners = vec![dns_label(&service.key)];
    for from in service.texts("volumes_from")? {
        owners.extend(from.split(':').next().map(dns_label));
    }
    let mut own: Vec<(&ProjectBind, &str)> = Vec::new();
    for bind in &project.binds {
        let mounts = bind.mounts.iter().filter(|(owner, _)| owners.contains(owner));
        own.extend(mounts.map(|(_, target)| (bind, target.as_str())));
    }

    let mut exposed = Vec::new();
    for inner in project.binds.iter().filter(|bind| bind.is_ignored) {
        let is_specified = own.iter().any(|(bind, _)| bind.is_ignored && inner.path.starts_with(&bind.path));
        if !is_specified {
            exposed.extend(own.iter().filter_map(|(outer, target)| exposure(project, pod, inner, outer, target)));
        }
    }
    if exposed.is_empty() {
        return Ok(());
    }

    let at = service.peek("volumes").unwrap_or(service);
    let message = describe(&service.key, &exposed);
    if exposed.iter().any(|path| !path.is_running) {
        return Err(at.message(message));
    }
    project.warn(at, message);
    Ok(())
}

/// Returns how the container sees `inner` through its mount of `outer` at `top`, if it does.
fn exposure<'a>(
    project: &Project<'a>,
    pod: &Pod,
    inner: &ProjectBind<'a>,
    outer: &ProjectBind,
    top: &str,
) -> Option<ExposedPath> {
    let target = format!("{top}/{}", inner.below(outer)?);
    let owner = match inner.storage(project) {
        BindStorage::Copy => return None,
        BindStorage::Volume => inner.clone(),
        BindStorage::Within(owner) => owner,
    };

    let claim = owner.claim_name(project);
    let mounts = list_at(&pod.container, "volumeMounts").iter();
    let above = mounts.filter(|mount| Path::new(&target).starts_with(text_at(mount, "mountPath")));
    let nearest = above.max_by_key(|mount| text_at(mount, "mountPath").len())?;
    if text_at(nearest, "name") != claim {
        return None;
    }

    // If the path is empty and its own mounts only read, all that it will contain comes from the directory's services.
    if inner.is_marked_read_only {
        if !inner.has_content(project) {
            return None;
        }
        project.host.note_data(&inner.path);
    }

    Some(ExposedPath {
        source: if inner.key.starts_with(['/', '~']) || inner.key.starts_with("../") {
            inner.key.clone()
        } else {
            format!("./{}", inner.key)
        },
        target,
        is_read_only: nearest["readOnly"] == true,
        is_file: inner.is_file(project),
        is_running: inner.is_running_in(project, &owner, text_at(&pod.container, "name")),
    })
}

fn describe(service: &str, exposed: &[ExposedPath]) -> String {
    let listed = |show: fn(&ExposedPath) -> String| Vec::from_iter(exposed.iter().map(show)).join(", ");
    let sources = listed(|path| path.source.clone());
    let mounts =
        listed(|path| format!("{}:{}{}", path.source, path.target, if path.is_read_only { ":ro" } else { "" }));

    let hide = if exposed.iter().any(|path| path.is_file) {
        "mount only the directories that it needs".to_owned()
    } else {
        format!("add `tmpfs: [{}]` to it", listed(|path| path.target.clone()))
    };
    format!(
        "{service} can read {sources} through the mount of a parent directory, although Git ignores that and only \
         other services mount it; to keep that from {service}, {hide}; to share it, add `{mounts}` to its `volumes`"
    )
}
