//! Releases: the numbered applies of a project.
//!
//! A Release says what was applied, by whom, and how that ended, and holds nothing secret. The manifests are in Secrets
//! beside it (`content`). Only servers write either; `copepod-releases` decides what they write.

pub mod content;
mod history;
mod patience;

use std::collections::{BTreeMap, BTreeSet};

pub use history::ReleaseHistory;
pub use patience::patience;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use crate::rollouts::MIGRATION;
use crate::{Key, Object, Resource, Timestamp, resource::SECRETS, rollouts::workloads::WorkloadVerdict};

/// The group and the resource that a CustomResourceDefinition defines in every cluster.
pub const RELEASES: Resource = Resource::known("copepod.io", "releases");

/// The label of a Release with the name of its project.
pub const RELEASE_OF: &str = "copepod.io/project";

/// The annotation that says which apply set an object is a member of.
pub const APPLY_SET: &str = "copepod.io/apply-set";

/// Followed by the number of a transaction: the annotation of a Release whose transaction was undone.
pub const UNDONE_PREFIX: &str = "undone.copepod.io/";

/// Followed by the name of a project: the Secret with its variables.
pub const VARIABLES_PREFIX: &str = "copepod.variables.";

/// The reason of a refusal that passes: another release is under way, or has just come in between.
pub const RELEASE_CONFLICT: &str = "ReleaseConflict";

/// The reason of a refusal that concerns only the record: the same objects can be applied without a release.
pub const NOT_RECORDED: &str = "ReleaseNotRecorded";

/// Whether an object is a Release, or a Secret with the content of one.
pub fn is_record(key: &Key) -> bool {
    key.resource == RELEASES || key.resource == SECRETS && key.name().starts_with(content::NAME_PREFIX)
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct Release {
    pub metadata: ReleaseMetadata,
    pub spec: ReleaseSpec,
    pub status: ReleaseStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReleaseMetadata {
    pub name: String,
    pub namespace: String,
    pub creation_timestamp: Option<Timestamp>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReleaseSpec {
    pub project: String,
    /// What people see instead of `project` if nobody chose that name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub title: String,
    pub number: u64,
    pub cause: ReleaseCause,
    /// For a rollback: the release that first had these manifests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restores: Option<u64>,
    /// For a rollback with other variables than those of `restores`: the release that was live when they were kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variables_of: Option<u64>,
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub commit: String,
    /// The commit that its pushed images came from, if that is not `commit`. It is empty if they came without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_commit: Option<String>,
    /// For a promotion: the namespace that its `builds` were taken from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub images_from: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub note: String,
    /// It applies only some files of the project. The other objects are listed without a step.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    pub objects: Vec<ReleasedObject>,
    /// By the complete name of an image that was built for it: the manifest that the tag had when it began, or nothing.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub builds: BTreeMap<String, String>,
    /// Pinned images that somebody has rolled back from. Only servers up to 0.4.0 write this.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withdrawn_images: Vec<String>,
    /// The names of the Secrets with the content, in their order.
    pub content: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseCause {
    #[default]
    Apply,
    Variables,
    Rollback,
    AutomaticRollback,
    /// What ran without a release when the next one came, so that this can be taken back.
    Adopted,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReleasedObject {
    pub group: String,
    pub version: String,
    pub plural: String,
    pub name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cluster_scoped: bool,
    /// The Compose service that it runs.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub migration: bool,
    /// When it is applied. `None` for what belongs to the release and is left as it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<u32>,
    /// It existed before any release had it, so no rollback deletes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub predates: bool,
    /// The release changes configuration that this workload restarts for.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reconfigured: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReleaseStatus {
    pub phase: ReleasePhase,
    /// What it waits for, or why it has failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// When the phase or the step changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// The last step that was applied, unless it was rolled out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<u32>,
    /// After a failure: what these steps have changed is as the live release has it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reverted: bool,
    /// When it replaced the release before it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rolled_out_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<ReleaseFailure>,
    /// By workload: a hash of the pod template that the rollout left.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub templates: BTreeMap<String, String>,
    /// The workloads that were changed or deleted since, without a release.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed: Vec<String>,
    /// By image that has no pin in the manifests: the digest that its pods ran while the release was live.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub digests: BTreeMap<String, String>,
    /// The workloads that are not ready, while the release is under way, or is live and has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workloads: Option<Vec<WorkloadVerdict>>,
    /// By Compose pod that the release has stopped, and that may still be finishing its work: the end of its grace period.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub stopping: BTreeMap<String, Timestamp>,
    /// Describes each container of those pods that was killed although it handled its stop signal.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub killed: BTreeSet<String>,
    /// In the project's newest release: the number of `ReleaseHistory::live`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub live_release: Option<u64>,
    /// In the project's newest release: the number of `ReleaseHistory::rollback_target`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_target: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleasePhase {
    /// Its migrations run, or the services that they need start. The release before it still runs.
    Migrating,
    Progressing,
    Succeeded,
    #[default]
    Failed,
    /// It failed, and the cluster has gone back to an earlier release.
    RolledBack,
    /// The next release came before it had succeeded or failed.
    Superseded,
    /// A rollback or an undo came before its rollout.
    Cancelled,
}

/// Where to look for the cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseFailure {
    /// As `ReleasedObject::label`.
    pub object: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pod: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub container: String,
}

/// The field `release` of a client's transaction.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ReleaseOrder {
    pub namespace: String,
    pub project: String,
    pub commit: String,
    /// What it does to the variables, if nothing else was asked for.
    pub note: String,
    /// The live release that the objects were made for, or 0. With another one, the order is refused.
    pub based_on: Option<u64>,
    /// By the complete name of a pushed image: its manifest, whatever is pushed meanwhile.
    pub images: BTreeMap<String, String>,
    /// The names of the `images` that were pushed only as pins. The rollout moves their tags.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub built: BTreeSet<String>,
    /// Where the `built` images were taken from, if this is a promotion. Needs `Gate::PromotedImages`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub images_from: Option<ImageOrigin>,
    /// By complete name: the digests that the client has had resolved. Other tags keep their pins.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub digests: BTreeMap<String, String>,
    /// What a client needs to make the objects again with other variables. Servers only keep it.
    pub source: Value,
    /// The objects may be only a part of the project.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// The release to restore. The transaction may have objects, which are that release's
    /// source converted with the current variables.
    pub rollback_to: Option<u64>,
}

/// The source of promoted images.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageOrigin {
    pub namespace: String,
    /// The commit that the images were built from.
    pub commit: String,
}

impl Release {
    /// `None` for one that this version cannot read.
    pub fn of(object: &Object) -> Option<Release> {
        object.part().ok()
    }

    pub fn key(&self) -> Key {
        Key::new(RELEASES, self.metadata.namespace.as_str(), self.metadata.name.as_str())
    }

    /// Returns its name for people, such as "release 7 of shop".
    pub fn title(&self) -> String {
        format!("release {} of {}", self.spec.number, self.spec.shown_name())
    }

    pub fn is_under_way(&self) -> bool {
        matches!(self.status.phase, ReleasePhase::Migrating | ReleasePhase::Progressing)
    }

    pub fn is_undone(&self) -> bool {
        self.metadata.annotations.keys().any(|key| key.starts_with(UNDONE_PREFIX))
    }

    /// The release that first had its manifests.
    pub fn origin(&self) -> u64 {
        self.spec.restores.unwrap_or(self.spec.number)
    }

    /// Describes where its manifests come from, such as "7" or "7 with the variables of 9".
    pub fn shown_origin(&self) -> String {
        match self.spec.variables_of {
            Some(number) => format!("{} with the variables of {number}", self.origin()),
            None => self.origin().to_string(),
        }
    }

    pub fn has_same_images(&self, other: &Release) -> bool {
        self.spec.images().collect::<BTreeSet<_>>() == other.spec.images().collect::<BTreeSet<_>>()
    }

    /// Whether the cluster has yet to apply this object of it.
    pub fn holds_back(&self, object: &ReleasedObject) -> bool {
        self.status.rolled_out_at.is_none() && object.step > self.status.step
    }
}

impl ReleaseSpec {
    pub fn name(&self) -> String {
        format!("{}-{}", self.project, self.number)
    }

    /// Returns the name of the project as people see it.
    pub fn shown_name(&self) -> &str {
        if self.title.is_empty() { &self.project } else { &self.title }
    }

    /// Returns the commit of the code that it runs.
    pub fn code_commit(&self) -> &str {
        self.image_commit.as_deref().unwrap_or(&self.commit)
    }

    /// Returns how an apply gets its images again, such as " with --build", or nothing.
    pub fn image_flag(&self) -> String {
        match self.images_from.as_str() {
            "" if self.builds.is_empty() => String::new(),
            "" => " with --build".to_owned(),
            namespace => format!(" with --images-from {namespace}"),
        }
    }

    pub fn images(&self) -> impl Iterator<Item = &str> {
        self.objects.iter().flat_map(|object| &object.images).map(String::as_str)
    }

    /// Returns whether an object is still in the project's files, unlike one that only was not pruned.
    pub fn watches(&self, object: &ReleasedObject) -> bool {
        object.step.is_some() || self.partial
    }

    /// The step of the rollout.
    pub fn last_step(&self) -> u32 {
        let after = |object: &ReleasedObject| Some(object.step?.saturating_add(object.migration.into()));
        self.objects.iter().filter_map(after).max().unwrap_or(0)
    }
}

impl ReleasedObject {
    pub fn resource(&self) -> Resource {
        Resource::named(&self.group, &self.plural)
    }

    pub fn key(&self, namespace: &str) -> Key {
        Key::new(self.resource(), if self.cluster_scoped { "" } else { namespace }, self.name.as_str())
    }

    /// Returns whether its release applies or restarts it.
    pub fn is_written(&self) -> bool {
        self.step.is_some() || self.reconfigured
    }

    /// Of a workload: `deployment/web`.
    pub fn label(&self) -> String {
        format!("{}/{}", self.plural.trim_end_matches('s'), self.name)
    }
}
