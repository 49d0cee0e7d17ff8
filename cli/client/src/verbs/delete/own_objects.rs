//! Limits `copepod delete -f` to the objects of the project that the files belong to.

use std::io::IsTerminal;

use copepod_api::{releases::ReleaseOrder, resource::NAMESPACES, stored_value};
use futures::TryStreamExt;

use super::Delete;
use crate::{
    client::{Client, rest_mapper},
    error::{CliError, CliResult},
    manifests::{
        self, ObjectManifest,
        continuation::{includes, is_path, name_of},
        owners::{ContinuedProject, LiveOwner},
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
    let sources = &delete.sources;
    let scope = namespace.unwrap_or(client.namespace());
    let (manifests, mut release) = manifests::read_to_delete(sources, client, namespace).await?;
    let owners: Vec<LiveOwner> = LiveOwner::of_all(client, &manifests).try_collect().await?;
    let stated: Vec<LiveOwner> = manifests.iter().map(|it| LiveOwner::of(&stored_value(it.json.as_bytes()))).collect();

    let mut project = DeletedProject { paths: sources.apply_sets(scope), owners: stated.clone() };
    project.owners.dedup();

    let derived = sources.apply_set(None, true, scope).unwrap_or_else(|| format!("{scope}:{}", sources.name()));
    let continued = ContinuedProject::find(client, &manifests, &derived).await?.filter(|it| it.overlap.is_exact());
    let set = match (&delete.set, &continued) {
        (Some(name), _) => Some(format!("{scope}:{name}")),
        (None, Some(continued)) => Some(continued.set.clone()),
        (None, None) if sources.apply_set(None, false, scope).is_none() => project.common_set(&owners),
        (None, None) => None,
    };
    if let Some(set) = set {
        let owner = LiveOwner::Set(set.clone());
        if delete.set.is_none() && project.is_foreign(&owner) {
            confirm_project(client, &set, delete.dry_run).await?;
        }
        project.owners.push(owner);

        if let Some(continued) = continued.filter(|it| it.set == set) {
            release = release.and(continued.release);
        }
    }

    let mut own = Vec::new();
    let mut deletes_any = false;
    for ((manifest, owner), stated) in manifests.into_iter().zip(&owners).zip(&stated) {
        let label = manifest.label();
        if !project.may_delete(stated, owner) {
            warn_kept(&manifest, &format!("belongs to {}", describe(owner)));
            continue;
        }
        if manifest.kind.resource() == NAMESPACES
            && let Some(other) = project.other_resident(client, &manifest.name).await?
        {
            warn_kept(&manifest, &format!("contains objects of {}", describe(&other)));
            continue;
        }

        if *owner == LiveOwner::Hidden {
            eprintln!("warning: you may not read {label}, so its project is not checked");
        }
        deletes_any |= *owner != LiveOwner::Absent;
        own.push(manifest);
    }

    if !deletes_any && own.len() < owners.len() {
        return Err(CliError::new("nothing was deleted, because other projects use these objects").hint(
            "if your project is in another namespace, pass -n; if it has another name, pass --set or --project-name",
        ));
    }
    Ok((own, release))
}

/// Reports a project that was recognised only by the names of its objects, and asks if there is a terminal.
async fn confirm_project(client: &Client, set: &str, is_dry_run: bool) -> CliResult {
    eprintln!("warning: these objects belong to the project {0}; --set '{0}' confirms that it is yours", name_of(set));
    if is_dry_run || !std::io::stdin().is_terminal() || terminal::confirm(client.cluster().await, "delete them?")? {
        return Ok(());
    }

    Err(CliError::new("nothing was deleted"))
}

/// What identifies the project of the files.
struct DeletedProject {
    /// The apply set that each local file or directory would have.
    paths: Vec<String>,
    owners: Vec<LiveOwner>,
}

impl DeletedProject {
    /// Paths cannot show that files are part of a named set, and standard input has no path. Such manifests belong to
    /// the set that owns every one of their objects.
    fn common_set(&self, owners: &[LiveOwner]) -> Option<String> {
        let mut owners = owners.iter().filter(|owner| !matches!(owner, LiveOwner::Compose(_)));
        let set = owners.next()?.set()?;
        let is_common = owners.all(|owner| owner.set() == Some(set));
        (is_common && (self.paths.is_empty() || !is_path(set))).then(|| set.to_owned())
    }

    fn may_delete(&self, stated: &LiveOwner, live: &LiveOwner) -> bool {
        match (stated, live) {
            (_, LiveOwner::Absent | LiveOwner::Hidden) => true,
            (LiveOwner::Compose(_), _) => stated == live,
            _ => !self.is_foreign(live),
        }
    }

    fn is_foreign(&self, owner: &LiveOwner) -> bool {
        match owner {
            _ if self.owners.contains(owner) => false,
            LiveOwner::Compose(_) => true,
            LiveOwner::Set(set) => !self.paths.iter().any(|path| includes(path, set) || includes(set, path)),
            _ => false,
        }
    }

    /// Returns another project whose objects would be deleted with a Namespace.
    async fn other_resident(&self, client: &Client, namespace: &str) -> CliResult<Option<LiveOwner>> {
        for kind in rest_mapper::built_in().filter(|kind| RESIDENTS.contains(&&*kind.name)) {
            let objects = match client.api_of(kind, namespace).all().await {
                Err(error) if error.is_forbidden() => continue,
                objects => objects?,
            };
            if let Some(other) = objects.iter().map(LiveOwner::of).find(|owner| self.is_foreign(owner)) {
                return Ok(Some(other));
            }
        }
        Ok(None)
    }
}

fn describe(owner: &LiveOwner) -> String {
    match owner {
        LiveOwner::Compose(project) => format!("the Compose project {project}"),
        LiveOwner::Set(set) => format!("the project {}", name_of(set)),
        _ => "a separate manifest".to_owned(),
    }
}

fn warn_kept(manifest: &ObjectManifest, reason: &str) {
    let label = manifest.label();
    let scope = if manifest.namespace.is_empty() { String::new() } else { format!(" -n {}", manifest.namespace) };
    eprintln!(
        "warning: {label} is kept, because it {reason}; to delete it anyway, run `copepod delete {label}{scope}`"
    );
}
