//! Promotions from `staging` to `shop`. A case gives the releases of both, and expects the hazards or the error.

use std::rc::Rc;

use copepod_api::{
    ClusterLevel, Status, Timestamp,
    releases::{ReleasedObject, content::ReleaseContent},
    transactions::ServerLimits,
};
use serde_json::{Value, json};

use super::*;
use crate::{
    Undecided,
    compose::{ComposeOrigin, ProjectInput, recording::ProjectRecording},
    facts::Answers,
};

const PLAIN: &str = "web: {build: ., image: web}";
const WITH_URL: &str = "web: {build: {context: ., args: [URL]}, image: web}";
const UNTESTED: &str = "untested-code:shop/app";

#[derive(Default)]
struct Cluster {
    releases: Vec<(Release, ProjectRecording)>,
    pins: Vec<Value>,
    hides_content: bool,
}

fn manifest(digit: char) -> String {
    format!("sha256:{}", String::from(digit).repeat(64))
}

fn pin(image: &str, digit: char) -> String {
    pushed_images::pinned(image, &manifest(digit)).unwrap()
}

/// `url` is the value of `URL` in the shell.
fn files(directory: &str, services: &str, url: Option<&str>) -> ProjectRecording {
    ProjectRecording {
        name: "app".into(),
        directory: directory.into(),
        files: vec![("compose.yaml".into(), format!("services: {{{services}}}"))],
        environment: url.map(|url| ("URL".into(), url.into())).into_iter().collect(),
        ..ProjectRecording::default()
    }
}

fn fill<Q: Ord, A>(answers: &mut Answers<Q, A>, answer: impl Fn(&Q) -> A) {
    for question in answers.take_open() {
        let answer = answer(&question);
        answers.insert(question, answer);
    }
}

impl Cluster {
    /// Adds a successful release that has built these images.
    fn build(&mut self, namespace: &str, commit: &str, pins: &[String], source: ProjectRecording) -> &mut Release {
        let mut release = Release::default();
        release.metadata.namespace = namespace.into();
        release.spec.project = "app".into();
        release.spec.number = self.releases.len() as u64 + 1;
        release.spec.content = vec![self.releases.len().to_string()];
        release.spec.commit = commit.into();
        release.spec.builds = super::pins(pins.iter().map(String::as_str));

        let (plural, name) = ("deployments".into(), "web".into());
        release.spec.objects = vec![ReleasedObject { plural, name, images: pins.to_vec(), ..Default::default() }];
        release.status.phase = ReleasePhase::Succeeded;
        release.status.rolled_out_at = Some(Timestamp::UNIX_EPOCH);

        self.releases.push((release, source));
        &mut self.releases.last_mut().unwrap().0
    }

    /// Adds a word for each release of staging, as `CAUSE:COMMIT:IMAGE`.
    fn of_words(words: &str) -> Cluster {
        let mut cluster = Cluster::default();
        for word in words.split_whitespace() {
            let [cause, commit, image] = word.split(':').collect::<Vec<_>>()[..] else { panic!("{word}") };
            let digit = image.chars().next().unwrap();
            if cause == "rebuild" {
                let name = pushed_images::key_of("", &pin("web", digit)).unwrap().name().to_owned();
                let annotations = json!({PUSHED_FROM: format!("{}:{commit}", manifest(digit))});
                cluster.pins.push(json!({"metadata": {"name": name, "annotations": annotations}}));
                continue;
            }

            let release = cluster.build("staging", commit, &[pin("web", digit)], files("/ci", PLAIN, None));
            match cause {
                "ok" => (),
                "apply" | "push" => release.spec.builds.clear(),
                "env" => release.spec.cause = ReleaseCause::Variables,
                "back" => release.spec.cause = ReleaseCause::Rollback,
                "auto" => release.spec.cause = ReleaseCause::AutomaticRollback,
                "edited" => release.status.changed = vec!["deployment/web".into()],
                "failed" => release.status.phase = ReleasePhase::Failed,
                "crashed" => release.status.phase = ReleasePhase::RolledBack,
                "rolling" => release.status.phase = ReleasePhase::Progressing,
                "migrating" => (release.status.phase, release.status.rolled_out_at) = (ReleasePhase::Migrating, None),
                _ => panic!("{word}"),
            }
        }
        cluster
    }

    fn history(&self, namespace: &str) -> ReleaseHistory {
        let releases = self.releases.iter().map(|(release, _)| release.clone());
        ReleaseHistory::new(releases.filter(|release| release.metadata.namespace == namespace).collect())
    }

    fn promote(&self, head: &str, files: ProjectRecording) -> Result<ImagePromotion, String> {
        let checkout =
            ProjectCheckout::of_compose(ProjectInput::of_files(files.clone(), Rc::new(files), ComposeOrigin::File));
        let mut intent = DeployIntent { namespace: "shop".into(), ..DeployIntent::default() };
        intent.begin_promotion();

        let limits = ServerLimits { level: ClusterLevel::NEWEST, ..ServerLimits::default() };
        let mut facts = ProjectFacts { limits: Some(limits), ..ProjectFacts::default() };
        for _ in 0..20 {
            match decide(&intent, &checkout, "staging", &facts) {
                Ok(promotion) => return Ok(promotion),
                Err(Undecided::Refused(errors)) => return Err(errors[0].message.clone()),
                Err(_) => (),
            }

            fill(&mut facts.releases, |(namespace, _)| Some([("app".to_owned(), self.history(namespace))].into()));
            fill(&mut facts.contents, |(namespace, parts)| {
                let source = json!(self.releases[parts[0].parse::<usize>().unwrap()].1);
                (!self.hides_content || namespace == "shop").then(|| ReleaseContent { source, ..Default::default() })
            });
            fill(&mut facts.lists, |(address, _)| {
                Some(if address.place.namespace == "staging" { self.pins.clone() } else { Vec::new() })
            });
            fill(&mut facts.objects, |_| Err(Status::new(404, "NotFound", "not found")));
            fill(&mut facts.heads, |_| head.to_owned());
            fill(&mut facts.commit_times, |_| None);
            fill(&mut facts.commits, |_| Some(true));
        }
        panic!("the decision has other questions");
    }

    /// Returns the IDs of the hazards, or the error.
    fn outcome(&self, head: &str, files: ProjectRecording) -> String {
        let ids = |promotion: ImagePromotion| Vec::from_iter(promotion.hazards.iter().map(|it| it.id.to_string()));
        self.promote(head, files).map_or_else(|error| error, |promotion| ids(promotion).join(" "))
    }
}

#[test]
fn only_the_tested_code_of_the_checkout_is_promoted() {
    for (staging, head, expected) in [
        ("ok:a:1", "a", ""),
        ("ok::1", "", ""),
        ("ok:a:1 ok:b:2", "a", UNTESTED),
        ("ok:a:1", "b", UNTESTED),
        ("ok:a:1", "a-dirty", UNTESTED),
        ("ok:a-dirty:1", "a", UNTESTED),
        ("ok:a-dirty:1", "a-dirty", UNTESTED),
        ("ok::1", "a", UNTESTED),
        ("ok:a:1", "", UNTESTED),
        ("edited:a:1", "a", UNTESTED),
        ("ok:a:1 env::1", "a", ""),
        ("ok:a:1 apply:b:1", "b", UNTESTED),
        ("ok:a:1 rebuild:b:1", "b", ""),
        ("ok:a:1 rebuild:b:1", "a", ""),
        ("ok:a:1 rebuild:b:2", "b", UNTESTED),
        ("push:a:1", "a", ""),
        ("push:a:1", "b", UNTESTED),
        ("ok:a:1 ok:b:2 back:a:1", "a", ""),
        ("ok:a:1 ok:b:2 back:a:1", "b", UNTESTED),
        ("ok:a:1 migrating:b:2", "a", ""),
        ("ok:a:1 crashed:b:2 auto:a:1", "a", ""),
        ("ok:a:1 crashed:b:1 auto:a:1", "b", "release 2 of app in namespace staging has not succeeded"),
        ("ok:a:1 failed:b:2", "a", "release 2 of app in namespace staging has not succeeded"),
        ("ok:a:1 rolling:b:2", "b", "release 2 of app in namespace staging is still in progress"),
        ("ok:a:1 migrating:b:2", "b", "release 2 of app in namespace staging is still in progress"),
        ("", "a", "project app has no live release in namespace staging"),
    ] {
        assert_eq!(
            Cluster::of_words(staging).outcome(head, files("/laptop", PLAIN, None)),
            expected,
            "{staging} at {head}"
        );
    }
}

#[test]
fn an_image_must_have_the_values_that_the_target_would_build_it_with() {
    let with_base = "web: {build: {additional_contexts: {lib: 'service:lib'}}, image: web}, \
                     lib: {build: {args: [URL]}, profiles: [never]}";
    let staged = "web: {build: {target: debug}, image: web}";
    let labelled = "web: {build: {labels: [URL]}, image: web}";

    for (built, built_url, wanted, wanted_url, expected) in [
        (WITH_URL, Some("secret"), WITH_URL, Some("secret"), ""),
        (WITH_URL, None, WITH_URL, None, ""),
        (WITH_URL, Some("secret"), WITH_URL, Some("other"), "other-build:shop/web/URL"),
        (WITH_URL, Some("secret"), WITH_URL, None, "other-build:shop/web/URL"),
        (WITH_URL, Some("secret"), PLAIN, None, "other-build:shop/web/URL"),
        (PLAIN, None, WITH_URL, Some("secret"), "other-build:shop/web/URL"),
        (with_base, Some("secret"), with_base, Some("other"), "other-build:shop/lib/URL"),
        (staged, None, PLAIN, None, "other-build:shop/web/build.target"),
        (labelled, Some("secret"), labelled, Some("other"), ""),
    ] {
        let mut cluster = Cluster::default();
        cluster.build("staging", "a", &[pin("web", '1')], files("/ci", built, built_url));

        // A later change of the variable does not reach the image.
        let later = cluster.build("staging", "a", &[pin("web", '1')], files("/ci", built, wanted_url));
        later.spec.cause = ReleaseCause::Variables;

        let wanted = files("/laptop", wanted, wanted_url);
        assert_eq!(cluster.outcome("a", wanted.clone()), expected, "{built} {built_url:?} {wanted_url:?}");
        assert!(!json!(cluster.promote("a", wanted).unwrap().hazards).to_string().contains("secret"));
    }
}

#[test]
fn arguments_that_cannot_be_compared_are_not_taken_for_equal() {
    let mut cluster = Cluster { hides_content: true, ..Cluster::default() };
    cluster.build("staging", "a", &[pin("web", '1')], files("/ci", WITH_URL, Some("x")));
    assert_eq!(cluster.outcome("a", files("/laptop", WITH_URL, Some("x"))), "other-build:shop/web/URL");
    assert_eq!(cluster.outcome("a", files("/laptop", PLAIN, None)), "");

    // Staging has itself accepted an image with another value.
    cluster.hides_content = false;
    cluster.releases[0].1.foreign_build_inputs.insert("web/URL".into());
    assert_eq!(cluster.outcome("a", files("/laptop", WITH_URL, Some("x"))), "other-build:shop/web/URL");
}

#[test]
fn an_accepted_promotion_has_no_hazards_when_it_is_repeated() {
    let mut cluster = Cluster::default();
    cluster.build("staging", "a", &[pin("web", '1')], files("/ci", WITH_URL, Some("x")));
    let mut own = files("/laptop", WITH_URL, Some("y"));
    let first = cluster.promote("b", own.clone()).unwrap();
    assert_eq!((first.hazards.len(), first.origin.commit.as_str()), (2, "a"));

    cluster.build("shop", "b", &[pin("web", '1')], own.clone());
    assert_eq!(cluster.outcome("b", own.clone()), "other-build:shop/web/URL");

    cluster.releases[1].1.foreign_build_inputs = first.foreign_inputs;
    assert_eq!(cluster.outcome("b", own.clone()), "");
    own.environment.insert("URL".into(), "x".into());
    assert_eq!(cluster.outcome("c", own), UNTESTED);
}

#[test]
fn builds_are_matched_by_service_and_pulled_images_stay() {
    let staged = "web: {build: ., image: 'web:staging'}, db: {image: db}, tool: {image: tool}";
    let mut cluster = Cluster::default();
    let pushed = [pin("web:staging", '1'), pin("db", '2'), pin("tool", '3')];
    cluster.build("staging", "a", &pushed, files("/ci", staged, None));
    let pulled = pulled_images::pinned("db", &manifest('4')).unwrap();
    cluster.build("shop", "a", &[pulled], files("/ci", "db: {image: db}", None));

    let own =
        "web: {build: ., image: web}, cron: {image: web}, db: {image: db}, tool: {image: tool}, cache: {image: redis}";
    let images = cluster.promote("a", files("/laptop", own, None)).unwrap().images;
    assert_eq!(Vec::from_iter(images.into_iter().map(|image| image.pin)), [pin("web", '1'), pin("tool", '3')]);

    let outcome = |services| cluster.outcome("a", files("/laptop", services, None));
    assert_eq!(outcome("db: {image: db}"), "release 1 in staging has no pushed image that these files use");
    assert_eq!(
        outcome("db: {image: db}, new: {build: .}"),
        "release 1 in staging has no built image for the service new"
    );
}
