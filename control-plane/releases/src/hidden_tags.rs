//! Compares pushed images with those that they hide in their registries. The API server asks the nodes.
//!
//! A push takes precedence over the registry for an unlimited time. Without this comparison, one `apply --build` would
//! make every later `apply --pull` report that nothing has changed.

use std::{cmp::Ordering, collections::BTreeMap};

use copepod_api::{
    Status, StatusResult,
    compose::{SERVICE_LABEL, lifecycle::ImageMetadata, pod_template},
    images::containers,
    json::{at, text_at},
    pod::obstacles::PullFailureKind,
    pulled_images::{self, DigestQuery, ImageChoice, PushComparison, TagFailure, TagRefresh},
    pushed_images::{self, PushedImage, complete_name},
};
use copepod_store::View;
use serde_json::Value;

/// The year 2000, in seconds since 1970. Reproducible builds state a fixed date before it, such as 1970 or 1980.
const FIRST_REAL_DATE: i64 = 946_684_800;

/// A tag that some workloads of an apply use, and that was pushed to their namespace.
pub struct HiddenTag<'a> {
    pub pushed: PushedImage,
    /// The pod specs of these workloads.
    pub pod_specs: Vec<&'a Value>,
    /// Whether a release of the project has taken this tag from its registry.
    was_pulled: bool,
}

/// Returns the pushed tags for which a query asks the registry, each once.
pub fn of_query<'a>(view: &View, query: &'a DigestQuery) -> Vec<HiddenTag<'a>> {
    let mut tags = BTreeMap::new();
    for workload in query.objects.iter().filter(|_| query.compares_pushes) {
        for container in containers(workload).filter(|it| asks_registry(query.refresh, workload, it)) {
            let image = text_at(container, "image");
            let key = pushed_images::key_of(&query.namespace, image).filter(|_| !image.contains('@'));
            let Some(object) = key.and_then(|key| view.object(&key)) else { continue };

            let tag = tags.entry(object.key.clone()).or_insert_with(|| HiddenTag {
                pushed: PushedImage::of(object),
                pod_specs: Vec::new(),
                was_pulled: was_pulled(view, query, image),
            });
            tag.pod_specs.push(at(pod_template(workload), "spec"));
        }
    }
    tags.into_values().collect()
}

impl HiddenTag<'_> {
    /// Returns the choice for a tag that its registry has.
    pub fn compare(&self, pushed: StatusResult<ImageMetadata>, published: StatusResult<ImageMetadata>) -> ImageChoice {
        match (pushed, published) {
            (Ok(pushed), Ok(published)) => self.choice(compare(&pushed, &published)),
            (_, Err(refusal)) if refusal.reason() == PullFailureKind::WrongArchitecture.reason() => {
                self.choice(PushComparison::Unmatched(refusal.message().to_owned()))
            }
            _ => self.choice(PushComparison::Unordered),
        }
    }

    /// Returns the choice for a tag that was not resolved. Most pushed names are in no registry, which may then deny
    /// access or not exist. So that is a failure only for a tag that the project is known to pull.
    pub fn unresolved(&self, refusal: &Status) -> ImageChoice {
        let is_missing = refusal.reason() == PullFailureKind::NotFound.reason();
        let why = refusal.message().to_owned();
        if self.was_pulled && !is_missing {
            let failure = Some(TagFailure::Failed(why.clone()));
            return ImageChoice { failure, ..self.choice(PushComparison::Unmatched(why)) };
        }

        // A node's advice to log in would mislead everybody who has no registry.
        let why = if is_missing {
            "its registry has no such image".to_owned()
        } else if refusal.reason() == PullFailureKind::AccessDenied.reason() {
            "its registry has no such image, or requires `copepod image login`".to_owned()
        } else {
            why
        };
        self.choice(PushComparison::Unmatched(why))
    }

    fn choice(&self, comparison: PushComparison) -> ImageChoice {
        ImageChoice { image: self.pushed.spec.image.clone(), push: Some(comparison), ..ImageChoice::default() }
    }
}

/// In a manifest, `Always` is a default that says nothing about a registry. In a Compose file, somebody has written it.
fn asks_registry(refresh: TagRefresh, workload: &Value, container: &Value) -> bool {
    let policy = text_at(container, "imagePullPolicy");
    match refresh {
        TagRefresh::Nothing => false,
        TagRefresh::ByPolicy => policy == "Always" && at(workload, "metadata.labels")[SERVICE_LABEL].is_string(),
        TagRefresh::All => policy != "Never",
    }
}

fn was_pulled(view: &View, query: &DigestQuery, image: &str) -> bool {
    let name = complete_name(image);
    let history = crate::history(view, &query.namespace, &query.project);
    history.all().iter().any(|release| {
        release.spec.images().filter_map(pulled_images::unpinned).any(|(pulled, _)| complete_name(pulled) == name)
    })
}

fn compare(pushed: &ImageMetadata, published: &ImageMetadata) -> PushComparison {
    if pushed.id.is_some() && pushed.id == published.id {
        return PushComparison::Current;
    }

    let date = |image: &ImageMetadata| image.created.filter(|time| time.as_second() >= FIRST_REAL_DATE);
    match date(pushed).zip(date(published)).map(|(pushed, published)| published.cmp(&pushed)) {
        Some(Ordering::Less) => PushComparison::Current,
        Some(Ordering::Greater) => PushComparison::Outdated,
        Some(Ordering::Equal) | None => PushComparison::Unordered,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn image(id: &str, year: u32) -> ImageMetadata {
        let created = format!("{year}-01-01T00:00:00Z").parse().unwrap();
        ImageMetadata { id: Some(id.into()), created: Some(created), ..ImageMetadata::default() }
    }

    #[test]
    fn only_the_same_or_an_older_image_leaves_a_push_current() {
        for (pushed, published, expected) in [
            (image("a", 2026), image("b", 2025), PushComparison::Current),
            (image("a", 1970), image("a", 1970), PushComparison::Current),
            (image("a", 2025), image("b", 2026), PushComparison::Outdated),
            (image("a", 2026), image("b", 1980), PushComparison::Unordered),
            (image("a", 2026), image("b", 2026), PushComparison::Unordered),
            (ImageMetadata::default(), ImageMetadata::default(), PushComparison::Unordered),
        ] {
            assert_eq!(compare(&pushed, &published), expected, "{pushed:?} {published:?}");
        }
    }

    #[test]
    fn a_registry_must_answer_only_if_the_project_has_used_it() {
        for (was_pulled, reason, fails) in [
            (false, "AccessDenied", false),
            (false, "RegistryUnreachable", false),
            (true, "ImageNotFound", false),
            (true, "AccessDenied", true),
            (true, "Timeout", true),
        ] {
            let tag = HiddenTag { pushed: PushedImage::default(), pod_specs: Vec::new(), was_pulled };
            let choice = tag.unresolved(&Status::new(422, reason, "failed"));
            assert_eq!(choice.failure.is_some(), fails, "{was_pulled} {reason}");
        }
    }

    #[test]
    fn an_ordinary_apply_asks_only_for_a_compose_service_that_always_pulls() {
        let service = json!({"metadata": {"labels": {SERVICE_LABEL: "web"}}});
        for (refresh, workload, policy, expected) in [
            (TagRefresh::All, &Value::Null, "IfNotPresent", true),
            (TagRefresh::All, &service, "Never", false),
            (TagRefresh::ByPolicy, &service, "Always", true),
            (TagRefresh::ByPolicy, &service, "IfNotPresent", false),
            (TagRefresh::ByPolicy, &Value::Null, "Always", false),
            (TagRefresh::Nothing, &service, "Always", false),
        ] {
            let container = json!({"imagePullPolicy": policy});
            assert_eq!(asks_registry(refresh, workload, &container), expected, "{refresh:?} {policy}");
        }
    }
}
