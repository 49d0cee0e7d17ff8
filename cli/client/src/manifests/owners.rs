//! Reads which projects own the objects of some manifests, and finds the project that the manifests continue.

use std::collections::BTreeMap;

use copepod_api::{
    compose::PROJECT_LABEL,
    releases::{APPLY_SET, ReleaseOrder},
    request::managers::CLI_MANAGER,
};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{
    ObjectManifest,
    continuation::{self, MemberCounts, SetOverlap},
    release_order,
};
use crate::{
    client::Client,
    error::CliResult,
    output::{list, text},
    server_limits::APPLY_PATH,
};

const READS_IN_FLIGHT_MAX: usize = 16;

const WORKLOADS: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

/// The project of the live object that a manifest describes.
#[derive(Clone, PartialEq)]
pub enum LiveOwner {
    /// The object does not exist.
    Absent,
    /// The user may not read the object.
    Hidden,
    Nobody,
    Compose(String),
    Set(String),
}

/// An existing project that manifests from another path are the files of.
pub struct ContinuedProject {
    pub set: String,
    pub overlap: SetOverlap,
    pub release: Option<ReleaseOrder>,
}

impl LiveOwner {
    /// Reads the owner for each manifest, in their order.
    pub fn of_all(client: &Client, manifests: &[ObjectManifest]) -> impl Stream<Item = CliResult<LiveOwner>> {
        stream::iter(manifests).map(move |manifest| LiveOwner::read(client, manifest)).buffered(READS_IN_FLIGHT_MAX)
    }

    pub fn of(object: &Value) -> LiveOwner {
        let metadata = &object["metadata"];
        match (metadata["labels"][PROJECT_LABEL].as_str(), metadata["annotations"][APPLY_SET].as_str()) {
            (Some(project), _) => LiveOwner::Compose(project.to_owned()),
            (None, Some(set)) => LiveOwner::Set(set.to_owned()),
            (None, None) => LiveOwner::Nobody,
        }
    }

    pub fn set(&self) -> Option<&str> {
        if let LiveOwner::Set(set) = self { Some(set) } else { None }
    }

    async fn read(client: &Client, manifest: &ObjectManifest) -> CliResult<LiveOwner> {
        match manifest.api(client).get(&manifest.name).await? {
            Ok(object) => Ok(LiveOwner::of(&object)),
            Err(status) if status.code() == 403 => Ok(LiveOwner::Hidden),
            // The write reports an invalid name or kind, with its position in the file.
            Err(status) if [400, 404, 405].contains(&status.code()) => Ok(LiveOwner::Absent),
            Err(status) => Err(status.into()),
        }
    }
}

impl ContinuedProject {
    /// Returns `None` if the manifests are the project of `derived`, the set that their path gives.
    pub async fn find(client: &Client, manifests: &[ObjectManifest], derived: &str) -> CliResult<Option<Self>> {
        if manifests.iter().any(ObjectManifest::is_of_compose) {
            return Ok(None);
        }

        let mut owners = Vec::new();
        let mut reads = std::pin::pin!(LiveOwner::of_all(client, manifests));
        while let Some(owner) = reads.try_next().await? {
            if owner.set().is_some_and(|set| continuation::includes(derived, set)) {
                return Ok(None);
            }
            owners.push(owner);
        }

        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for set in owners.iter().filter_map(LiveOwner::set) {
            *sizes.entry(set).or_default() += 1;
        }
        let Some((set, _)) = sizes.into_iter().max_by_key(|(_, size)| *size) else { return Ok(None) };
        let Some(overlap) = overlap(client, manifests, &owners, set).await? else { return Ok(None) };
        if !overlap.continues(derived, set) {
            return Ok(None);
        }

        let release = match release_order::only_namespace(manifests.iter().map(|manifest| &*manifest.namespace)) {
            Some(namespace) => release_order::of_set(client, namespace, set).await?,
            None => None,
        };
        Ok(Some(ContinuedProject { set: set.to_owned(), overlap, release }))
    }

    pub fn announce(&self, is_pruning_requested: bool) {
        let name = continuation::name_of(&self.set);
        eprintln!("continuing the project {name}, which owns these objects; --set NAME selects another project");
        if is_pruning_requested && self.overlap.objects.missing > 0 {
            eprintln!(
                "warning: nothing is pruned, because {name} was applied from another path or with --set; to delete \
                 its objects that these manifests do not have, pass --set '{name}'"
            );
        }
    }
}

/// Compares manifests with the members of a set, which a dry run of pruning lists. Returns `None` if it is refused.
async fn overlap(
    client: &Client,
    manifests: &[ObjectManifest],
    owners: &[LiveOwner],
    set: &str,
) -> CliResult<Option<SetOverlap>> {
    let keep: Vec<Value> = manifests.iter().map(ObjectManifest::place).collect();
    let txn = json!({"manager": CLI_MANAGER, "dryRun": true, "objects": [], "set": set, "prune": {"keep": keep, "all": true}});
    let answer = match client.post(APPLY_PATH, &txn).await? {
        Ok(answer) => answer,
        Err(status) if status.code() < 429 => return Ok(None),
        Err(status) => return Err(status.into()),
    };

    let count = |is_counted: fn(&str) -> bool| {
        let own = manifests.iter().zip(owners).filter(|(manifest, _)| is_counted(&manifest.kind.plural));
        let shared = own.clone().filter(|(_, owner)| owner.set() == Some(set)).count();
        let pruned = list(&answer["results"]).iter().filter(|result| result["change"] == "deleted");
        let missing = pruned.filter(|result| is_counted(text(&result["plural"]))).count();
        MemberCounts { shared, missing, added: own.count() - shared }
    };

    // Projects often share their Namespace.
    let objects = count(|plural| plural != "namespaces");
    Ok(Some(SetOverlap { objects, workloads: count(|plural| WORKLOADS.contains(&plural)) }))
}
