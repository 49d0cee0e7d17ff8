//! What a preview leaves out, and what can be checked before it exists.

use super::*;

const FILE: &str = "
services:
  web:
    image: web
    ports: ['80:8080']
    networks: [default, proxy]
    x-copepod: {host: pr-1.preview.test}
    labels: {nginx.ingress.kubernetes.io/from-to-www-redirect: 'true'}
  db:
    image: db
    ports: ['0.0.0.0:5432:5432', 5433, '127.0.0.1:5434:5434']
    volumes: ['data:/data']
networks: {proxy: {external: true, name: shared-proxy}}
volumes: {data: }
";

fn project(text: &str) -> ComposeProject<'_> {
    ComposeProject { files: vec![("compose.yaml", text)], directory: "/shop".into(), ..ComposeProject::default() }
}

#[test]
fn a_preview_has_nothing_that_leads_out_of_it() {
    let [ordinary, preview] = [None, Some("pr-1.preview.test")].map(|preview_host| {
        let converted = convert(&ComposeProject { preview_host, ..project(FILE) }, &Files(BTreeMap::new())).unwrap();
        let objects: Value = converted.objects.into_iter().map(|made| made.object).collect();
        (objects.to_string(), converted.steps.preview_note().unwrap_or_default(), converted.warnings)
    });

    for word in ["LoadBalancer", "NodePort", "hostPort", "shared-proxy", "www.pr-1"] {
        assert!(ordinary.0.contains(word) && !preview.0.contains(word), "{word}");
    }
    assert!(preview.0.contains(r#""number":8080"#), "the site keeps the port");
    assert_eq!(ordinary.1, "");
    assert_eq!(preview.1, "a preview leaves out the external network proxy and the published ports of db, web");
    assert_eq!(preview.2, ordinary.2);
}

#[test]
fn a_preview_has_only_its_own_hosts() {
    for (host, is_accepted) in [("api-pr-1.preview.test/v1", true), ("shop.test", false), ("*.preview.test", false)] {
        let text = format!("services: {{web: {{image: web, expose: [80], x-copepod: {{host: '{host}'}}}}}}");
        let project = ComposeProject { preview_host: Some("pr-1.preview.test"), ..project(&text) };
        let error = convert(&project, &Files(BTreeMap::new())).err().map(|errors| errors[0].to_string());
        assert_eq!(error.is_none(), is_accepted, "{host}");
        assert!(error.is_none_or(|error| error.contains("write ${PREVIEW_HOST:-")), "{host}");
    }
}

#[test]
fn local_files_do_not_replace_the_data_of_the_parent() {
    let text = "services: {web: {image: web, volumes: ['./pages:/pages', 'uploads:/uploads']}}
volumes: {uploads: {x-copepod: {seed: ../missing}}}";
    let host = Files([("/shop/pages/about".into(), "text")].into());
    let seeds = |copied_volumes: &[String]| {
        let converted = convert(&ComposeProject { copied_volumes, ..project(text) }, &host).ok()?;
        Some(Vec::from_iter(converted.steps.seeds.into_iter().map(|seed| (seed.claim, seed.is_overlay))))
    };

    assert_eq!(seeds(&[]), None, "the seed is missing");
    let uploads = "shop-uploads".to_owned();
    let [(pages, false)] = &seeds(std::slice::from_ref(&uploads)).unwrap()[..] else { panic!("one seed") };
    assert_eq!(seeds(&[uploads, pages.clone()]), Some(vec![(pages.clone(), true)]));
}

#[test]
fn only_mistakes_that_no_variable_can_fix_are_found_early() {
    for (text, expected) in [
        ("services: {web: {image: '${IMAGE:?}', ports: ['${PORT}:80']}}", None),
        ("include: ['${STAGE}.yaml']\nservices: {web: {image: web}}", None),
        ("services: {web: {imgae: '${IMAGE:?}'}}", Some("did you mean image?")),
        ("include: [missing.yaml]\nservices: {web: {image: web}}", Some("not found")),
        ("name: '${NAME}'\nservices: {web: [", Some("compose.yaml:")),
    ] {
        let outcome = check_without_variables(&project(text), &Files(BTreeMap::new()));
        let error = outcome.err().map(|errors| errors[0].to_string());
        assert_eq!(error.is_some(), expected.is_some(), "{text}: {error:?}");
        assert!(error.iter().zip(expected).all(|(error, expected)| error.contains(expected)), "{text}: {error:?}");
    }
}
