//! Which registries an agent asks for an image, how often, and with which login.

use std::{
    fs,
    sync::{Arc, Mutex},
};

use futures::FutureExt;
use http::{Response, StatusCode, header};
use http_body_util::Full;

use super::{
    ImageFixture, archive, no_logins,
    scripted::{ScriptedImage, ScriptedRegistry, refuse},
};
use crate::{Digest, NodeCredentialSource, PullProgress, Puller, RegistryAuthConfig, RegistryPullPolicy::*};

impl ImageFixture {
    fn told(&self, registry: &str, hosts: &str) -> Puller {
        let folder = self.path("registries").join(registry);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("hosts.toml"), hosts).unwrap();
        Puller::new(self.store.clone(), &[], &self.registries(), no_logins()).unwrap()
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_name_that_means_the_same_costs_one_cheap_question() {
    let world = ImageFixture::new();
    let content = Arc::new(Mutex::new(ScriptedImage::image(&archive("file a 1")).behind_index()));
    let answers = content.clone();
    let registry = ScriptedRegistry::start(move |request| answers.lock().unwrap().answer(request)).await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.told("other.test", "");
    let first = puller.ensure(&name, Always, &[]).await.unwrap();
    let before = registry.asked().len();

    assert_eq!(puller.ensure(&name, Always, &[]).await.unwrap(), first);
    assert_eq!(registry.asked()[before..], ["HEAD /v2/app/manifests/1"]);

    *content.lock().unwrap() = ScriptedImage::image(&archive("file a 2"));
    let before = registry.asked().len();
    let second = puller.ensure(&name, Always, &[]).await.unwrap();
    assert_eq!(world.seen(&second, "c"), "a 2");
    let asked = registry.asked()[before..].to_vec();
    assert_eq!(asked.len(), 4, "{asked:?}");
    assert_eq!(asked[1], format!("/v2/app/manifests/{}", second.manifest));
}

#[tokio::test]
#[ignore = "needs root"]
async fn whoever_was_asked_too_often_is_left_alone() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let waits = Arc::new(Mutex::new(vec!["0", "3600"]));
    let left = waits.clone();
    let registry = ScriptedRegistry::start(move |request| match left.lock().unwrap().pop() {
        None => content.answer(request),
        Some(wait) => {
            let mut refusal =
                refuse(StatusCode::TOO_MANY_REQUESTS, r#"{"errors":[{"message":"you reached your limit"}]}"#);
            refusal.headers_mut().insert(header::RETRY_AFTER, wait.parse().unwrap());
            refusal
        }
    })
    .await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.told("other.test", "");

    let reason = puller.ensure(&name, Always, &[]).await.unwrap_err().to_string();
    assert!(reason.contains("rate limiting requests until") && reason.contains("reached your limit"), "{reason}");
    assert_eq!(puller.ensure(&name, Always, &[]).await.unwrap_err().to_string(), reason);
    assert_eq!(registry.asked().len(), 1);

    // Another user has a limit of his own, and who asks for no patience gets it at once.
    let (username, password, secret) = ("me".to_owned(), "pw".to_owned(), String::new());
    let login = RegistryAuthConfig { registry: registry.address.clone(), username, password, secret };
    assert!(puller.ensure(&name, Always, &[login]).await.is_ok());
    assert!(waits.lock().unwrap().is_empty());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_mirror_that_is_not_believed_gives_what_the_registry_names() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let copy = content.clone();
    let origin = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let mirror = ScriptedRegistry::start(move |request| copy.answer(request)).await;
    let hosts = format!("[host.'http://{}/v2/hub']\ncapabilities = ['pull']\noverride_path = true", mirror.address);
    let puller = world.told(&origin.address, &hosts);

    let image = puller.ensure(&format!("{}/app:1", origin.address), Always, &[]).await.unwrap();

    assert_eq!(world.seen(&image, "c"), "a 1");
    assert_eq!(origin.asked(), ["HEAD /v2/app/manifests/1"]);
    assert_eq!(mirror.asked()[0], format!("/v2/hub/app/manifests/{}?ns={}", image.manifest, origin.address));
    assert_eq!(mirror.asked().len(), 3);
}

#[tokio::test]
async fn a_configuration_with_a_mistake_is_named() {
    let world = ImageFixture::new();
    let puller = world.told("r.test", "server = 'https://r.test'\nmirror = 'x'");
    let reason = puller.ensure("r.test/app:1", Always, &[]).await.unwrap_err().to_string();
    assert!(reason.contains("r.test/hosts.toml: unknown key mirror"), "{reason}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_the_node_has_fetched_for_itself_is_for_all_its_pods() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| match request.headers().get(header::AUTHORIZATION) {
        // node:pw
        Some(login) if login == "Basic bm9kZTpwdw==" => content.answer(request),
        _ => {
            let mut refusal = refuse(StatusCode::UNAUTHORIZED, "");
            refusal.headers_mut().insert(header::WWW_AUTHENTICATE, "Basic".parse().unwrap());
            refusal
        }
    })
    .await;
    let login = |username: &str| RegistryAuthConfig {
        registry: registry.address.clone(),
        username: username.into(),
        password: "pw".into(),
        secret: String::new(),
    };
    let of_node = login("node");
    let node_logins: NodeCredentialSource = Arc::new(move |_| {
        let login = of_node.clone();
        async move { crate::NodePullCredentials { logins: vec![login], failed_sources: Vec::new() } }.boxed()
    });
    let puller = Puller::new(world.store.clone(), &[], &world.registries(), node_logins).unwrap();
    let name = format!("{}/app:1", registry.address);

    // The pod's own login goes first, and does not help.
    let image = puller.ensure(&name, IfNotPresent, &[login("pod")]).await.unwrap();
    let users: Vec<String> =
        registry.asked().iter().filter_map(|line| Some(line.split_once(" Basic ")?.1.into())).collect();
    assert_eq!(users[..2], ["cG9kOnB3", "bm9kZTpwdw=="]);
    assert_eq!(puller.ensure(&name, Never, &[]).await.unwrap(), image);
}

#[tokio::test]
#[ignore = "needs root"]
async fn whoever_waits_hears_how_it_goes() {
    let world = ImageFixture::new();
    let layer = archive("file a 1");
    let content = ScriptedImage::image(&layer);
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.told("other.test", "");
    let told = Mutex::new(Vec::new());
    for policy in [IfNotPresent, IfNotPresent, Always] {
        puller
            .ensure_with_progress("", &name, policy, &[], &|progress| told.lock().unwrap().push(progress))
            .await
            .unwrap();
    }
    let none = format!("{}/app:2", registry.address);
    let tell = |progress| told.lock().unwrap().push(progress);
    puller.ensure_with_progress("", &none, IfNotPresent, &[], &tell).await.unwrap_err();
    let bytes = Some(layer.len() as u64);
    let told = told.into_inner().unwrap();
    assert_eq!(told[0], PullProgress::Pulling { bytes });
    assert!(matches!(told[1], PullProgress::Pulled { bytes: size, .. } if size == bytes), "{told:?}");
    assert_eq!(told[2..], [PullProgress::Present, PullProgress::Present, PullProgress::Pulling { bytes: None }]);
}

/// Some registries do not say what a name means before it is fetched, or do not know the question.
#[tokio::test]
#[ignore = "needs root"]
async fn a_registry_that_does_not_know_the_cheap_question_is_asked_the_other() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| match request.method() == http::Method::HEAD {
        true => refuse(StatusCode::METHOD_NOT_ALLOWED, ""),
        false => Response::new(Full::new(content.by_name[request.uri().path().trim_start_matches("/v2/app/")].clone())),
    })
    .await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.told("other.test", "");
    let first = puller.ensure(&name, Always, &[]).await.unwrap();
    assert_eq!(puller.ensure(&name, Always, &[]).await.unwrap(), first);
    assert_eq!(registry.asked()[3..], ["HEAD /v2/app/manifests/1", "/v2/app/manifests/1"]);
    assert_eq!(
        first.repo_digest(&name.parse().unwrap()).digest(),
        Some(&Digest::of(&fs::read(world.store.blob_path(&first.manifest)).unwrap()))
    );
}
