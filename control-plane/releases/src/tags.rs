//! Decides which tags are resolved for a release, and which digest each one gets. The API server asks the nodes.

use std::collections::BTreeMap;

use copepod_api::{
    Key,
    compose::pod_template,
    json::{at, text_at},
    pulled_images::{self, DigestQuery, ImageChoice, StoredTag, TagFailure, TagRefresh},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::Value;

use crate::pins::{self, RecordedPins, TagPolicy};

/// How far a node's clock may be behind the leader's.
const CLOCK_SKEW_MILLIS: u64 = 60_000;

/// A tag that some workloads of an apply use.
pub struct TagNeed<'a> {
    /// The complete name.
    pub image: String,
    /// The pod specs of these workloads.
    pub pod_specs: Vec<&'a Value>,
    refresh: TagRefresh,
    /// The most eager policy among their containers.
    policy: TagPolicy,
    /// The digests that their containers have now. They differ after a restart or an apply of only some workloads.
    current: Vec<String>,
    /// When the first of `current` was first released, in milliseconds since 1970.
    released_at: u64,
    /// Whether the live release has the tag, with or without a pin.
    is_released: bool,
}

/// What one node has stored under a tag.
pub struct TagOnNode {
    pub node: String,
    pub architecture: String,
    pub tag: StoredTag,
}

/// Returns the key of a manifest if it is a workload whose images are pinned.
pub fn workload_key(namespace: &str, manifest: &Value) -> Option<Key> {
    let resource = match (text_at(manifest, "apiVersion"), text_at(manifest, "kind")) {
        ("apps/v1", "Deployment") => DEPLOYMENTS,
        ("apps/v1", "StatefulSet") => STATEFUL_SETS,
        ("apps/v1", "DaemonSet") => DAEMON_SETS,
        ("batch/v1", "Job") => JOBS,
        ("batch/v1", "CronJob") => CRON_JOBS,
        _ => return None,
    };
    Some(Key::new(resource, namespace, text_at(manifest, "metadata.name")))
}

/// Returns the tags of a query's workloads, each once.
pub fn needs<'a>(view: &View, query: &'a DigestQuery) -> Vec<TagNeed<'a>> {
    let history = crate::history(view, &query.namespace, &query.project);
    let released: Vec<&str> = history.live().iter().flat_map(|live| live.spec.images()).collect();

    // The digest of a Job comes first, because the client derives the Job's name from it.
    let workloads = query.objects.iter().filter_map(|it| Some((workload_key(&query.namespace, it)?, it)));
    let mut workloads: Vec<(Key, &Value)> = workloads.collect();
    workloads.sort_by_key(|(key, _)| key.resource != JOBS);

    let recorded = RecordedPins::of(view, &query.namespace, &query.objects);
    let mut needs = BTreeMap::new();
    for (key, manifest) in workloads {
        for container in pins::tagged_containers(view, &key, manifest) {
            if container.is_immutable(view) {
                continue;
            }

            let need = needs.entry(container.complete_name.clone()).or_insert_with(|| TagNeed {
                image: container.complete_name.clone(),
                pod_specs: Vec::new(),
                refresh: query.refresh,
                policy: container.policy,
                current: Vec::new(),
                released_at: 0,
                is_released: released.iter().any(|image| pulled_images::without_pin(image) == container.image),
            });
            need.pod_specs.push(at(pod_template(manifest), "spec"));
            need.policy = need.policy.max(container.policy);
            let kept = container.kept_digest(view, &history);
            need.current.extend(kept.or_else(|| recorded.digest_of(view, &container)));
        }
    }

    for need in needs.values_mut() {
        let first = need.current.first().and_then(|digest| pins::first_release_with(&history, digest));
        let created = first.and_then(|release| release.metadata.creation_timestamp);
        need.released_at = created.map_or(0, |at| at.as_millisecond().unsigned_abs());
    }
    needs.into_values().collect()
}

impl TagNeed<'_> {
    /// Returns whether the nodes' stores can affect the choice.
    pub fn asks_nodes(&self) -> bool {
        self.refresh != TagRefresh::Nothing || self.current.is_empty() && !self.is_released
    }

    /// Returns whether the registry has to be asked. An import hides the registry's image, unless the policy is Always.
    pub fn asks_registry(&self, stored: &[TagOnNode]) -> bool {
        match self.policy {
            _ if !self.asks_nodes() => false,
            TagPolicy::Never => false,
            TagPolicy::Always => true,
            TagPolicy::IfNotPresent if stored.iter().any(|it| it.tag.is_imported) => false,
            TagPolicy::IfNotPresent => self.current.is_empty() || self.refresh == TagRefresh::All,
        }
    }

    /// Chooses the digest. `registry` is `None` if the registry was not asked.
    pub fn choose(&self, stored: &[TagOnNode], registry: Option<Result<String, TagFailure>>) -> ImageChoice {
        let mut choice = self.choose_digest(stored, registry);

        // The tag has an update as long as any of its workloads has another digest.
        if let Some(resolved) = &choice.resolved
            && let Some(outdated) = self.current.iter().find(|current| *current != resolved)
        {
            choice.current = Some(outdated.clone());
        }
        choice
    }

    fn choose_digest(&self, stored: &[TagOnNode], registry: Option<Result<String, TagFailure>>) -> ImageChoice {
        let current = self.current.first().cloned();
        let mut choice = ImageChoice { image: self.image.clone(), current, ..Default::default() };
        let imports = stored.iter().filter(|it| it.tag.is_imported);

        match (registry, imports.max_by_key(|it| it.tag.stored_at)) {
            _ if !self.asks_nodes() => return choice,
            (Some(Ok(digest)), _) => choice.resolved = Some(digest),
            (Some(Err(failure)), _) => choice.failure = Some(failure),
            (None, Some(newest)) => return self.choose_import(choice, newest, stored),
            (None, None) => (),
        }

        // Without the registry, a new tag gets the image that a node has pulled last.
        if choice.resolved.is_none() && choice.current.is_none() {
            choice.resolved = stored.iter().max_by_key(|it| it.tag.stored_at).and_then(|it| it.tag.digest.clone());
        }
        if choice.resolved.as_ref().is_some_and(|digest| pulled_images::pinned(&self.image, digest).is_none()) {
            choice.resolved = None;
            choice.failure = Some(TagFailure::Failed("the tag is too long to be pinned".to_owned()));
        }
        choice
    }

    fn choose_import(&self, mut choice: ImageChoice, newest: &TagOnNode, stored: &[TagOnNode]) -> ImageChoice {
        choice.imported_on = Some(newest.node.clone());

        let differs_by_architecture = stored
            .iter()
            .any(|other| other.architecture != newest.architecture && other.tag.digest != newest.tag.digest);
        // An older import must not come back while the node with the current one is down.
        let is_outdated = newest.tag.stored_at.saturating_add(CLOCK_SKEW_MILLIS) < self.released_at;
        if !differs_by_architecture && !is_outdated {
            choice.resolved.clone_from(&newest.tag.digest);
        }
        choice
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(digit: char) -> String {
        format!("sha256:{}", digit.to_string().repeat(64))
    }

    /// The project's digest is 1, if it has one. The registry's is 2.
    fn need(policy: TagPolicy, refresh: TagRefresh, is_released: bool) -> TagNeed<'static> {
        let current = if is_released { vec![digest('1')] } else { Vec::new() };
        TagNeed { image: "web:1".into(), pod_specs: Vec::new(), refresh, policy, current, released_at: 0, is_released }
    }

    fn stored(digit: char, architecture: &str, is_imported: bool, stored_at: u64) -> TagOnNode {
        let tag = StoredTag { digest: Some(digest(digit)), is_imported, stored_at };
        TagOnNode { node: "n1".into(), architecture: architecture.into(), tag }
    }

    fn chosen(need: &TagNeed<'_>, stored: &[TagOnNode], registry: Result<String, TagFailure>) -> Option<char> {
        let choice = need.choose(stored, need.asks_registry(stored).then_some(registry));
        choice.resolved.or(choice.current)?.pop()
    }

    #[test]
    fn a_tag_moves_only_if_the_command_or_the_policy_says_so() {
        for (policy, expected) in
            [(TagPolicy::Never, "111"), (TagPolicy::IfNotPresent, "112"), (TagPolicy::Always, "122")]
        {
            let needs = [TagRefresh::Nothing, TagRefresh::ByPolicy, TagRefresh::All].map(|it| need(policy, it, true));
            let cached = [stored('3', "amd64", false, 1)];

            let found: String = needs.iter().filter_map(|need| chosen(need, &cached, Ok(digest('2')))).collect();
            assert_eq!(found, expected, "{policy:?}");
        }
    }

    #[test]
    fn a_tag_has_an_update_until_all_its_workloads_have_the_new_digest() {
        let mut need = need(TagPolicy::Always, TagRefresh::All, true);
        for (current, reported) in [("21", '1'), ("12", '1'), ("22", '2')] {
            need.current = current.chars().map(digest).collect();
            assert_eq!(need.choose(&[], Some(Ok(digest('2')))).current, Some(digest(reported)), "{current}");
        }
    }

    #[test]
    fn a_cached_image_is_chosen_only_for_a_new_tag_without_a_registry() {
        let cached = [stored('3', "amd64", false, 1)];
        let new = need(TagPolicy::IfNotPresent, TagRefresh::ByPolicy, false);
        let released = need(TagPolicy::Always, TagRefresh::ByPolicy, true);

        assert_eq!(chosen(&new, &cached, Ok(digest('2'))), Some('2'));
        assert_eq!(chosen(&new, &cached, Err(TagFailure::NoNode)), Some('3'));
        assert_eq!(chosen(&released, &cached, Err(TagFailure::NoNode)), Some('1'));
    }

    #[test]
    fn the_newest_import_is_chosen_if_it_can_run_everywhere() {
        let mut need = need(TagPolicy::IfNotPresent, TagRefresh::All, true);
        let imports = [stored('4', "amd64", true, 2), stored('3', "amd64", true, 1), stored('5', "arm64", true, 3)];

        assert_eq!(chosen(&need, &imports[..2], Ok(digest('2'))), Some('4'));
        assert_eq!(chosen(&need, &imports, Ok(digest('2'))), Some('1'));

        need.released_at = 2 * CLOCK_SKEW_MILLIS;
        assert_eq!(chosen(&need, &imports[..2], Ok(digest('2'))), Some('1'));
    }
}
