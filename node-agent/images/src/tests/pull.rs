//! Pulling from a registry that behaves, and from those that do not.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use copepod_api::pod::obstacles::PullFailureKind;
use http::{Response, StatusCode, header};
use http_body_util::Full;

use super::{
    ImageFixture, archive, no_logins,
    registry::DockerRegistry,
    scripted::{ScriptedImage, ScriptedRegistry, cutting_proxy, refuse},
    write_layout,
};
use crate::{Digest, PullError, Puller, RegistryAuthConfig, RegistryPullPolicy::*, StoredImage};

impl ImageFixture {
    fn layout(&self, layers: &[&str]) -> PathBuf {
        let path = self.path(&format!("layout-{}", Digest::of(layers.join(",").as_bytes()).hex()));
        write_layout(&path, "any:1", layers);
        path
    }

    fn puller(&self, mirrors: &[(&str, String)]) -> Puller {
        let mirrors: Vec<(String, String)> =
            mirrors.iter().map(|(registry, url)| ((*registry).to_owned(), url.clone())).collect();
        Puller::new(self.store.clone(), &mirrors, &self.registries(), no_logins()).unwrap()
    }

    /// Nothing half done lies about.
    fn is_tidy(&self) -> bool {
        self.store.entries("ingest").unwrap().is_empty()
    }
}

fn login(registry: &str, password: &str) -> RegistryAuthConfig {
    let (username, secret) = ("user".to_owned(), String::new());
    RegistryAuthConfig { registry: registry.to_owned(), username, password: password.to_owned(), secret }
}

fn failure(outcome: Result<StoredImage, PullError>) -> String {
    outcome.unwrap_err().message
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn an_image_is_pulled_once_and_its_name_looked_up_when_asked() {
    let world = ImageFixture::new();
    let registry = DockerRegistry::start();
    let name = format!("{}/team/app:1", registry.address);
    registry.push(&world.layout(&["file a 1", "file b 1"]), "team/app:1");
    let puller = world.puller(&[]);

    assert_eq!(puller.ensure(&name, Never, &[]).await.unwrap_err().kind, PullFailureKind::NeverPull);
    let first = puller.ensure(&name, IfNotPresent, &[]).await.unwrap();
    assert_eq!(world.seen(&first, "c"), "a 1\nb 1");
    assert_eq!(puller.ensure(&name, Never, &[]).await.unwrap(), first);

    registry.push(&world.layout(&["file a 1", "file b 2"]), "team/app:1");
    assert_eq!(puller.ensure(&name, IfNotPresent, &[]).await.unwrap(), first);
    let second = puller.ensure(&name, Always, &[]).await.unwrap();
    assert_eq!(world.seen(&second, "d"), "a 1\nb 2");

    let by_digest = format!("{}/team/app@{}", registry.address, first.manifest);
    assert_eq!(puller.ensure(&by_digest, Always, &[]).await.unwrap(), first);
    assert!(world.is_tidy());
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn what_cannot_be_had_is_told_with_the_registrys_words() {
    let world = ImageFixture::new();
    let registry = DockerRegistry::start();
    let puller = world.puller(&[]);

    let reason = failure(puller.ensure(&format!("{}/none:1", registry.address), IfNotPresent, &[]).await);
    assert!(reason.contains(&registry.address) && reason.contains("manifest unknown"), "{reason}");

    assert_eq!(puller.ensure("Not A Name", IfNotPresent, &[]).await.unwrap_err().kind, PullFailureKind::InvalidName);

    let address = registry.address.clone();
    world.image(&format!("{address}/here:1"), &["file a 1"]);
    drop(registry);
    let name = format!("{address}/here:1");
    let reason = failure(puller.ensure(&name, Always, &[]).await);
    assert!(reason.contains("refused") && reason.contains("IfNotPresent"), "{reason}");
    assert!(puller.ensure(&name, IfNotPresent, &[]).await.is_ok());
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn a_private_registry_wants_the_right_login() {
    let world = ImageFixture::new();
    let registry = DockerRegistry::with_login();
    registry.push(&world.layout(&["file a 1"]), "app:1");
    let name = format!("{}/app:1", registry.address);
    let puller = world.puller(&[]);

    let reason = failure(puller.ensure(&name, IfNotPresent, &[]).await);
    assert!(reason.contains("requires credentials"), "{reason}");
    let elsewhere = login("example.com", "secret");
    failure(puller.ensure(&name, IfNotPresent, std::slice::from_ref(&elsewhere)).await);
    let wrong = login(&registry.address, "wrong");
    let reason = failure(puller.ensure(&name, IfNotPresent, std::slice::from_ref(&wrong)).await);
    assert!(reason.contains("rejected the credentials of user") && !reason.contains("wrong"), "{reason}");

    let logins = [elsewhere, wrong, login(&registry.address, "secret")];
    let image = puller.ensure(&name, IfNotPresent, &logins).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn what_one_login_has_fetched_is_not_for_those_without() {
    let world = ImageFixture::new();
    let registry = DockerRegistry::with_login();
    registry.push(&world.layout(&["file a 1"]), "app:1");
    let name = format!("{}/app:1", registry.address);
    let puller = world.puller(&[]);
    let own = [login(&registry.address, "secret")];
    let image = puller.ensure(&name, IfNotPresent, &own).await.unwrap();

    let reason = failure(puller.ensure(&name, IfNotPresent, &[]).await);
    assert!(reason.contains("requires credentials") && reason.contains("check the name"), "{reason}");
    let wrong = [login(&registry.address, "wrong")];
    for name in [&name, &format!("{}/app@{}", registry.address, image.manifest)] {
        let refused = puller.ensure(name, Never, &wrong).await;
        assert!(
            matches!(&refused, Err(PullError { kind: PullFailureKind::NeverPull, message }) if message.contains("credentials that this pod")),
            "{refused:?}"
        );
    }
    let reason = failure(puller.ensure(&name, Always, &wrong).await);
    assert!(!reason.contains("would use it"), "{reason}");
    drop(registry);
    assert_eq!(puller.ensure(&name, IfNotPresent, &own).await.unwrap(), image, "nobody is asked again");

    // What an administrator brings is for all, also when somebody has fetched the same.
    world.store.tag(&image, &name.parse().unwrap()).unwrap();
    assert_eq!(puller.ensure(&name, Never, &[]).await.unwrap(), image);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_for_all_is_asked_for_once_whoever_wants_it() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.puller(&[]);
    puller.ensure(&name, IfNotPresent, &[login(&registry.address, "secret")]).await.unwrap();
    let before = registry.asked().len();
    puller.ensure(&name, IfNotPresent, &[]).await.unwrap();
    puller.ensure(&name, IfNotPresent, &[login(&registry.address, "other")]).await.unwrap();
    assert_eq!(registry.asked().len(), before);
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn mirrors_are_asked_first_and_the_registry_after_them() {
    let world = ImageFixture::new();
    let mirror = DockerRegistry::start();
    mirror.push(&world.layout(&["file a mirrored"]), "library/app:1");
    let dead = "http://127.0.0.1:1".to_owned();
    let puller = world.puller(&[("docker.io", dead.clone()), ("docker.io", format!("http://{}", mirror.address))]);
    let image = puller.ensure("app:1", IfNotPresent, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a mirrored");

    let origin = DockerRegistry::start();
    origin.push(&world.layout(&["file a origin"]), "app:1");
    let puller = world.puller(&[("*", dead), ("*", format!("http://{}", mirror.address))]);
    let image = puller.ensure(&format!("{}/app:1", origin.address), IfNotPresent, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "d"), "a origin");
}

#[tokio::test]
#[ignore = "needs root"]
async fn mirrors_have_paths_and_never_see_the_registrys_login() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let mirror = ScriptedRegistry::start(move |request| match request.headers().contains_key(header::AUTHORIZATION) {
        true => content.answer(request),
        false => {
            let mut refusal = refuse(StatusCode::UNAUTHORIZED, "");
            refusal.headers_mut().insert(header::WWW_AUTHENTICATE, "Basic".parse().unwrap());
            refusal
        }
    })
    .await;
    let puller = world.puller(&[("localhost:1", format!("http://{}/cache", mirror.address))]);
    failure(puller.ensure("localhost:1/app:1", IfNotPresent, &[login("localhost:1", "secret")]).await);
    assert_eq!(mirror.asked(), ["/cache/v2/app/manifests/1?ns=localhost:1"]);
    puller.ensure("localhost:1/app:1", IfNotPresent, &[login(&mirror.address, "secret")]).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_index_leads_to_the_image_for_this_machine() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1")).behind_index();
    let index = Digest::of(&content.by_name["manifests/1"]);
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let puller = world.puller(&[]);
    let image = puller.ensure(&format!("{}/app:1", registry.address), IfNotPresent, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");
    let by_index = format!("{}/app@{index}", registry.address);
    assert_eq!(puller.ensure(&by_index, Never, &[]).await.unwrap(), image);
}

#[tokio::test]
#[ignore = "needs root"]
async fn tokens_are_fetched_and_not_sent_to_strangers() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let storage_content = content.clone();
    let storage = ScriptedRegistry::start(move |request| storage_content.answer(request)).await;
    let storage_address = storage.address.clone();
    let tokens = ScriptedRegistry::start(|_| Response::new(Full::from(r#"{"token":"t0ken"}"#))).await;
    let challenge = format!(r#"Bearer realm="http://{}/token",service="a b""#, tokens.address);
    let registry = ScriptedRegistry::start(move |request| {
        if request.headers().get(header::AUTHORIZATION).is_none_or(|value| value != "Bearer t0ken") {
            let mut refusal = refuse(StatusCode::UNAUTHORIZED, "");
            refusal.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.parse().unwrap());
            return refusal;
        }
        if request.uri().path().contains("/blobs/") {
            let mut redirect = refuse(StatusCode::TEMPORARY_REDIRECT, "");
            let location = format!("http://{storage_address}{}", request.uri().path());
            redirect.headers_mut().insert(header::LOCATION, location.parse().unwrap());
            return redirect;
        }
        content.answer(request)
    })
    .await;

    let name = format!("{}/team/app:1", registry.address);
    let image = world.puller(&[]).ensure(&name, Always, &[login(&registry.address, "pw")]).await.unwrap();

    assert_eq!(world.seen(&image, "c"), "a 1");
    // user:pw
    assert_eq!(tokens.asked(), ["/token?service=a%20b&scope=repository%3Ateam%2Fapp%3Apull Basic dXNlcjpwdw=="]);
    assert!(storage.asked().iter().all(|line| !line.contains("Bearer")), "{:?}", storage.asked());
    assert_eq!(storage.asked().len(), 2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_registry_that_is_redirected_to_gets_an_anonymous_token() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let tokens = ScriptedRegistry::start(|request| match request.uri().query().unwrap().contains("private") {
        true => refuse(StatusCode::UNAUTHORIZED, ""),
        false => Response::new(Full::from(r#"{"token":"t0ken"}"#)),
    })
    .await;
    let challenge = |value: &str| {
        let mut refusal = refuse(StatusCode::UNAUTHORIZED, "");
        refusal.headers_mut().insert(header::WWW_AUTHENTICATE, value.parse().unwrap());
        refusal
    };
    let bearer = format!(r#"Bearer realm="http://{}/token""#, tokens.address);
    let target = ScriptedRegistry::start(move |request| match request.headers().get(header::AUTHORIZATION) {
        Some(value) if value == "Bearer t0ken" => content.answer(request),
        _ => challenge(&bearer),
    })
    .await;
    let target_address = target.address.clone();
    let front = ScriptedRegistry::start(move |request| {
        if !request.headers().contains_key(header::AUTHORIZATION) {
            return challenge("Basic");
        }
        let mut redirect = refuse(StatusCode::TEMPORARY_REDIRECT, "");
        let location = format!("http://{target_address}{}", request.uri().path());
        redirect.headers_mut().insert(header::LOCATION, location.parse().unwrap());
        redirect
    })
    .await;
    let logins = [login(&front.address, "pw")];

    let image = world.puller(&[]).ensure(&format!("{}/app:1", front.address), Always, &logins).await.unwrap();

    assert_eq!(world.seen(&image, "c"), "a 1");
    assert_eq!(tokens.asked(), ["/token?scope=repository%3Aapp%3Apull"]);
    assert!(target.asked().iter().all(|line| !line.contains("Basic")), "{:?}", target.asked());
    assert!(front.asked().iter().all(|line| !line.contains("Bearer")), "{:?}", front.asked());

    let reason = failure(world.puller(&[]).ensure(&format!("{}/private:1", front.address), Always, &logins).await);
    assert!(reason.contains(&format!("redirects to http://{}", target.address)), "{reason}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn content_that_is_not_what_was_asked_for_is_refused() {
    let world = ImageFixture::new();
    let good = ScriptedImage::image(&archive("file a 1"));
    let layer = format!("blobs/{}", Digest::of(&archive("file a 1")));
    for (wrong, word) in [
        (archive("file a 2"), "digest mismatch"),
        ([archive("file a 1"), vec![0]].concat(), "larger than its declared size"),
        (archive("file a 1")[..700].to_vec(), "truncated after 700"),
    ] {
        let mut content = good.clone();
        content.by_name.insert(layer.clone(), wrong.into());
        let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
        let reason = failure(world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await);
        assert!(reason.contains(word), "{reason}");
        assert_eq!(world.store.list().unwrap(), []);
        assert_eq!(world.store.entries("layers").unwrap().len(), 0);
    }
    // What came in part is kept for the next attempt, and a good registry then completes it.
    let registry = ScriptedRegistry::start(move |request| good.answer(request)).await;
    let image = world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");
    assert!(world.is_tidy());
}

#[tokio::test]
#[ignore = "needs root, docker-registry, skopeo"]
async fn a_broken_line_is_taken_up_where_it_broke() {
    let world = ImageFixture::new();
    let registry = DockerRegistry::start();
    // Digests do not compress well.
    let big: String = (0..1000).map(|n: u32| Digest::of(&n.to_le_bytes()).hex().to_owned()).collect();
    registry.push(&world.layout(&[&format!("file big {big}")]), "app:1");
    let (proxy, n_connections) = cutting_proxy(registry.address.clone(), 10_000).await;
    let image = world.puller(&[]).ensure(&format!("{proxy}/app:1"), IfNotPresent, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), format!("big {big}"));
    assert!(n_connections.load(Ordering::Relaxed) > 3);
    assert!(world.is_tidy());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_wrong_beginning_from_an_earlier_life_is_thrown_away() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| {
        let response = content.answer(request);
        match request.headers().get(header::RANGE) {
            None => response,
            Some(range) => {
                let from: usize = range.to_str().unwrap()["bytes=".len()..].trim_end_matches('-').parse().unwrap();
                let name = request.uri().path().trim_start_matches("/v2/app/").to_owned();
                let mut partial = Response::new(Full::from(content.by_name[&name].slice(from..)));
                *partial.status_mut() = StatusCode::PARTIAL_CONTENT;
                partial
            }
        }
    })
    .await;
    let layer = Digest::of(&archive("file a 1"));
    fs::write(world.store.dir().join(format!("ingest/partial-{}", layer.hex())), "not what it should be").unwrap();
    let image = world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");
    let of_layer = registry.asked().into_iter().filter(|line| line.contains(layer.hex())).collect::<Vec<_>>();
    assert_eq!(of_layer.len(), 2, "{of_layer:?}");
    assert!(of_layer[0].ends_with("bytes=21-") && !of_layer[1].contains("bytes="), "{of_layer:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn many_who_want_one_image_fetch_it_once() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let name = format!("{}/app:1", registry.address);
    let puller = world.puller(&[]);
    let images = futures::future::join_all((0..20).map(|_| puller.ensure(&name, Always, &[]))).await;
    assert!(images.iter().all(|image| image == &images[0] && image.is_ok()));
    assert_eq!(registry.asked().len(), 3, "manifest, configuration, layer");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_damaged_layer_is_fetched_again() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let name = format!("{}/app:1", registry.address);
    let image = world.puller(&[]).ensure(&name, IfNotPresent, &[]).await.unwrap();
    let blob = world.store.blob_path(&image.layers[0].blob);
    // Other bytes, and what a power cut may leave of a file.
    for (number, damaged) in [b"rubbish".to_vec(), fs::read(&blob).unwrap()[..512].to_vec()].into_iter().enumerate() {
        fs::write(&blob, damaged).unwrap();
        fs::remove_dir_all(world.store.layer_dir(&image.layers[0].diff_id)).unwrap();

        let again = world.puller(&[]).ensure(&name, IfNotPresent, &[]).await.unwrap();

        assert_eq!(again, image);
        assert_eq!(world.seen(&again, &format!("c{number}")), "a 1");
    }
}

#[tokio::test]
async fn a_document_without_end_is_not_read_to_the_end() {
    let world = ImageFixture::new();
    let endless = bytes::Bytes::from(vec![b' '; 9 << 20]);
    let registry = ScriptedRegistry::start(move |_| Response::new(Full::new(endless.clone()))).await;
    let reason = failure(world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await);
    assert!(reason.contains("exceeds the size limit"), "{reason}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_token_that_ends_is_fetched_again() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let n_tokens = Arc::new(AtomicUsize::new(0));
    let tokens = ScriptedRegistry::start(move |_| {
        let n = n_tokens.fetch_add(1, Ordering::Relaxed);
        Response::new(Full::from(format!(r#"{{"access_token":"{n}"}}"#)))
    })
    .await;
    let challenge = format!(r#"Bearer realm="http://{}/token""#, tokens.address);
    // Each token is good for one answer.
    let used = Mutex::new(BTreeSet::new());
    let registry = ScriptedRegistry::start(move |request| {
        let token = request.headers().get(header::AUTHORIZATION).cloned();
        if token.is_some_and(|token| used.lock().unwrap().insert(token.as_bytes().to_vec())) {
            return content.answer(request);
        }
        let mut refusal = refuse(StatusCode::UNAUTHORIZED, "");
        refusal.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.parse().unwrap());
        refusal
    })
    .await;
    let image = world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await.unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1");
    assert_eq!(tokens.asked().len(), 3);
}

#[tokio::test]
#[ignore = "needs root"]
async fn garbage_is_collected_while_an_image_is_fetched() {
    let world = ImageFixture::new();
    let layer = archive("file a 1");
    let (content, slow) = (ScriptedImage::image(&layer), Digest::of(&layer));
    world.store.put(b"what nobody needs").unwrap();
    let (store, collected) = (world.store.clone(), Arc::new(Mutex::new(Vec::new())));
    let noted = collected.clone();
    let registry = ScriptedRegistry::start(move |request| {
        if request.uri().path().ends_with(slow.hex()) {
            noted.lock().unwrap().push(store.collect_garbage().unwrap().blobs);
        }
        content.answer(request)
    })
    .await;
    let image = world.puller(&[]).ensure(&format!("{}/app:1", registry.address), Always, &[]).await.unwrap();
    assert_eq!(*collected.lock().unwrap(), [1]);
    assert_eq!(world.seen(&image, "c"), "a 1");
    assert!(world.is_tidy());
}

#[tokio::test]
#[ignore = "needs root"]
async fn to_know_the_digests_of_a_private_image_is_not_to_have_it() {
    let (world, layer) = (ImageFixture::new(), archive("file secret 1"));
    let (puller, image) = (world.puller(&[]), ScriptedImage::image(&layer));
    let served = image.clone();
    let private = ScriptedRegistry::start(move |request| match request.headers().contains_key(header::AUTHORIZATION) {
        true => served.answer(request),
        false => {
            let mut response = refuse(StatusCode::UNAUTHORIZED, "");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, "Basic realm=\"r\"".parse().unwrap());
            response
        }
    })
    .await;
    let own = [login(&private.address, "secret")];
    puller.ensure(&format!("{}/app:1", private.address), IfNotPresent, &own).await.unwrap();
    let n_blobs = |registry: &ScriptedRegistry| registry.asked().iter().filter(|line| line.contains("/blobs/")).count();
    let before = n_blobs(&private);
    puller.ensure(&format!("{}/other:1", private.address), IfNotPresent, &own).await.unwrap();
    assert_eq!(n_blobs(&private), before, "the same login shares content between repositories");

    let pull = async |image: ScriptedImage| {
        let registry = ScriptedRegistry::start(move |request| image.answer(request)).await;
        puller.ensure(&format!("{}/app:1", registry.address), IfNotPresent, &[]).await
    };
    let without = |is_left_out: &dyn Fn(&str) -> bool| {
        let mut image = image.clone();
        image.by_name.retain(|name, _| !is_left_out(name));
        image
    };
    let reason = failure(pull(without(&|name| name.starts_with("blobs/"))).await);
    assert!(reason.contains("no such thing"), "{reason}");
    let reason = failure(pull(without(&|name| name.ends_with(Digest::of(&layer).hex()))).await);
    assert!(reason.contains("no such thing"), "{reason}");
    let reason = failure(pull(ScriptedImage::said_to_unpack_to(&archive("file other 1"), &Digest::of(&layer))).await);
    assert!(reason.contains("wrong uncompressed digest"), "{reason}");
    pull(image).await.expect("who has the bytes may have the image");
}
