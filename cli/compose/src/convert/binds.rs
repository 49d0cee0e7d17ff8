//! Bind mounts. The project's directory is not on the nodes, so a path in it becomes a read-only copy or a PVC.

pub(super) mod exposure;
mod rule;
pub(super) mod tracked;

use std::{collections::BTreeSet, path::Path};

use copepod_api::{
    backups::host_data::NO_BACKUP_ANNOTATION,
    compose::copies::CopyLayout,
    json::{list_at, text_at},
};
use serde_json::{Value, json};

pub(super) use self::rule::ProjectBind;
use self::rule::{BindStorage, READ_ONLY_ANNOTATION};
use super::{
    Pod, Project,
    claims::{self, BindClaim},
    dns_label,
    files::{self, CopiedFiles},
    mounts::{self, ServiceMount},
    replacement, workload,
};
use crate::{
    BindKind, Checked, ComposeBind, RemovedFiles, WithheldMount, is_placeholder, tree::YamlNode, with_slashes,
};

/// Returns each path that services mount, once. Mistakes are reported when each mount is added.
pub(super) fn all<'a>(project: &Project<'a>) -> Vec<ProjectBind<'a>> {
    let mut binds: Vec<ProjectBind<'a>> = Vec::new();
    for service in project.services.iter().copied() {
        let items = service.items("volumes").unwrap_or_default();
        let mounts = items.iter().filter_map(|item| mounts::resolve(project, item).ok());
        for mount in mounts.filter(|mount| mount.kind == "bind") {
            let Ok(Some(mut bind)) = of_project(project, &mount) else { continue };
            bind.mounts.push((dns_label(&service.key), text_at(&mount.fields, "mountPath").to_owned()));
            bind.has_only_replicas = workload::has_replicas(project, service);
            bind.has_replicated_writer = bind.has_only_replicas && mount.is_writable();

            match binds.iter_mut().find(|known| known.key == bind.key) {
                Some(known) => {
                    known.mounts.extend(bind.mounts);
                    known.is_marked_read_only &= bind.is_marked_read_only;
                    known.is_marked_writable |= bind.is_marked_writable;
                    known.has_only_replicas &= bind.has_only_replicas;
                    known.has_replicated_writer |= bind.has_replicated_writer;
                    known.extension = bind.extension.or(known.extension);
                }
                None => binds.push(bind),
            }
        }
    }

    let paths = Vec::from_iter(binds.iter().map(|bind| bind.path.clone()));
    for bind in binds.iter_mut().filter(|bind| bind.withheld.is_none()) {
        let mut others = paths.iter().filter(|other| **other != bind.path);
        let is_nested = others.any(|other| other.starts_with(&bind.path) || bind.path.starts_with(other));
        bind.is_ignored = is_nested && project.host.is_ignored(&bind.path);
    }
    binds
}

pub(super) fn add(project: &mut Project, pod: &mut Pod, mount: ServiceMount) -> Checked {
    let (at, written) = (mount.at, mount.source);
    let Some(own) = of_project(project, &mount)? else {
        pod.is_exclusive |= mount.is_writable();
        let volume = mounts::attach(pod, of_node(project, at, &at.resolve(written, project.host)?), mount.fields);
        return configure_path_of_node(pod, &volume, mount.extension);
    };
    let bind = project.binds.iter().find(|bind| bind.key == own.key).cloned().unwrap_or(own);

    let storage = bind.storage(project);
    let is_created = at.flag("bind.create_host_path", true)? && !matches!(storage, BindStorage::Copy);
    if let Some(withheld) = bind.withheld {
        check_withheld(project, &mount, &bind, &storage, withheld)?;
    } else if !is_created && matches!(project.host.files(&bind.path), Ok(None)) {
        project.warn(at, format!("{written} does not exist"));
    } else {
        files::note_left_out(project, &bind.path);
    }

    let (kind, claim) = match storage {
        BindStorage::Copy => (BindKind::Copy, add_copy(project, pod, &mount, &bind)?),
        BindStorage::Volume | BindStorage::Within(_) => {
            let owner = if let BindStorage::Within(outer) = &storage { outer } else { &bind };
            let kind = if mount.is_writable() { BindKind::Writable } else { BindKind::ReadOnlyVolume };
            let mut fields = mount.fields.clone();
            if let Some(below) = bind.below(owner) {
                fields["subPath"] = json!(below);
            }
            (kind, Some(add_volume(project, pod, at, owner, fields)?))
        }
    };

    project.steps.binds.push(ComposeBind {
        service: text_at(&pod.container, "name").to_owned(),
        source: written.to_owned(),
        target: text_at(&mount.fields, "mountPath").to_owned(),
        kind,
        claim,
        is_undecided: mount.is_writable() && bind.is_undecided(project, &storage),
    });
    Ok(())
}

/// Returns whether a service that mounts a directory above a path gets that path. A copy reaches only the services that
/// mount it, whereas a PVC also shows through the directory.
pub(super) fn reaches<'a>(project: &Project<'a>, inner: &ProjectBind<'a>, service: &str) -> bool {
    let mut owners = vec![service.to_owned()];
    if let Some(node) = project.services.iter().find(|it| dns_label(&it.key) == service) {
        for from in node.texts("volumes_from").unwrap_or_default() {
            owners.extend(from.split(':').next().map(dns_label));
        }
    }

    inner.mounts.iter().any(|(owner, _)| owners.contains(owner)) || !matches!(inner.storage(project), BindStorage::Copy)
}

pub(super) fn of_node(project: &mut Project, at: &YamlNode, path: &Path) -> Value {
    let shown = with_slashes(path);
    if path.ends_with("docker.sock") || path.ends_with("podman.sock") {
        project.warn(
            at,
            format!(
                "pods do not run under Docker, so {shown} cannot list or control them; instead, route requests with \
                 `x-copepod: {{host: NAME}}`, update images with `copepod apply --pull`, watch services with \
                 `copepod console`, or start containers on a Docker Engine of your own through DOCKER_HOST"
            ),
        );
    } else if path.starts_with("/var/lib/docker/containers") {
        project.warn(at, format!("{shown} has no logs of pods; read them with `copepod logs`"));
    } else if is_docker_state(path) {
        project.warn(
            at,
            format!(
                "pods do not run under Docker, so a monitor or backup tool finds no containers or volumes of this \
                 cluster in {shown}; use `copepod top` or `copepod backup` instead"
            ),
        );
    }

    json!({"hostPath": {"path": shown}})
}

/// Applies the `x-copepod` of a path of the node, which the pod has as `volume`.
pub(super) fn configure_path_of_node(pod: &mut Pod, volume: &str, extension: Option<&YamlNode>) -> Checked {
    let Some(extension) = extension else { return Ok(()) };
    if let Some(other) = extension.children().iter().find(|child| *child.key != *"backup") {
        return Err(other.message("a path of the node takes only x-copepod.backup; use a named volume with `seed`"));
    }
    if !extension.flag("backup", true)? {
        pod.annotate(NO_BACKUP_ANNOTATION, volume);
    }
    Ok(())
}

/// Returns whether programs read a path to discover Docker's containers or volumes. One volume's directory is just data.
fn is_docker_state(path: &Path) -> bool {
    let directories = ["/var/lib/docker", "/var/lib/docker/volumes", "/run/docker", "/var/run/docker"];
    directories.iter().any(|directory| path == Path::new(directory))
}

/// Refuses a new mount whose files are not uploaded. A running mount keeps the files that it has.
fn check_withheld(
    project: &mut Project,
    mount: &ServiceMount,
    bind: &ProjectBind,
    storage: &BindStorage,
    withheld: WithheldMount,
) -> Checked {
    let (why, advice) = match withheld {
        WithheldMount::Empty => return Ok(()),
        WithheldMount::Repository => ("belongs to Git", "pass what the service needs from it in a variable or a file"),
        WithheldMount::Outside => (
            "is outside the project",
            "to send them on purpose, list a file under `secrets`, or make a directory the `x-copepod.seed` of a named \
             volume; an absolute path mounts the node's files",
        ),
    };
    let is_running = match storage {
        BindStorage::Copy => bind.has_live_copy(project),
        BindStorage::Volume => claims::exists(project, &bind.claim_name(project)),
        BindStorage::Within(outer) => claims::exists(project, &outer.claim_name(project)),
    };

    let problem = format!("{} {why}, so its files are not uploaded", mount.source);
    if !is_running && !project.host.allows_missing_files() {
        return Err(mount.at.message(format!("{problem}; {advice}")));
    }
    project.warn(mount.at, format!("{problem}, and the running mount keeps its content; {advice}"));
    Ok(())
}

/// Returns `None` for a path of the node.
fn of_project<'a>(project: &Project, mount: &ServiceMount<'a>) -> Checked<Option<ProjectBind<'a>>> {
    let (path, top) = (mount.at.resolve(mount.source, project.host)?, &mount.at.file.directory);
    // `${PWD}/data` is in the project, too.
    if mount.source.starts_with('/') && !(path.starts_with(top) && top.parent().is_some()) {
        return Ok(None);
    }

    let below = path.strip_prefix(&project.model.directory).ok().and_then(Path::to_str);
    Ok(Some(ProjectBind {
        key: with_slashes(Path::new(below.unwrap_or(mount.source))),
        withheld: project.host.withheld(&path, [&project.model.directory, top], mount.source.starts_with('~')),
        path,
        is_marked_read_only: !mount.is_writable(),
        is_marked_writable: mount.is_marked_writable(),
        extension: mount.extension,
        ..ProjectBind::default()
    }))
}

/// Mounts the writable PVC of a path, and returns its name.
fn add_volume(
    project: &mut Project,
    pod: &mut Pod,
    at: &YamlNode,
    bind: &ProjectBind,
    mut fields: Value,
) -> Checked<String> {
    let name = bind.claim_name(project);
    let is_file = bind.is_file(project);
    let is_withheld = bind.withheld.is_some();
    let claim =
        BindClaim { name: &name, path: &bind.path, extension: bind.extension, is_file, is_mirror: false, is_withheld };
    let source = claims::add_bind(project, at, claim)?;

    if is_file {
        fields["subPath"] = json!(files::CONTENT);
    }
    pod.is_exclusive |= fields["readOnly"] != true;
    Ok(mounts::attach(pod, source, fields))
}

/// Mounts a read-only copy. Returns the name of its PVC if it is too large for Secrets.
fn add_copy(project: &mut Project, pod: &mut Pod, mount: &ServiceMount, bind: &ProjectBind) -> Checked<Option<String>> {
    warn_of_copy(project, mount, bind);

    if files::has_plain_copies(project, pod) {
        add_inner_volumes(project, pod, mount, bind)?;
        if bind.is_marked_read_only {
            pod.annotate(READ_ONLY_ANNOTATION, &bind.secret_name(project));
        }
    }
    let is_too_large = || bind.withheld.is_none() && project.host.is_too_large(&bind.path);
    if !project.options.is_portable && (bind.has_live_mirror(project) || is_too_large()) {
        return add_mirror(project, pod, mount, bind).map(Some);
    }

    let name = bind.secret_name(project);
    let found = match bind.withheld {
        Some(_) => CopiedFiles::running(project, &name),
        None => CopiedFiles::read(project, &bind.path).map_err(|why| {
            mount.at.message(format!("{why}; add the files to the image, or mount an absolute path of the nodes"))
        })?,
    };
    let drops_ignored_files = note_ignored_files(project, pod, mount, bind);
    if !drops_ignored_files && loses_files(project, bind, found.as_ref()) && !project.host.allows_missing_files() {
        return Err(mount.at.message(format!(
            "the running service has files from {} that this checkout is missing; add them, or leave a completely \
             empty directory there to remove them from the service",
            mount.source
        )));
    }

    let mut copy = found.unwrap_or_default();
    note_removed_files(project, pod, mount, bind, &copy);
    omit_inner_volumes(project, bind, &mut copy);

    files::add_copy(project, pod, mount.at, &name, copy, mount.fields.clone())?;
    Ok(None)
}

/// Leaves the data of the PVCs within a copy out of it. Services share its Secrets, so all have to mount those PVCs.
fn omit_inner_volumes(project: &Project, outer: &ProjectBind, copy: &mut CopiedFiles) {
    let mut users = project.services.iter().filter(|service| {
        service.peek("volumes_from").is_some() || outer.mounts.iter().any(|(name, _)| *name == dns_label(&service.key))
    });
    if !users.all(|service| replacement::has_current_template(project, service)) {
        return;
    }

    for inner in &project.binds {
        if let Some(below) = inner.below(outer)
            && matches!(inner.storage(project), BindStorage::Volume)
        {
            copy.omit(&below);
            project.host.note_omitted(&outer.path, &below);
        }
    }
}

/// Warns if a mount that would be writable in a new project stays a copy.
fn warn_of_copy(project: &mut Project, mount: &ServiceMount, bind: &ProjectBind) {
    let written = mount.source;
    if mount.is_writable() && !project.host.is_tracked(&bind.path) {
        let advice = "add :rw to make it writable, or :ro to confirm";
        project.warn(mount.at, format!("{written} stays a read-only copy, as in the running service; {advice}"));
    }
}

/// Records the files of a running copy that are now left out because Git ignores them. Returns whether there are any.
fn note_ignored_files(project: &mut Project, pod: &Pod, mount: &ServiceMount, bind: &ProjectBind) -> bool {
    if bind.withheld.is_some() || project.host.allows_missing_files() {
        return false;
    }

    let services = [text_at(&pod.container, "name")];
    let left_out = files::left_out(project, &bind.path, &services);
    let mut ignored = running_paths(project, bind);
    ignored.retain(|path| !files::has_own_mount(project, &bind.path, path, &services) && is_below_any(path, &left_out));

    let Some(files) = removed_files(pod, mount, &ignored) else { return false };
    project.steps.removed_files.push(RemovedFiles { is_ignored: true, ..files });
    true
}

/// Records the files that a running copy loses. They may exist only in a teammate's checkout, because Git ignores them.
fn note_removed_files(project: &mut Project, pod: &Pod, mount: &ServiceMount, bind: &ProjectBind, copy: &CopiedFiles) {
    let local: BTreeSet<String> = copy.files.iter().map(|file| file.path.clone()).collect();
    let is_single_file = local.contains("");
    let is_from_git = project.host.is_tracked(&bind.path) && project.host.was_tracked(&bind.path);
    if is_single_file || is_from_git || bind.withheld.is_some() || project.host.allows_missing_files() {
        return;
    }

    let running = running_paths(project, bind);
    let left_out = project.host.left_out(&bind.path);
    let removed = running.difference(&local).filter(|path| !is_below_any(path, &left_out)).cloned().collect();
    let Some(files) = removed_files(pod, mount, &removed) else { return };

    // Each build of assets replaces files with others of new names, so a hazard for that would recur on every deploy.
    if local.difference(&running).any(|path| !is_placeholder(path)) {
        let RemovedFiles { source, summary, .. } = files;
        let advice = "if that is not intended, apply from a checkout that has all files";
        project.warn(mount.at, format!("the service loses files that {source} is missing: {summary}; {advice}"));
        return;
    }
    project.steps.removed_files.push(files);
}

/// Returns the paths of the files in a running copy, without placeholders.
fn running_paths(project: &Project, bind: &ProjectBind) -> BTreeSet<String> {
    let items = bind.live_copies(project).into_iter().flat_map(|source| list_at(source, "items"));
    items.map(|item| text_at(item, "path")).filter(|path| !is_placeholder(path)).map(str::to_owned).collect()
}

fn is_below_any(path: &str, tops: &[String]) -> bool {
    tops.iter().any(|top| Path::new(path).starts_with(top))
}

fn removed_files(pod: &Pod, mount: &ServiceMount, paths: &BTreeSet<String>) -> Option<RemovedFiles> {
    let first = paths.first()?;
    let others = if paths.len() > 1 { format!(" and {} more", paths.len() - 1) } else { String::new() };
    Some(RemovedFiles {
        service: dns_label(&pod.service.key),
        source: mount.source.to_string(),
        target: text_at(&mount.fields, "mountPath").to_owned(),
        summary: format!("{first}{others}"),
        is_ignored: false,
    })
}

/// Returns whether a checkout has none of the files of a running copy, as happens when Git ignores them.
fn loses_files(project: &Project, bind: &ProjectBind, found: Option<&CopiedFiles>) -> bool {
    let is_missing =
        found.is_none_or(|copy| !copy.files.is_empty() && copy.files.iter().all(|file| is_placeholder(&file.path)));
    is_missing && !running_paths(project, bind).is_empty()
}

/// Mounts a PVC that each apply makes equal to the local files, and returns its name.
fn add_mirror(project: &mut Project, pod: &mut Pod, mount: &ServiceMount, bind: &ProjectBind) -> Checked<String> {
    let name = bind.mirror_name(project);
    let is_file = bind.is_file(project);
    let is_withheld = bind.withheld.is_some();
    let claim = BindClaim { name: &name, path: &bind.path, extension: None, is_file, is_mirror: true, is_withheld };
    let source = claims::add_bind(project, mount.at, claim)?;

    let mut fields = mount.fields.clone();
    fields["readOnly"] = json!(true);
    if is_file {
        fields["subPath"] = json!(files::CONTENT);
    }
    let volume = mounts::attach(pod, source, fields);
    files::annotate_copy(pod, &volume, &CopyLayout::default());
    Ok(volume)
}

/// Mounts the PVCs of the paths within a copy over it, so that it shows what services write there.
fn add_inner_volumes(project: &mut Project, pod: &mut Pod, mount: &ServiceMount, outer: &ProjectBind) -> Checked {
    for inner in project.binds.clone() {
        let Some(below) = inner.below(outer) else { continue };
        if !matches!(inner.storage(project), BindStorage::Volume) {
            continue;
        }

        let target = format!("{}/{below}", text_at(&mount.fields, "mountPath"));
        let is_free = list_at(&pod.container, "volumeMounts").iter().all(|other| text_at(other, "mountPath") != target);
        if is_free && !is_hidden(project, pod, mount, &target, &inner.claim_name(project)) {
            add_volume(project, pod, mount.at, &inner, json!({"mountPath": target, "readOnly": true}))?;
        }
    }
    Ok(())
}

/// Returns whether a tmpfs within a copy covers the target of a PVC, which would only tie the pod to its node. A running
/// pod keeps the PVC until it is replaced anyway.
fn is_hidden(project: &Project, pod: &Pod, copy: &ServiceMount, target: &str, claim: &str) -> bool {
    let container = text_at(&pod.container, "name");
    let Some(service) = project.services.iter().find(|it| dns_label(&it.key) == container) else { return false };

    let top = text_at(&copy.fields, "mountPath");
    let mut covering = mounts::tmpfs_targets(service);
    covering.retain(|tmpfs| Path::new(tmpfs).starts_with(top) && Path::new(target).starts_with(tmpfs));
    if covering.is_empty() {
        return false;
    }

    // A tmpfs at the target replaces the mount, so only the volume's position shows that the copy has added it.
    let is_replaced = covering.iter().any(|tmpfs| Path::new(tmpfs) == Path::new(target));
    let position = list_at(&pod.spec, "volumes").len();
    let is_running = replacement::kept_templates(project, service).into_iter().any(|template| {
        if is_replaced {
            return list_at(template, "spec.volumes").get(position).is_some_and(|it| text_at(it, "name") == claim);
        }

        let own = list_at(template, "spec.containers").iter().filter(|it| text_at(it, "name") == container);
        let mut running = own.flat_map(|it| list_at(it, "volumeMounts"));
        running.any(|it| text_at(it, "name") == claim && text_at(it, "mountPath") == target)
    });
    !is_running
}
