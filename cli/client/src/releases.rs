//! What the client reads of releases, and what it asks for when it makes one.

pub mod follow;
pub mod lists;
pub mod rollout;
pub mod turns;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::{Command, Stdio},
};

use copepod_api::{
    CollectMap, pushed_images,
    releases::{RELEASE_OF, RELEASES, Release, ReleaseHistory, content::ReleaseContent},
};
use k8s_openapi::api::core::v1::Secret;
use kube_core::params::ListParams;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    client::{Api, Client},
    error::{CliResult, ErrorContext},
    workloads::typed,
};

/// A release with many files has hundreds of parts, and a round trip for each would take seconds.
const CONCURRENT_READS: usize = 16;

pub fn api<'a>(client: &'a Client, namespace: &str) -> Api<'a> {
    client.custom_api([&RELEASES.group, "v1", "Release", &RELEASES.plural], Some(namespace))
}

pub fn parse(object: &Value) -> CliResult<Release> {
    Release::deserialize(object).context("failed to read a Release; upgrade this client")
}

/// By project. Fails if the server has no releases, or the user may not list them.
pub async fn histories(client: &Client, namespace: &str) -> CliResult<BTreeMap<String, ReleaseHistory>> {
    list(client, namespace, ListParams::default()).await
}

async fn list(client: &Client, namespace: &str, selector: ListParams) -> CliResult<BTreeMap<String, ReleaseHistory>> {
    let mut projects: BTreeMap<String, Vec<Release>> = BTreeMap::new();
    for object in api(client, namespace).list(selector).await? {
        let release = parse(&object)?;
        projects.entry(release.spec.project.clone()).or_default().push(release);
    }
    Ok(projects.into_iter().map(|(project, releases)| (project, ReleaseHistory::new(releases))).collect_map())
}

/// `None` if the user may not list releases.
pub async fn history(client: &Client, namespace: &str, project: &str) -> CliResult<Option<ReleaseHistory>> {
    match list(client, namespace, ListParams::default().labels(&format!("{RELEASE_OF}={project}"))).await {
        Err(error) if error.is_forbidden() => Ok(None),
        all => Ok(Some(all?.remove(project).unwrap_or_default())),
    }
}

/// The releases of the project that has an object; `None` also if the server cannot tell.
pub async fn history_with(client: &Client, namespace: &str, plural: &str, name: &str) -> Option<ReleaseHistory> {
    let has_it = |release: &Release| release.spec.objects.iter().any(|it| it.plural == plural && it.name == name);
    let listing = histories(client, namespace).await.ok()?.into_values().filter(|it| it.newest().is_some_and(has_it));

    // The project from which an object has moved lists it until its next release.
    listing.max_by_key(|history| history.newest().and_then(|newest| newest.metadata.creation_timestamp))
}

/// `None` if the user may not read it, or it was deleted.
pub async fn content(client: &Client, release: &Release) -> CliResult<Option<ReleaseContent>> {
    let api = client.api::<Secret>(&*release.metadata.namespace);
    let names = Vec::from_iter(BTreeSet::from_iter(&release.spec.content));

    let mut secrets: BTreeMap<&String, Secret> = BTreeMap::new();
    for batch in names.chunks(CONCURRENT_READS) {
        let reads: Vec<_> = batch.iter().map(|name| api.get(name)).collect();
        let answers = futures::future::try_join_all(reads).await?;
        for (name, answer) in batch.iter().zip(answers) {
            if answer.as_ref().is_err_and(|status| matches!(status.code(), 403 | 404)) {
                return Ok(None);
            }
            secrets.insert(name, typed(&answer?)?);
        }
    }

    let parts = release.spec.content.iter().map(|name| secrets[name].clone()).collect();
    ReleaseContent::from_secrets(parts)
        .context(format_args!("the content of release {}", release.spec.number))
        .map(Some)
}

/// By the complete name of a pushed image: the manifest that the first of these references is pinned to. A release lists
/// the services of its files before those that only stayed, which may run an earlier push of the same name.
pub fn pins<'a>(references: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
    let pin = |reference| {
        let (image, manifest) = pushed_images::unpinned(reference)?;
        Some((pushed_images::complete_name(image)?, manifest.to_owned()))
    };
    let mut pins = BTreeMap::new();
    for (name, manifest) in references.filter_map(pin) {
        pins.entry(name).or_insert(manifest);
    }
    pins
}

/// Where the newest push of an image was rolled back from, chooses what the live release runs. Returns those names.
pub fn avoid_withdrawn(history: &ReleaseHistory, pushed: &mut BTreeMap<String, String>) -> BTreeSet<String> {
    let running = pins(history.live().into_iter().flat_map(|live| live.spec.images()));
    let withdrawn = history.withdrawn_images().into_iter().flat_map(|image| pins([image].into_iter()));
    let avoided = withdrawn.filter(|(name, manifest)| pushed.get(name) == Some(manifest) && running.contains_key(name));
    let avoided: BTreeSet<String> = avoided.map(|(name, _)| name).collect();
    pushed.extend(running.into_iter().filter(|(name, _)| avoided.contains(name)));
    avoided
}

/// The commit that a directory is at, with `-dirty` if tracked files differ from it; empty outside a Git repository.
pub fn commit(directory: &Path) -> String {
    let Some(commit) = git(directory, &["rev-parse", "HEAD"]) else { return String::new() };
    let is_clean =
        git(directory, &["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| changes.is_empty());
    if is_clean { commit } else { format!("{commit}-dirty") }
}

/// Returns whether the repository at `directory` has the commit of a release. Returns `None` if Git cannot tell.
pub fn has_commit(directory: &Path, commit: &str) -> Option<bool> {
    let commit = commit.trim_end_matches("-dirty");
    if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    if git(directory, &["cat-file", "-e", commit]).is_some() {
        return Some(true);
    }

    let is_complete = git(directory, &["rev-parse", "--is-shallow-repository"])? == "false";
    is_complete.then_some(false)
}

/// Returns whether the commit of a release is certainly not in the history of the checkout at `directory`.
pub fn is_missing_commit(directory: &Path, commit: &str) -> bool {
    let commit = commit.trim_end_matches("-dirty");
    if commit.is_empty() || !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return false;
    }

    // A shallow clone, as in CI, does not know its ancestors.
    git(directory, &["merge-base", "--is-ancestor", commit, "HEAD"]).is_none()
        && git(directory, &["rev-parse", "--is-shallow-repository"]).is_some_and(|answer| answer == "false")
}

/// Returns the output of a Git command that succeeds.
pub fn git(directory: &Path, words: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.args(["--no-optional-locks", "-c", "core.fsmonitor=false", "-C"]).arg(directory).args(words);
    command.env("GIT_NO_LAZY_FETCH", "1").stdin(Stdio::null());

    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use copepod_api::{Timestamp, releases::ReleasedObject};

    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn only_a_complete_checkout_is_known_to_miss_a_commit() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path();
        let run = |line: &str| git(top, &line.split(' ').collect::<Vec<_>>()).expect(line);
        run("init");
        let [old, new] = ["old", "new"].map(|message| {
            run(&format!("-c user.name=test -c user.email=test@example.com commit --allow-empty -m {message}"));
            commit(top)
        });
        for contained in [old.as_str(), &format!("{new}-dirty"), ""] {
            assert!(!is_missing_commit(top, contained), "{contained}");
        }

        run("clone --no-local --depth 1 . shallow");
        assert!(!is_missing_commit(&top.join("shallow"), &old));

        run(&format!("checkout {old}"));
        assert!(is_missing_commit(top, &new));
        assert!(is_missing_commit(top, &"1".repeat(40)), "a commit that was never fetched");
    }

    #[test]
    fn a_service_that_only_stayed_does_not_choose_the_image() {
        let manifests = ["2", "1"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let references = manifests.each_ref().map(|manifest| pushed_images::pinned("web", manifest).unwrap());
        assert_eq!(pins(references.iter().map(String::as_str)).into_values().collect::<Vec<_>>(), manifests[..1]);
    }

    #[test]
    fn only_the_push_that_was_rolled_back_from_is_avoided() {
        let manifest = |digit: &str| format!("sha256:{}", digit.repeat(64));
        let pin = |digit: &str| pushed_images::pinned("web", &manifest(digit)).unwrap();
        let mut live = Release::default();
        live.status.rolled_out_at = Some(Timestamp::UNIX_EPOCH);
        live.spec.objects = vec![ReleasedObject { images: vec![pin("1")], ..ReleasedObject::default() }];
        live.spec.withdrawn_images = vec![pin("2")];
        let history = ReleaseHistory::new(vec![live]);
        for (newest, chosen) in [("2", "1"), ("3", "3")] {
            let mut pushed = pins([pin(newest).as_str()].into_iter());
            avoid_withdrawn(&history, &mut pushed);
            assert_eq!(pushed.into_values().collect::<Vec<_>>(), [manifest(chosen)]);
        }
    }
}
