//! Decides whether manifests are a release, of which project, and with which images.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use copepod_api::{
    ClusterLevel, CollectMap,
    json::set_field,
    projects::ApplySetName,
    pushed_images::PIN_OF,
    releases::{ReleaseHistory, ReleaseOrder},
};
use serde_json::{Value, json};

use super::{ObjectManifest, file_project};
use crate::{client::Client, error::CliResult, output::text, releases, server_limits::ServerLimits};

/// `ReleaseOrder::images`, and warnings. `live` has the PushedImages of the namespace, and gets the choice, as the name
/// of a Job follows its image. `fixed` goes before the newest pushes: what was just built, or what runs.
pub fn choose_images(
    history: &ReleaseHistory,
    fixed: &BTreeMap<String, String>,
    live: &mut [Value],
) -> (BTreeMap<String, String>, Vec<String>) {
    let is_tag = |it: &&mut Value| it["kind"] == "PushedImage" && it["metadata"]["annotations"][PIN_OF].is_null();
    let mut tags: Vec<&mut Value> = live.iter_mut().filter(is_tag).collect();
    let pushed =
        tags.iter().map(|it| (text(&it["spec"]["image"]).to_owned(), text(&it["spec"]["manifest"]).to_owned()));
    let mut chosen: BTreeMap<String, String> = pushed.collect_map();
    let avoided = releases::avoid_withdrawn(history, &mut chosen);
    chosen.extend(fixed.clone());
    for tag in &mut tags {
        let manifest = json!(chosen[text(&tag["spec"]["image"])]);
        set_field(tag, ["spec", "manifest"], manifest);
    }
    let warning = |image: &String| {
        format!(
            "the newest push of {image} was rolled back, so the running image stays; to release it again, use --build \
             or `copepod rollback --to NUMBER`"
        )
    };
    (chosen, avoided.iter().filter(|image| !fixed.contains_key(*image)).map(warning).collect())
}

/// The one namespace of a release with these objects. Its record holds all their manifests, so with several, readers
/// of one namespace would see the Secrets of another.
pub fn only_namespace(manifests: &[ObjectManifest]) -> Option<&str> {
    let namespaces = manifests.iter().map(|manifest| &*manifest.namespace);
    let mut namespaces: BTreeSet<&str> = namespaces.filter(|namespace| !namespace.is_empty()).collect();
    namespaces.pop_first().filter(|_| namespaces.is_empty())
}

/// Returns the releases in the namespace of these manifests, by project. Returns `None` if they have no single
/// namespace, or if the server or the user's roles allow no release.
pub async fn histories(
    client: &Client,
    manifests: &[ObjectManifest],
) -> CliResult<Option<BTreeMap<String, ReleaseHistory>>> {
    let Some(namespace) = only_namespace(manifests) else { return Ok(None) };
    if !ServerLimits::of(client).await?.is_some_and(|limits| limits.keeps_releases) {
        return Ok(None);
    }

    match releases::histories(client, namespace).await {
        Err(error) if error.is_forbidden() => Ok(None),
        histories => histories.map(Some),
    }
}

/// Returns a warning if the checkout in `directory` does not contain the commit of the live release.
pub async fn older_checkout_warning(
    client: &Client,
    order: &ReleaseOrder,
    directory: &Path,
) -> CliResult<Option<String>> {
    if order.commit.is_empty() {
        return Ok(None);
    }

    let history = releases::history(client, &order.namespace, &order.project).await?.unwrap_or_default();
    let Some(live) = history.live().filter(|live| releases::is_missing_commit(directory, &live.spec.commit)) else {
        return Ok(None);
    };
    Ok(Some(format!(
        "this checkout does not contain commit {:.8} of the live release {}, so applying it may revert newer changes",
        live.spec.commit, live.spec.number
    )))
}

/// Returns the order for manifests without a Compose file, and adds the lines that the user should see to `notices`.
pub async fn of_manifests(
    client: &Client,
    manifests: &[ObjectManifest],
    set: Option<&str>,
    source: &str,
    directory: Option<&Path>,
    notices: &mut Vec<String>,
) -> CliResult<Option<ReleaseOrder>> {
    let Some(namespace) = only_namespace(manifests) else { return Ok(None) };
    let partial = set.is_none();
    if partial && ServerLimits::of(client).await?.is_none_or(|limits| limits.level < ClusterLevel::FOUR) {
        return Ok(None);
    }

    let Some(mut histories) = histories(client, manifests).await? else { return Ok(None) };
    let (project, notice) = match set {
        Some(set) => (ApplySetName::parse(set).project(), None),
        None => file_project::choose(client, manifests, source, directory, &histories).await?,
    };
    notices.extend(notice);

    let history = histories.remove(&project).unwrap_or_default();
    let mut pushed = Vec::new();
    if !history.withdrawn_images().is_empty() {
        pushed = client.custom_api(["copepod.io", "v1", "PushedImage", "pushedimages"], Some(namespace)).all().await?;
    }
    let (images, warnings) = choose_images(&history, &BTreeMap::new(), &mut pushed);
    notices.extend(warnings.iter().map(|warning| format!("warning: {warning}")));

    Ok(Some(ReleaseOrder { namespace: namespace.to_owned(), project, images, partial, ..ReleaseOrder::default() }))
}
