//! Limits `copepod delete -f` to the objects of the project that the files belong to.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal,
    path::Path,
};

use copepod_api::{
    Key,
    projects::{ApplySetName, ObjectOwner},
    pulled_images::without_pin,
    releases::{ReleaseHistory, ReleaseOrder},
    resource::NAMESPACES,
};
use futures::TryStreamExt;
use serde_json::Value;

use super::Delete;
use crate::{
    client::{Client, rest_mapper},
    error::{CliError, CliResult, ErrorContext},
    manifests::{
        self, ObjectManifest,
        continuation::{
            PathEvidence, in_repository, is_manifest, is_path, lists_paths, overlaps, project_of_source, split_source,
        },
        file_project::{applied_paths, compose_project},
        owners::{LiveOwner, covers, identifying, overlap, recorded_sources, repository_evidence},
        release_order,
    },
    streams::terminal,
};

/// The kinds by which another project is noticed in a Namespace.
const RESIDENTS: [&str; 6] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Service", "PersistentVolumeClaim"];

/// Returns the manifests whose objects may be deleted, and the project whose releases are deleted with them.
pub async fn read(
    delete: &Delete,
    client: &Client,
    namespace: Option<&str>,
) -> CliResult<(Vec<ObjectManifest>, Option<ReleaseOrder>)> {
    let scope = namespace.unwrap_or(client.namespace());
    let (manifests, compose_release) = manifests::read_to_delete(&delete.sources, client, namespace).await?;
    let owners: Vec<LiveOwner> = LiveOwner::of_all(client, &manifests).try_collect().await?;
    let histories = release_order::histories(client, &manifests).await?.unwrap_or_default();

    let mut project = DeletedProject::new(delete, scope, &manifests, histories);
    project.names.extend(compose_release.as_ref().map(|order| order.project.clone()));
    if delete.set.is_none() {
        project.recognise_named_sets(delete, client, &manifests, &owners).await?;
    }
    if let Some(guessed) = project.recognise(delete, &manifests, &owners) {
        let is_copy = is_matching_copy(delete, client, &manifests, project.histories.get(&guessed.project())).await?;
        confirm_project(client, guessed, is_copy).await?;
        project.names.insert(guessed.project());
    }

    let is_directory = delete.sources.apply_set(delete.set.as_deref(), false, scope).is_some();
    let release = compose_release.or_else(|| project.ended_release(&manifests).filter(|_| is_directory));

    if let Some(home) = release_order::only_namespace(&manifests).filter(|_| !project.histories.is_empty()) {
        project.present = project.other_residents(client, home).await?.iter().map(ObjectOwner::project).collect();
    }
    let shared = project.shared_objects(&manifests);
    let is_only_shared = shared.len() == manifests.len();
    let is_only_cluster_scoped = manifests.iter().all(|manifest| manifest.namespace.is_empty());

    let mut own = Vec::new();
    let mut deletes_any = false;
    let mut has_foreign = false;
    for (manifest, owner) in manifests.into_iter().zip(&owners) {
        let label = manifest.label();
        if !project.may_delete(&manifest, owner) {
            let owner = owner.owner().map_or("a separate manifest".to_owned(), ToString::to_string);
            warn_kept(&manifest, &format!("belongs to {owner}"));
            has_foreign = true;
            continue;
        }

        // Files that have nothing else can only mean that the object is to be deleted.
        if let Some(other) = shared.get(&key_of(&manifest)).filter(|_| *owner != LiveOwner::Absent) {
            if !is_only_shared {
                warn_kept(&manifest, &format!("is also in the project {other}"));
                continue;
            }
            eprintln!("warning: {label} is also in the project {other}");
        }
        if manifest.kind.resource() == NAMESPACES {
            let others = project.other_residents(client, &manifest.name).await?;
            let is_protected = |it: &&ObjectOwner| !is_only_cluster_scoped || !matches!(it, ObjectOwner::Files { .. });
            if let Some(other) = others.iter().find(is_protected) {
                warn_kept(&manifest, &format!("contains objects of {other}"));
                has_foreign = true;
                continue;
            }
            if let Some(other) = others.first() {
                eprintln!("warning: {label} contains objects of {other}");
            }
        }

        if *owner == LiveOwner::Hidden {
            eprintln!("warning: you may not read {label}, so its project is not checked");
        }
        deletes_any |= *owner != LiveOwner::Absent;
        own.push(manifest);
    }

    if has_foreign && !deletes_any {
        return Err(CliError::new("nothing was deleted, because other projects use these objects").hint(
            "if your project is in another namespace, pass -n; if it has another name, pass --set or --project-name",
        ));
    }
    Ok((own, release))
}

/// Returns whether the manifests have all objects that identify a project, with the settings of the live objects.
async fn is_matching_copy(
    delete: &Delete,
    client: &Client,
    manifests: &[ObjectManifest],
    history: Option<&ReleaseHistory>,
) -> CliResult<bool> {
    let evidence = repository_evidence(delete.sources.directory().as_deref(), history);
    let is_part = history.and_then(ReleaseHistory::live).is_some_and(|live| !covers(manifests, live));
    if is_part || evidence == PathEvidence::OtherRepository {
        return Ok(false);
    }

    let compared = identifying(manifests, |manifest| &manifest.kind.plural);
    for manifest in compared {
        let written = serde_json::from_str::<Value>(&manifest.json).context("the manifest")?;
        let live = manifest.api(client).get(&manifest.name).await??;
        if !has_settings(&live, &written) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether a live value has every written setting. Defaults, metadata, scale and pinned digests are ignored.
fn has_settings(live: &Value, written: &Value) -> bool {
    match (live, written) {
        (_, Value::Null) => true,
        (_, Value::Object(fields)) => fields.iter().all(|(name, value)| {
            matches!(name.as_str(), "metadata" | "replicas" | "status") || has_settings(&live[name.as_str()], value)
        }),
        (_, Value::Array(items)) => items.iter().enumerate().all(|(index, item)| has_settings(&live[index], item)),
        (Value::String(live), Value::String(written)) => live == written || without_pin(live) == written,
        _ => live == written,
    }
}

/// Asks about a project that was recognised only by its objects. A script has to specify it, unless it has a copy of
/// the project's files.
async fn confirm_project(client: &Client, owner: &ObjectOwner, is_copy: bool) -> CliResult {
    let problem = format!("these objects belong to {owner}, which was applied from another path");
    if std::io::stdin().is_terminal() {
        eprintln!("warning: {problem}");
        if terminal::confirm(client.cluster().await, "is that your project?")? {
            return Ok(());
        }
    } else if is_copy {
        eprintln!("warning: {problem}; deleting them, because they match these files");
        return Ok(());
    }

    Err(CliError::new(format!("nothing was deleted, because {problem}")).hint(format!(
        "if that is your project, pass --set {}; if yours is in another namespace, pass -n",
        owner.project()
    )))
}

/// What identifies the project of the files.
struct DeletedProject {
    /// The files, directories and URLs, named as apply sets are.
    paths: Vec<String>,
    /// The project that the path gives.
    stated: String,
    /// The projects whose objects may be deleted, wherever they were applied from.
    names: BTreeSet<String>,
    compose_projects: BTreeSet<String>,
    /// The other projects with workloads, Services or PVCs in the namespace.
    present: BTreeSet<String>,
    histories: BTreeMap<String, ReleaseHistory>,
}

impl DeletedProject {
    fn new(
        delete: &Delete,
        scope: &str,
        manifests: &[ObjectManifest],
        histories: BTreeMap<String, ReleaseHistory>,
    ) -> DeletedProject {
        let source = delete.sources.name();
        let sets = delete.sources.apply_sets(scope);
        let paths = sets.iter().map(|set| ApplySetName::parse(set).0.to_owned()).chain(split_source(&source));
        let stated = project_of_source(&source);

        let mut names = BTreeSet::from_iter(delete.set.as_deref().map(|name| ApplySetName(name).project()));
        names.insert(stated.clone());

        let compose_projects = manifests.iter().filter_map(compose_project).collect();
        DeletedProject { paths: paths.collect(), stated, names, compose_projects, present: BTreeSet::new(), histories }
    }

    /// Adds the projects that these files were applied to with `--set`.
    async fn recognise_named_sets(
        &mut self,
        delete: &Delete,
        client: &Client,
        manifests: &[ObjectManifest],
        owners: &[LiveOwner],
    ) -> CliResult {
        let foreign = owners.iter().filter(|live| live.owner().is_some_and(|owner| self.is_foreign(owner)));
        let sets: BTreeSet<&str> = foreign.filter_map(LiveOwner::set).collect();

        for set in sets {
            let name = ApplySetName::parse(set);
            let project = name.project();
            let evidence = repository_evidence(delete.sources.directory().as_deref(), self.histories.get(&project));
            let sources = recorded_sources(client, manifests, owners, set).await?;

            // Version 0.3.0 recorded no source.
            let mut has_path = sources.is_empty() && is_path(name);
            let mut is_own = false;
            for source in sources {
                has_path |= lists_paths(&source) && !is_temporary(&source);
                let files = ObjectOwner::Files { project: project.clone(), source };
                is_own |=
                    !self.is_foreign(&files) || evidence == PathEvidence::SameRepository && self.has_same_place(&files);
            }

            if !is_own && !has_path {
                is_own =
                    overlap(client, manifests, owners, set).await?.is_some_and(|it| it.matches_without_path(evidence));
            }
            if is_own {
                self.names.insert(project);
            }
        }
        Ok(())
    }

    /// Adds the projects that evidently are those of the files. Returns one that only the names of the objects suggest.
    fn recognise<'a>(
        &mut self,
        delete: &Delete,
        manifests: &[ObjectManifest],
        owners: &'a [LiveOwner],
    ) -> Option<&'a ObjectOwner> {
        let pairs: Vec<_> = manifests.iter().zip(owners).collect();
        let identifying = identifying(&pairs, |(manifest, _)| &manifest.kind.plural);
        let all_exist = identifying.iter().all(|(_, owner)| **owner != LiveOwner::Absent);
        let has_paths = lists_paths(&delete.sources.name());

        let mut distinct: Vec<&ObjectOwner> = owners.iter().filter_map(LiveOwner::owner).collect();
        distinct.dedup();
        for owner in distinct {
            let history = self.histories.get(&owner.project());
            let is_own = match owner {
                ObjectOwner::Compose(_) => false,
                _ if !self.is_foreign(owner) => true,
                // A pipe has no path to compare. The files are another application if each has what the other does not.
                ObjectOwner::Files { source, .. } if !has_paths || !lists_paths(source) => {
                    let is_same_form = has_paths == lists_paths(source);
                    let live = history.and_then(ReleaseHistory::live);
                    all_exist || is_same_form && live.is_none_or(|live| covers(manifests, live))
                }
                ObjectOwner::Files { source, .. } if is_temporary(source) => {
                    all_exist && history.and_then(ReleaseHistory::live).is_some_and(|live| covers(manifests, live))
                }
                _ => {
                    self.has_same_place(owner)
                        && repository_evidence(delete.sources.directory().as_deref(), history)
                            == PathEvidence::SameRepository
                }
            };

            // A project that owns only a shared ConfigMap does not become this one.
            let has_no_workload =
                history.and_then(ReleaseHistory::live).is_none_or(|it| it.spec.images().next().is_none());
            let is_identified = identifying.iter().any(|(_, it)| it.owner() == Some(owner));
            if is_own && (is_identified || has_no_workload) {
                self.names.insert(owner.project());
            }
        }

        let guessed = identifying.first()?.1.owner()?;
        let is_only_owner =
            identifying.iter().all(|(_, it)| it.owner().is_some_and(|it| it.project() == guessed.project()));
        let is_stated = delete.set.is_some() || !self.compose_projects.is_empty();
        let may_be_own = is_only_owner && !is_stated && !matches!(guessed, ObjectOwner::Compose(_));
        (may_be_own && self.is_foreign(guessed)).then_some(guessed)
    }

    /// Returns whether an object was applied from one of these paths in any checkout.
    fn has_same_place(&self, owner: &ObjectOwner) -> bool {
        let own: Vec<String> = self.paths.iter().filter_map(|path| in_repository(path)).collect();
        let mut applied = applied_paths(owner).into_iter().filter_map(|path| in_repository(&path));
        applied.any(|applied| own.iter().any(|own| overlaps(ApplySetName(own), ApplySetName(&applied))))
    }

    fn is_foreign(&self, owner: &ObjectOwner) -> bool {
        if let ObjectOwner::Compose(project) = owner {
            return !self.compose_projects.contains(project);
        }

        let mut applied = applied_paths(owner).into_iter();
        let is_from_here =
            applied.any(|applied| self.paths.iter().any(|own| overlaps(ApplySetName(own), ApplySetName(&applied))));
        !is_from_here && !self.names.contains(&owner.project())
    }

    fn may_delete(&self, manifest: &ObjectManifest, live: &LiveOwner) -> bool {
        match (compose_project(manifest), live) {
            (_, LiveOwner::Absent | LiveOwner::Hidden) | (None, LiveOwner::Nobody) => true,
            (Some(stated), _) => live.owner() == Some(&ObjectOwner::Compose(stated)),
            (None, LiveOwner::Project(owner)) => !self.is_foreign(owner) || self.is_left_by(owner, manifest),
        }
    }

    /// Returns whether an object was shared with a project that has been deleted, and was kept for this one.
    fn is_left_by(&self, owner: &ObjectOwner, manifest: &ObjectManifest) -> bool {
        let key = key_of(manifest);
        let is_own = self.names.iter().filter_map(|name| self.histories.get(name)).any(|history| history.shares(&key));

        // A project that never had workloads, such as a directory of common configuration, is not deleted for having none.
        let project = owner.project();
        let live = self.histories.get(&project).and_then(ReleaseHistory::live);
        let had_workloads = live.is_none_or(|live| live.spec.images().next().is_some());
        is_own && had_workloads && !manifest.namespace.is_empty() && !self.present.contains(&project)
    }

    /// Returns the project that ends with these files.
    fn ended_release(&self, manifests: &[ObjectManifest]) -> Option<ReleaseOrder> {
        let own = self.names.iter().filter_map(|name| self.histories.get(name));
        let mut newest = own.filter(|history| !history.is_of_single_files()).filter_map(ReleaseHistory::newest);
        let ended = newest.find(|release| release.spec.project == self.stated || covers(manifests, release))?;
        Some(ReleaseOrder {
            namespace: ended.metadata.namespace.clone(),
            project: ended.spec.project.clone(),
            ..ReleaseOrder::default()
        })
    }

    /// Returns the objects that a project which still runs also has in its files, each with that project.
    fn shared_objects(&self, manifests: &[ObjectManifest]) -> BTreeMap<Key, String> {
        let mut shared = BTreeMap::new();
        for (project, history) in self.histories.iter().filter(|(project, _)| self.present.contains(*project)) {
            let keys = manifests.iter().map(key_of).filter(|key| key.resource != NAMESPACES && history.shares(key));
            shared.extend(keys.map(|key| (key, project.clone())));
        }
        shared
    }

    /// Returns the other projects whose objects would be deleted with a Namespace.
    async fn other_residents(&self, client: &Client, namespace: &str) -> CliResult<Vec<ObjectOwner>> {
        let mut others = Vec::new();
        for kind in rest_mapper::built_in().filter(|kind| RESIDENTS.contains(&&*kind.name)) {
            let objects = match client.api_of(kind, namespace).all().await {
                Err(error) if error.is_forbidden() => continue,
                objects => objects?,
            };
            others.extend(objects.iter().filter_map(ObjectOwner::of_manifest).filter(|owner| self.is_foreign(owner)));
        }
        Ok(others)
    }
}

/// Returns whether a source says nothing about a project, because a script has rendered templates into its paths.
fn is_temporary(source: &str) -> bool {
    let Ok(directory) = crate::os::canonical(&std::env::temp_dir()) else { return false };
    split_source(source).iter().all(|path| is_scratch_path(ApplySetName(path).path(), &directory))
}

/// Recognises a file directly in the temporary directory, and a removed path that `mktemp` has named. Any other
/// missing path may be a project's directory on another machine.
fn is_scratch_path(path: &Path, temporary: &Path) -> bool {
    let Ok(within) = path.strip_prefix(temporary) else { return false };
    let is_file = path.parent() == Some(temporary) && (path.is_file() || is_manifest(path));
    is_file || within.to_string_lossy().starts_with("tmp.") && !path.exists()
}

fn key_of(manifest: &ObjectManifest) -> Key {
    Key::new(manifest.kind.resource(), manifest.namespace.as_str(), manifest.name.as_str())
}

fn warn_kept(manifest: &ObjectManifest, reason: &str) {
    let label = manifest.label();
    let scope = if manifest.namespace.is_empty() { String::new() } else { format!(" -n {}", manifest.namespace) };
    eprintln!(
        "warning: {label} is kept, because it {reason}; to delete it anyway, run `copepod delete {label}{scope}`"
    );
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_copy_may_differ_only_in_what_the_cluster_changes() {
        let image = copepod_api::pulled_images::pinned("blog:1", &format!("sha256:{}", "a".repeat(64))).unwrap();
        let live = json!({"replicas": 3, "containers": [{"name": "web", "image": image, "tty": false}]});
        for (written, expected) in [
            (json!({"replicas": 1, "containers": [{"name": "web", "image": "blog:1"}]}), true),
            (json!({"containers": [{"name": "web", "image": "wiki:1"}]}), false),
            (json!({"containers": [{"name": "web", "args": ["wiki"]}]}), false),
            (json!({"containers": [{"name": "web"}, {"name": "proxy"}]}), false),
        ] {
            assert_eq!(has_settings(&live, &written), expected, "{written}");
        }
    }

    #[test]
    fn a_missing_directory_is_not_taken_for_a_rendered_template() {
        let temporary = tempfile::tempdir().unwrap();
        for (path, expected) in [
            ("rendered.yaml", true),
            ("tmp.h3Xk9aQ2Lm", true),
            ("tmp.h3Xk9aQ2Lm/web.yaml", true),
            ("blog", false),
            ("blog/db.yaml", false),
        ] {
            assert_eq!(is_scratch_path(&temporary.path().join(path), temporary.path()), expected, "{path}");
        }
    }
}
