//! Binds. The project's directory is not on the nodes: configuration in it is copied, and a place for data becomes a PVC.
//!
//! What the cluster has decides first, so that a file that appears in a directory never takes a PVC away from a service.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{
    Pod, Project, claims, files,
    mounts::{self, ServiceMount},
};
use crate::{Checked, ProjectFile, tree::YamlNode, with_slashes};

/// Files that keep an empty directory in a repository, or that file managers leave behind.
const PLACEHOLDERS: &[&str] = &[".gitkeep", ".gitignore", ".keep", ".DS_Store", "Thumbs.db", "desktop.ini"];

/// How the names of files end that only a database writes.
const DATABASE_FILES: &[&str] = &[".sqlite", ".sqlite3", ".db", ".rdb", ".aof", "PG_VERSION", "ibdata1", "WiredTiger"];

/// Names of directories in a container that hold data, besides those that end in `data`.
const DATA_DIRECTORIES: &[&str] = &["db", "database", "storage", "uploads"];

/// A bind of a path that is on this machine only.
#[derive(Clone)]
pub(super) struct ProjectBind<'a> {
    path: PathBuf,
    /// Of its PVC or its copy.
    name: String,
    is_writable: bool,
    has_data_name: bool,
    extension: Option<&'a YamlNode>,
}

/// Mistakes are reported when each mount is added.
pub(super) fn all<'a>(project: &Project<'a>) -> Vec<ProjectBind<'a>> {
    let items = project.services.iter().copied().flat_map(|service| service.items("volumes").unwrap_or_default());
    let binds = items.filter_map(|item| mounts::resolve(project, item).ok()).filter(|mount| mount.kind == "bind");
    binds.filter_map(|mount| of_project(project, &mount).ok()?).collect()
}

/// `None` for a path of the node.
fn of_project<'a>(project: &Project, mount: &ServiceMount<'a>) -> Checked<Option<ProjectBind<'a>>> {
    let (path, top) = (mount.at.resolve(mount.source, project.host)?, &mount.at.file.directory);
    // `${PWD}/data` is in the project, too.
    if mount.source.starts_with('/') && !(path.starts_with(top) && top.parent().is_some()) {
        return Ok(None);
    }
    let below = path.strip_prefix(&project.model.directory).ok().and_then(Path::to_str);
    let name = mounts::name_for_path(project, &with_slashes(Path::new(below.unwrap_or(mount.source))));
    let target = mount.fields["mountPath"].as_str().unwrap_or_default();
    let has_data_name =
        [target, mount.source.trim_end_matches(std::path::is_separator)].iter().any(|path| path.ends_with("data"))
            || target.starts_with("/var/lib/")
            || DATA_DIRECTORIES.contains(&target.rsplit('/').next().unwrap_or_default());
    let is_writable = mount.is_writable();
    Ok(Some(ProjectBind {
        path,
        name,
        is_writable,
        has_data_name: has_data_name && is_writable,
        extension: mount.extension,
    }))
}

/// A path, as all services together use it.
fn joined<'a>(project: &Project<'a>, mut bind: ProjectBind<'a>) -> ProjectBind<'a> {
    for other in project.binds.iter().filter(|other| other.name == bind.name) {
        bind.is_writable |= other.is_writable;
        bind.has_data_name |= other.has_data_name;
        bind.extension = other.extension.or(bind.extension);
    }
    bind
}

fn is_content(file: &ProjectFile, is_writable: bool) -> bool {
    let name = file.path.rsplit('/').next().unwrap_or_default();
    !(PLACEHOLDERS.contains(&name) || is_writable && name.to_ascii_uppercase().starts_with("README"))
}

/// Whether services of the cluster have a read-only copy of the path.
fn is_copied(project: &Project, name: &str) -> bool {
    let mut volumes = project.live_workloads().flat_map(|it| super::list(&super::pod_template(it)["spec"]["volumes"]));
    ["ConfigMap", "Secret"].iter().any(|kind| project.live(kind, name).is_some())
        && !volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == name)
}

/// The files to copy, or `None` if the path is a place for data.
fn copy_of(project: &Project, bind: &ProjectBind) -> Result<Option<Vec<ProjectFile>>, String> {
    let may_be_data = bind.is_writable && !is_copied(project, &bind.name);
    let is_data = may_be_data && (bind.has_data_name || claims::exists(project, &bind.name));
    if (is_data || bind.extension.is_some()) && !project.host.is_file(&bind.path) {
        return Ok(None);
    }
    let found = project.host.files(&bind.path)?.unwrap_or_default();
    let mut content = found.iter().filter(|file| is_content(file, bind.is_writable)).peekable();
    let is_empty = content.peek().is_none();
    let is_database = may_be_data && content.any(|file| DATABASE_FILES.iter().any(|end| file.path.ends_with(end)));
    Ok((!is_empty && !is_database).then_some(found))
}

/// The outermost bind with a PVC that has this path in it. A path that has a PVC of its own keeps that.
fn enclosing<'a>(project: &Project<'a>, inner: &ProjectBind) -> Option<ProjectBind<'a>> {
    if claims::exists(project, &inner.name) || inner.extension.is_some() {
        return None;
    }
    let outer = project.binds.iter().filter(|outer| outer.path != inner.path && inner.path.starts_with(&outer.path));
    let outer = outer.map(|outer| joined(project, outer.clone()));
    let outer = outer.filter(|outer| copy_of(project, outer).is_ok_and(|copy| copy.is_none()));
    outer.min_by_key(|outer| (!claims::exists(project, &outer.name), outer.path.components().count()))
}

pub(super) fn add(project: &mut Project, pod: &mut Pod, mut mount: ServiceMount) -> Checked {
    let (at, written) = (mount.at, mount.source);
    let Some(bind) = of_project(project, &mount)? else {
        if mount.extension.is_some() {
            return Err(at.message("x-copepod does not apply to a path of the node; use a named volume with `seed`"));
        }
        pod.is_exclusive |= mount.is_writable();
        mounts::attach(pod, of_node(project, at, &at.resolve(written, project.host)?), mount.fields);
        return Ok(());
    };
    let mut bind = joined(project, bind);
    let as_data = "use a named volume with `x-copepod: {seed: PATH}`";
    let copy = copy_of(project, &bind).map_err(|why| {
        at.message(format!("{why}: add it to the image, or for data, {as_data} or an absolute path on the nodes"))
    })?;
    if project.host.files(&bind.path).is_ok_and(|found| found.is_none())
        && !(mount.is_writable() && at.flag("bind.create_host_path", true)?)
    {
        project.warn(at, format!("{written} does not exist"));
    }
    let outer = enclosing(project, &bind);
    if let Some(found) = copy {
        if bind.extension.is_some() {
            return Err(at.message(format!("x-copepod requires a directory, and {written} is a file")));
        }
        if claims::exists(project, &bind.name) {
            project
                .warn(at, format!("the container gets a copy of {written}, and not the data in the PVC {}", bind.name));
        } else if mount.is_writable() {
            let advice = format!("add :ro to silence this warning; if it writes there, {as_data}");
            project.warn(at, format!("the container gets a read-only copy of {written}; {advice}"));
        }
        return files::add_copy(project, pod, at, &bind.name, found, mount.fields);
    }
    if let Some(outer) = outer {
        mount.fields["subPath"] = json!(with_slashes(bind.path.strip_prefix(&outer.path).unwrap_or(&bind.path)));
        bind = outer;
    }
    let has_files =
        project.host.files(&bind.path).map_or(true, |all| all.iter().flatten().any(|it| is_content(it, true)));
    let note = match (has_files, claims::exists(project, &bind.name)) {
        (false, _) => "",
        (true, false) => "; the files that are there now are copied into it once",
        (true, true) => "; the files on this machine are not copied again (with :ro, they would be)",
    };
    project.warn(at, format!("data written to {written} is stored in the cluster, in the PVC {}{note}", bind.name));
    let source = claims::add(project, at, &bind.name, bind.extension, has_files.then_some(bind.path))?;
    pod.is_exclusive |= mount.is_writable();
    mounts::attach(pod, source, mount.fields);
    Ok(())
}

pub(super) fn of_node(project: &mut Project, at: &YamlNode, path: &Path) -> Value {
    let shown = with_slashes(path);
    match path.ends_with("docker.sock") {
        true => project.warn(at, format!("pods do not run under Docker, so {shown} does not show them")),
        false => project.warn(at, format!("{shown} is a path of the pod's node (hostPath), and is not in backups")),
    }
    json!({"hostPath": {"path": shown}})
}
