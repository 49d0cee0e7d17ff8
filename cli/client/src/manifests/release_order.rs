//! Decides whether manifests are a release, of which project, and with which images.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    json::set_field,
    pushed_images::PIN_OF,
    releases::{ReleaseHistory, ReleaseOrder},
};
use serde_json::{Value, json};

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
    let mut chosen: BTreeMap<String, String> = pushed.collect();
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

/// The one namespace of a release with objects in these. Its record holds all their manifests, so with several, readers
/// of one namespace would see the Secrets of another.
pub fn only_namespace<'a>(namespaces: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut namespaces: BTreeSet<&str> = namespaces.filter(|namespace| !namespace.is_empty()).collect();
    namespaces.pop_first().filter(|_| namespaces.is_empty())
}

/// For an apply set without a Compose project; `None` if the server or the user's roles allow no release.
pub async fn of_set(client: &Client, namespace: &str, set: &str) -> CliResult<Option<ReleaseOrder>> {
    if !ServerLimits::of(client).await?.is_some_and(|limits| limits.keeps_releases) {
        return Ok(None);
    }
    let project = releases::project_of_set(set);
    let Some(history) = releases::history(client, namespace, &project).await? else { return Ok(None) };
    let mut pushed = Vec::new();
    if !history.withdrawn_images().is_empty() {
        pushed = client.custom_api(["copepod.io", "v1", "PushedImage", "pushedimages"], Some(namespace)).all().await?;
    }
    let (images, warnings) = choose_images(&history, &BTreeMap::new(), &mut pushed);
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(Some(ReleaseOrder { namespace: namespace.to_owned(), project, images, ..ReleaseOrder::default() }))
}
