//! Reads which projects own the objects of some manifests, and finds the project that the manifests continue.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use copepod_api::{
    json::at,
    projects::{APPLIED_BY, ApplySetName, ObjectOwner},
    releases::{Release, ReleaseHistory},
    request::managers::CLI_MANAGER,
};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{
    ObjectManifest,
    continuation::{self, MemberCounts, PathEvidence, ProjectMatch, SetOverlap},
    release_order,
};
use crate::{
    client::Client,
    error::CliResult,
    output::{list, text},
    releases,
    server_limits::{APPLY_PATH, ServerLimits},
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
    Project(ObjectOwner),
}

/// An existing project that manifests from another path are the files of.
pub struct ContinuedProject {
    pub set: String,
    pub may_prune: bool,
    has_other_members: bool,
}

impl LiveOwner {
    /// Reads the owner for each manifest, in their order.
    pub fn of_all<'a>(
        client: &Client,
        manifests: impl IntoIterator<Item = &'a ObjectManifest>,
    ) -> impl Stream<Item = CliResult<LiveOwner>> {
        stream::iter(manifests).map(move |manifest| LiveOwner::read(client, manifest)).buffered(READS_IN_FLIGHT_MAX)
    }

    pub fn owner(&self) -> Option<&ObjectOwner> {
        if let LiveOwner::Project(owner) = self { Some(owner) } else { None }
    }

    pub fn set(&self) -> Option<&str> {
        if let LiveOwner::Project(ObjectOwner::Set(set)) = self { Some(set) } else { None }
    }

    async fn read(client: &Client, manifest: &ObjectManifest) -> CliResult<LiveOwner> {
        match manifest.api(client).get(&manifest.name).await? {
            Ok(object) => Ok(ObjectOwner::of_manifest(&object).map_or(LiveOwner::Nobody, LiveOwner::Project)),
            Err(status) if status.code() == 403 => Ok(LiveOwner::Hidden),
            // The write reports an invalid name or kind, with its position in the file.
            Err(status) if [400, 404, 405].contains(&status.code()) => Ok(LiveOwner::Absent),
            Err(status) => Err(status.into()),
        }
    }
}

impl ContinuedProject {
    /// Returns `None` if the manifests are the project of `derived`, the set that their path gives.
    pub async fn find(
        client: &Client,
        manifests: &[ObjectManifest],
        derived: &str,
        directory: Option<&Path>,
    ) -> CliResult<Option<Self>> {
        if ServerLimits::of(client).await?.is_none() {
            return Ok(None);
        }

        let derived = ApplySetName::parse(derived);
        let mut owners = Vec::new();
        let mut reads = std::pin::pin!(LiveOwner::of_all(client, manifests));
        while let Some(owner) = reads.try_next().await? {
            if owner.set().is_some_and(|set| continuation::includes(derived, ApplySetName::parse(set))) {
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

        let owner = ApplySetName::parse(set);
        let histories = release_order::histories(client, manifests).await?.unwrap_or_default();
        let mut evidence = repository_evidence(directory, histories.get(&owner.project()));
        if owner.path().is_absolute() && !owner.path().exists() {
            evidence = PathEvidence::Gone;
        }

        let may_prune = match overlap.judge(derived, owner, evidence) {
            ProjectMatch::Separate => return Ok(None),
            ProjectMatch::Part => false,
            ProjectMatch::Complete => true,
        };
        Ok(Some(ContinuedProject { set: set.to_owned(), may_prune, has_other_members: overlap.objects.missing > 0 }))
    }

    /// Returns the warning for a `--prune` that cannot be followed.
    pub fn pruning_warning(&self) -> Option<String> {
        if self.may_prune || !self.has_other_members {
            return None;
        }

        let ApplySetName(name) = ApplySetName::parse(&self.set);
        Some(format!(
            "nothing is pruned, because these manifests may be only a part of {name}; to delete its objects that they \
             do not have, pass --set '{name}'"
        ))
    }
}

/// Returns the line that reports a project which was recognised by its objects.
pub fn continuation_notice(owner: &ObjectOwner) -> String {
    format!("continuing {owner}, which owns these objects; --set NAME selects another project")
}

/// Looks for a project's commit in the checkout at `directory`. It takes the oldest one, because a newer release may
/// come from another repository that was mistaken for a clone.
pub fn repository_evidence(directory: Option<&Path>, history: Option<&ReleaseHistory>) -> PathEvidence {
    let oldest = history.and_then(|history| history.all().iter().rfind(|release| !release.spec.commit.is_empty()));
    match directory.zip(oldest).and_then(|(directory, oldest)| releases::has_commit(directory, &oldest.spec.commit)) {
        Some(true) => PathEvidence::SameRepository,
        Some(false) => PathEvidence::OtherRepository,
        None => PathEvidence::Unknown,
    }
}

/// Returns the items that identify a project: its workloads, or without any, everything but Namespaces.
pub fn identifying<T>(items: &[T], plural: impl Fn(&T) -> &str) -> Vec<&T> {
    let workloads: Vec<&T> = items.iter().filter(|item| WORKLOADS.contains(&plural(item))).collect();
    if workloads.is_empty() {
        return items.iter().filter(|item| plural(item) != "namespaces").collect();
    }
    workloads
}

/// Returns whether the manifests have every object that identifies a release.
pub fn covers(manifests: &[ObjectManifest], release: &Release) -> bool {
    let members = identifying(&release.spec.objects, |member| &member.plural);
    members.iter().all(|member| manifests.iter().any(|it| it.name == member.name && it.kind.plural == member.plural))
}

/// Returns the sources that the objects of these manifests record, as far as they are members of `set`.
pub async fn recorded_sources(
    client: &Client,
    manifests: &[ObjectManifest],
    owners: &[LiveOwner],
    set: &str,
) -> CliResult<BTreeSet<String>> {
    let mut sources = BTreeSet::new();
    for (manifest, owner) in manifests.iter().zip(owners) {
        if owner.set() != Some(set) {
            continue;
        }

        let object = match manifest.api(client).get(&manifest.name).await? {
            Ok(object) => object,
            Err(status) if status.code() == 404 => continue,
            Err(status) => return Err(status.into()),
        };
        if let Some((_, source)) = text(&at(&object, "metadata.annotations")[APPLIED_BY]).split_once(':') {
            sources.insert(source.to_owned());
        }
    }
    Ok(sources)
}

/// Compares manifests with the members of a set, which a dry run of pruning lists. Returns `None` if it is refused.
pub async fn overlap(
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
