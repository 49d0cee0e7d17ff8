//! Asks the cluster which digests a release will run, and reports the images that change or stay unpinned.

mod job_names;

use std::collections::BTreeMap;

use copepod_api::{
    ClusterLevel, CollectMap,
    compose::pod_template,
    json::{at, copy_field, each, find_mut, list_at, set_field, text_at},
    pod::CONTAINER_LISTS,
    pulled_images::{self, DIGESTS_PATH, DigestQuery, ImageChoice, TagFailure, TagRefresh},
    pushed_images::complete_name,
    releases::ReleaseOrder,
};
pub(super) use job_names::skip_renamed_jobs;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    output::plain,
    server_limits::ServerLimits,
};

/// How many digits of a digest are shown.
const DIGITS: usize = 12;

/// The cluster's choice for each tag of an apply.
#[derive(Default)]
pub struct ImageDigests {
    pub choices: Vec<ImageChoice>,
    pub refresh: TagRefresh,
}

impl ImageDigests {
    /// Returns no choices if the cluster pins no tags. With `--pull`, that and every unresolved tag is an error.
    pub async fn look_up(
        client: &Client,
        order: Option<&ReleaseOrder>,
        refresh: TagRefresh,
        objects: impl Iterator<Item = Value>,
    ) -> CliResult<ImageDigests> {
        let mut digests = ImageDigests { choices: Vec::new(), refresh };
        let objects = objects.inspect(|object| warn_if_not_pulled(object, refresh));
        let objects: Vec<Value> = objects.filter_map(|object| excerpt(&object)).collect();
        let has_workloads = objects.iter().any(|object| !pod_template(object).is_null());
        let pins_tags =
            has_workloads && ServerLimits::of(client).await?.is_some_and(|it| it.level >= ClusterLevel::FOUR);

        let Some(order) = order.filter(|_| pins_tags) else {
            let problem = match order {
                _ if refresh != TagRefresh::All => return Ok(digests),
                _ if !has_workloads => "--pull needs a Deployment, StatefulSet, DaemonSet, Job or CronJob",
                None if pins_tags => NEEDS_RELEASE,
                _ => "--pull needs cluster level 4; upgrade the cluster first",
            };
            return Err(CliError::new(problem));
        };

        let query =
            DigestQuery { namespace: order.namespace.clone(), project: order.project.clone(), refresh, objects };
        digests.choices = match client.post(DIGESTS_PATH, &json!(query)).await? {
            // The apply itself reports the missing permission, with the object's position.
            Err(refusal) if refusal.code() == 403 && refresh != TagRefresh::All => Vec::new(),
            answer => serde_json::from_value(answer?).context("failed to read the digests of the images")?,
        };
        digests.check()?;
        Ok(digests)
    }

    /// Returns `ReleaseOrder::digests`.
    pub fn resolved(&self) -> BTreeMap<String, String> {
        self.choices.iter().filter_map(|choice| Some((choice.image.clone(), choice.resolved.clone()?))).collect_map()
    }

    /// Returns the reference that pods will get for an image, if it is pinned.
    pub fn pinned(&self, image: &str) -> Option<String> {
        pulled_images::pinned(image, digest(self.choice(image)?)?)
    }

    /// Returns the choice for a tag.
    pub fn choice(&self, image: &str) -> Option<&ImageChoice> {
        let name = complete_name(image).filter(|_| !image.contains('@'))?;
        self.choices.iter().find(|choice| choice.image == name)
    }

    /// Prints the images that change, and those that could not be resolved.
    pub fn print(&self) {
        for line in self.choices.iter().filter_map(|choice| self.describe(choice)) {
            eprintln!("{}", plain(&line));
        }
    }

    /// Makes a moved tag look like another image to the Compose conversion, which then checks its `VOLUME`s again.
    /// Returns whether that has changed a workload.
    pub(super) fn mark_replaced(&self, live: &mut [Value]) -> bool {
        let mut has_changed = false;
        let specs = live.iter_mut().filter_map(|workload| find_mut(workload, "spec.template.spec"));
        for container in specs.flat_map(|spec| each(spec, "containers")) {
            let choice = self.choice(pulled_images::without_pin(text_at(container, "image")));
            if let Some(ImageChoice { image, current: Some(current), resolved: Some(resolved), .. }) = choice
                && current != resolved
            {
                set_field(container, ["image"], format!("{image}@{current}").into());
                has_changed = true;
            }
        }
        has_changed
    }

    fn check(&self) -> CliResult {
        let failures: Vec<String> = self
            .choices
            .iter()
            .filter_map(|it| Some(format!("{}: {}", short_name(it), reason(it.failure.as_ref()?))))
            .collect();
        if self.refresh != TagRefresh::All || failures.is_empty() {
            return Ok(());
        }
        Err(CliError::new(format!("--pull failed to resolve {}", plain(&failures.join("\nand "))))
            .hint("nothing was changed; without --pull, the project keeps its current images"))
    }

    fn describe(&self, choice: &ImageChoice) -> Option<String> {
        let name = short_name(choice);
        let Some(digest) = digest(choice) else {
            let later = "it will be pinned to the digest that its pods run";
            return Some(match &choice.failure {
                Some(TagFailure::Failed(why)) => format!("warning: image {name} is not pinned yet; {later}: {why}"),
                Some(failure) => format!("note: image {name} is not pinned yet, because {}", reason(failure)),
                None if choice.imported_on.is_some() => {
                    format!("note: image {name} is not pinned, because its imports have no common digest")
                }
                None => format!("note: image {name} is not pinned yet; {later}"),
            });
        };

        let shown = short_digest(digest);
        match (&choice.failure, &choice.current, &choice.imported_on) {
            (Some(failure), ..) => Some(format!(
                "warning: image {name} was not checked for updates, and runs as {shown}: {}",
                reason(failure)
            )),
            (_, Some(current), _) if current != digest => {
                Some(format!("image {name} has an update: {} -> {shown}", short_digest(current)))
            }
            _ if self.refresh != TagRefresh::All => None,
            (_, _, Some(node)) => Some(format!("image {name} is not pulled, because it was imported on node {node}")),
            (_, None, _) => Some(format!("image {name} is {shown}")),
            _ if choice.resolved.is_none() => {
                Some(format!("image {name} is not pulled, because its pull policy is Never"))
            }
            _ => Some(format!("image {name} is up to date")),
        }
    }
}

/// The error for `--pull` in an apply that is no release.
pub const NEEDS_RELEASE: &str = "--pull needs a release: apply one project to one namespace, with the role edit";

fn warn_if_not_pulled(object: &Value, refresh: TagRefresh) {
    let kind = text_at(object, "kind");
    if refresh == TagRefresh::All && ["Pod", "ReplicaSet", "ReplicationController"].contains(&kind) {
        let name = plain(text_at(object, "metadata.name"));
        eprintln!("warning: --pull does not update the {kind} {name}, because that kind has no rollouts");
    }
}

fn digest(choice: &ImageChoice) -> Option<&String> {
    choice.resolved.as_ref().or(choice.current.as_ref())
}

fn short_digest(digest: &str) -> &str {
    digest.get(.."sha256:".len() + DIGITS).unwrap_or(digest)
}

fn short_name(choice: &ImageChoice) -> &str {
    choice.image.trim_start_matches("docker.io/").trim_start_matches("library/")
}

fn reason(failure: &TagFailure) -> &str {
    match failure {
        TagFailure::NoNode => "no Ready node for its pods can resolve tags",
        TagFailure::Failed(why) => why,
    }
}

/// Returns the fields of an object that affect a pull, or `None` if it has none.
fn excerpt(object: &Value) -> Option<Value> {
    let mut excerpt = select(object, &["apiVersion", "kind"]);
    set_field(&mut excerpt, ["metadata"], select(at(object, "metadata"), &["name", "labels"]));

    match (text_at(object, "apiVersion"), text_at(object, "kind")) {
        ("v1", "ServiceAccount") => copy_field(&mut excerpt, "imagePullSecrets", object),
        ("v1", "Secret") => {
            for field in ["data", "stringData"] {
                set_field(&mut excerpt, [field], select(at(object, field), &[".dockerconfigjson", ".dockercfg"]));
            }
        }
        ("apps/v1", "Deployment" | "StatefulSet" | "DaemonSet") | ("batch/v1", "Job" | "CronJob") => {
            let complete = at(pod_template(object), "spec");
            let mut spec = select(
                complete,
                &["imagePullSecrets", "serviceAccountName", "serviceAccount", "nodeName", "nodeSelector"],
            );
            for field in CONTAINER_LISTS {
                let containers =
                    list_at(complete, field).iter().map(|it| select(it, &["name", "image", "imagePullPolicy"]));
                set_field(&mut spec, [field], containers.collect());
            }
            set_field(&mut excerpt, ["spec", "template", "spec"], spec);
        }
        _ => return None,
    }
    Some(excerpt)
}

fn select(object: &Value, fields: &[&str]) -> Value {
    fields.iter().filter_map(|field| Some((*field, object.get(field)?.clone()))).collect()
}
