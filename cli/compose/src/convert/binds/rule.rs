//! Decides where the cluster keeps a path of the project.
//!
//! As in Docker, a path is a writable volume unless it is mounted only with `:ro`. A tracked single file and a tracked
//! directory of a service with several replicas are read-only copies too. Checkouts differ in what they contain and
//! track, so a running mount changes its kind only if the Compose file does.

use std::path::{Path, PathBuf};

use copepod_api::{
    compose::pod_template,
    json::{find_text, list_at, text_at},
};
use serde_json::Value;

use crate::{
    WithheldMount,
    convert::{Project, claims, mounts},
    tree::YamlNode,
    with_slashes,
};

/// The annotation of a pod with the names of the copies that are read-only because of `:ro`, with commas.
pub(super) const READ_ONLY_ANNOTATION: &str = "compose.copepod.io/read-only-binds";

/// A path of this machine, with what all of its mounts specify.
#[derive(Clone, Default)]
pub(in crate::convert) struct ProjectBind<'a> {
    pub path: PathBuf,
    /// The path as every checkout spells it. The names of objects are derived from it.
    pub key: String,
    /// The container and the target of each mount.
    pub mounts: Vec<(String, String)>,
    /// Whether every mount has `:ro`.
    pub is_marked_read_only: bool,
    /// Whether any mount has `:rw`.
    pub is_marked_writable: bool,
    /// Whether all services that mount it have several replicas, and whether one of those mounts it without `:ro`.
    pub has_only_replicas: bool,
    pub has_replicated_writer: bool,
    pub extension: Option<&'a YamlNode>,
    /// If this is set, nothing may be read from the path.
    pub withheld: Option<WithheldMount>,
    /// Whether Git ignores it. This is set only for a path that is above or below another mounted one.
    pub is_ignored: bool,
}

/// Where the files of a bind mount are.
pub(super) enum BindStorage<'a> {
    /// In a read-only copy.
    Copy,
    /// In a PVC of its own.
    Volume,
    /// In the PVC of this directory, which contains it.
    Within(ProjectBind<'a>),
}

impl<'a> ProjectBind<'a> {
    pub(super) fn storage(&self, project: &Project<'a>) -> BindStorage<'a> {
        if self.extension.is_some() || self.keeps_volume(project) {
            return BindStorage::Volume;
        }
        if let Some(outer) = self.live_enclosing(project) {
            return BindStorage::Within(outer);
        }
        if !self.is_marked_writable && (self.keeps_copy(project) || self.is_copy_by_default(project)) {
            return BindStorage::Copy;
        }

        // Even with `:ro`, a service has to see what another one writes to a directory above.
        match self.enclosing(project).filter(|_| !self.is_separate_file(project)) {
            Some(outer) => BindStorage::Within(outer),
            None if self.is_marked_read_only => BindStorage::Copy,
            None => BindStorage::Volume,
        }
    }

    /// Returns whether it is a new directory of tracked files whose kind the Compose file does not specify.
    pub(super) fn is_undecided(&self, project: &Project<'a>, storage: &BindStorage) -> bool {
        let is_new = match storage {
            BindStorage::Copy => !self.has_live_copy(project),
            BindStorage::Volume => !claims::exists(project, &self.claim_name(project)) && self.extension.is_none(),
            BindStorage::Within(_) => false,
        };
        is_new
            && !project.options.is_portable
            && !self.is_marked_writable
            && project.binds.iter().all(|inner| inner.below(self).is_none() || inner.is_marked_read_only)
            && !self.is_file(project)
            && project.host.is_tracked(&self.path)
    }

    /// Returns the name of the first Secret of its copy.
    pub(super) fn secret_name(&self, project: &Project) -> String {
        mounts::name_for_path(project, &self.key)
    }

    /// Returns the name of its writable PVC.
    pub(super) fn claim_name(&self, project: &Project) -> String {
        self.name_with(project, if self.is_file(project) { ":file" } else { "" })
    }

    /// Returns the name of the PVC of a large copy. An apply deletes files there, so it is never the writable PVC.
    pub(super) fn mirror_name(&self, project: &Project) -> String {
        self.name_with(project, if self.is_file(project) { ":file:copy" } else { ":copy" })
    }

    /// Returns whether it is a single file. A checkout without the file learns that from the name of the PVC.
    pub(super) fn is_file(&self, project: &Project) -> bool {
        self.withheld.is_none() && project.host.is_file(&self.path)
            || [":file", ":file:copy"]
                .iter()
                .map(|suffix| self.name_with(project, suffix))
                .any(|name| project.live("PersistentVolumeClaim", &name).is_some() || claims::is_copied(project, &name))
    }

    /// Returns whether this machine has anything at the path besides placeholders.
    pub(super) fn has_content(&self, project: &Project) -> bool {
        self.withheld.is_none() && claims::has_files(project, &self.path)
    }

    /// Returns its path relative to a directory that contains it.
    pub(super) fn below(&self, outer: &ProjectBind) -> Option<String> {
        self.path.strip_prefix(&outer.path).ok().map(with_slashes).filter(|below| !below.is_empty())
    }

    /// Returns the sources of projected volumes through which running services have a copy of it.
    pub(super) fn live_copies(&self, project: &Project<'a>) -> Vec<&'a Value> {
        let name = self.secret_name(project);
        let volumes = project.live_workloads().flat_map(|workload| list_at(pod_template(workload), "spec.volumes"));
        let sources = volumes.flat_map(|volume| list_at(volume, "projected.sources"));
        let objects = sources.filter_map(|source| source.get("secret").or(source.get("configMap")));
        objects.filter(|object| text_at(object, "name") == name).collect()
    }

    pub(super) fn has_live_mirror(&self, project: &Project) -> bool {
        !live_mounts(project, &self.mirror_name(project)).is_empty()
    }

    /// Returns whether running services have it in the PVC of `owner`, and this container mounts that PVC.
    pub(super) fn is_running_in(&self, project: &Project<'a>, owner: &ProjectBind, container: &str) -> bool {
        let mounts = live_mounts(project, &owner.claim_name(project));
        let below = self.below(owner);
        let is_there =
            below.is_none() || mounts.iter().any(|(_, mount)| find_text(mount, "subPath") == below.as_deref());
        is_there && mounts.iter().any(|(name, _)| *name == container)
    }

    /// Returns whether it is an ignored file that is only read, and that the mounts above it leave out.
    fn is_separate_file(&self, project: &Project) -> bool {
        self.is_ignored
            && self.is_marked_read_only
            && self.is_file(project)
            && !project.binds.iter().any(|outer| outer.is_ignored && self.below(outer).is_some())
    }

    /// Only a release can update the tracked files in a PVC, so all tracked paths of portable objects are copies.
    fn is_copy_by_default(&self, project: &Project) -> bool {
        let needs_copy = project.options.is_portable
            || project.host.is_file(&self.path)
            || self.has_only_replicas
            || self.has_replicated_writer;
        needs_copy && project.host.is_tracked(&self.path)
    }

    fn name_with(&self, project: &Project, suffix: &str) -> String {
        mounts::name_for_path(project, &format!("{}{suffix}", self.key))
    }

    pub(super) fn has_live_copy(&self, project: &Project<'a>) -> bool {
        !self.live_copies(project).is_empty() || self.has_live_mirror(project)
    }

    /// Returns whether it has a PVC that stays in use. Only adding `:ro` to its last writer replaces that by a copy.
    fn keeps_volume(&self, project: &Project<'a>) -> bool {
        let claim = self.claim_name(project);
        if !claims::exists(project, &claim) {
            return false;
        }

        let mounts = live_mounts(project, &claim);
        if !self.is_marked_read_only {
            return self.is_marked_writable || !mounts.is_empty() || !self.keeps_copy(project);
        }
        if self.has_live_copy(project) {
            return false;
        }

        let writers: Vec<(String, String)> = mounts
            .iter()
            .filter(|(_, mount)| mount["readOnly"] != true)
            .map(|(container, mount)| (container.to_string(), text_at(mount, "mountPath").to_owned()))
            .collect();
        let was_marked_now = !writers.is_empty() && writers.iter().all(|writer| self.mounts.contains(writer));
        !((mounts.is_empty() || was_marked_now) && self.has_content(project))
    }

    /// Returns whether it has a copy that stays in use. It is decided again if its `:ro` was removed.
    fn keeps_copy(&self, project: &Project<'a>) -> bool {
        let name = self.secret_name(project);
        let was_marked = project.live_workloads().any(|workload| {
            let marked = pod_template(workload)["metadata"]["annotations"][READ_ONLY_ANNOTATION].as_str();
            marked.is_some_and(|names| names.split(',').any(|marked| marked == name))
        });
        self.has_live_copy(project) && (self.is_marked_read_only || !was_marked)
    }

    /// Returns the directory in whose PVC a running service has this path, even if no enabled service mounts that.
    fn live_enclosing(&self, project: &Project<'a>) -> Option<ProjectBind<'a>> {
        for (path, key) in self.path.ancestors().zip(Path::new(&self.key).ancestors()).skip(1) {
            let outer = match project.binds.iter().find(|outer| outer.path == path) {
                Some(outer) => outer.clone(),
                None => {
                    let withheld = self.withheld;
                    ProjectBind { path: path.to_owned(), key: with_slashes(key), withheld, ..ProjectBind::default() }
                }
            };

            let below = self.below(&outer);
            let mounts = live_mounts(project, &outer.claim_name(project));
            if mounts.iter().any(|(_, mount)| find_text(mount, "subPath") == below.as_deref()) {
                return Some(outer);
            }
        }
        None
    }

    /// Returns the directory whose PVC has the nearest mounted directory above this path.
    fn enclosing(&self, project: &Project<'a>) -> Option<ProjectBind<'a>> {
        let above = project.binds.iter().filter(|outer| self.below(outer).is_some());
        let nearest = above.max_by_key(|outer| outer.path.components().count())?;
        match nearest.storage(project) {
            BindStorage::Copy => None,
            BindStorage::Volume => Some(nearest.clone()),
            BindStorage::Within(outer) => Some(outer),
        }
    }
}

/// Returns the mounts of a PVC in running services, each with the name of its container.
fn live_mounts<'a>(project: &Project<'a>, claim: &str) -> Vec<(&'a str, &'a Value)> {
    let mut found = Vec::new();
    for container in project.live_workloads().flat_map(|workload| list_at(pod_template(workload), "spec.containers")) {
        let mounts = list_at(container, "volumeMounts").iter().filter(|mount| text_at(mount, "name") == claim);
        found.extend(mounts.map(|mount| (text_at(container, "name"), mount)));
    }
    found
}
