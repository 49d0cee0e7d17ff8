//! Pulls that fail, stall or are cancelled, and logins by token.

use std::{sync::Mutex, time::Duration};

use copepod_api::pod::obstacles::PullFailureKind;
use http::{Method, StatusCode, header};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
};

use super::{
    ImageFixture, archive, no_logins,
    scripted::{ScriptedImage, ScriptedRegistry, refuse},
};
use crate::{Digest, PullProgress, Puller, RegistryAuthConfig, RegistryPullPolicy::Always};

fn puller(world: &ImageFixture, mirrors: &[(String, String)]) -> Puller {
    Puller::new(world.store.clone(), mirrors, &world.registries(), no_logins()).unwrap()
}

#[tokio::test]
async fn each_failure_has_its_kind_and_its_cure() {
    let world = ImageFixture::new();
    let registry = ScriptedRegistry::start(|request| match request.uri().path().split('/').nth(2).unwrap() {
        "private" => refuse(StatusCode::UNAUTHORIZED, ""),
        "limited" => refuse(StatusCode::TOO_MANY_REQUESTS, ""),
        "down" => refuse(StatusCode::BAD_GATEWAY, ""),
        "garbled" => refuse(StatusCode::OK, "{"),
        "portal" => refuse(StatusCode::OK, "\n<html>Sign in</html>"),
        "foreign" => refuse(StatusCode::OK, r#"{"manifests": []}"#),
        _ => refuse(StatusCode::NOT_FOUND, ""),
    })
    .await;
    let by_tls = [(registry.address.clone(), format!("https://{}", registry.address))];
    for (mirrors, repository, kind, cure) in [
        (&[][..], "absent", PullFailureKind::NotFound, "check the name and the tag"),
        (&[], "private", PullFailureKind::AccessDenied, "check the name"),
        (&[], "limited", PullFailureKind::RateLimited, "name a mirror"),
        (&[], "down", PullFailureKind::RegistryUnreachable, "HTTPS_PROXY"),
        (&[], "garbled", PullFailureKind::DamagedImage, "push the image again"),
        (&[], "portal", PullFailureKind::RegistryUnreachable, "a web page"),
        (&[], "foreign", PullFailureKind::WrongArchitecture, "kubernetes.io/arch"),
        (&by_tls, "down", PullFailureKind::RegistryUnreachable, "plain HTTP"),
        (&by_tls, "absent", PullFailureKind::PlainHttpRegistry, "hosts.toml"),
    ] {
        let name = format!("{}/{repository}:1", registry.address);
        let error = puller(&world, mirrors).ensure(&name, Always, &[]).await.unwrap_err();
        assert!(error.kind == kind && error.message.contains(cure), "{error:?}");
    }
}

/// Passes so many bytes of each connection on, and then nothing. It reports when the client closes a connection.
async fn stalling_proxy(target: String, bytes: u64) -> (String, mpsc::UnboundedReceiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (closed, closings) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (from_server, mut to_server) = TcpStream::connect(&target).await.unwrap().into_split();
            let (mut from_client, mut to_client) = client.into_split();
            let closed = closed.clone();
            tokio::spawn(async move {
                let mut answers = from_server.take(bytes);
                let requests = async {
                    let _ = tokio::io::copy(&mut from_client, &mut to_server).await;
                    let _ = to_server.shutdown().await;
                };
                let _ = tokio::join!(requests, tokio::io::copy(&mut answers, &mut to_client));
                let _ = closed.send(());
            });
        }
    });
    (address, closings)
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_stalled_pull_shows_its_progress_and_ends_with_its_last_caller() {
    let world = ImageFixture::new();
    let layer = archive(&format!("file a {}", "x".repeat(100_000)));
    let content = ScriptedImage::image(&layer);
    let registry = ScriptedRegistry::start(move |request| content.answer(request)).await;
    let (stalling, mut closings) = stalling_proxy(registry.address.clone(), 50_000).await;
    let puller = puller(&world, &[]);
    let name = format!("{stalling}/app:1");
    assert!(puller.metadata(&name, &[]).await.unwrap().volumes.is_empty());
    assert!(registry.asked().iter().all(|asked| !asked.contains(Digest::of(&layer).hex())), "a lookup needs no layer");
    closings.recv().await.unwrap();

    let (sender, received) = oneshot::channel();
    let sender = Mutex::new(Some(sender));
    let report = |progress| {
        if let PullProgress::Received { bytes: bytes @ 1.., total } = progress
            && let Some(sender) = sender.lock().unwrap().take()
        {
            sender.send((bytes, total)).unwrap();
        }
    };
    let (bytes, total) = tokio::select! {
        ended = puller.ensure_with_progress("a", &name, Always, &[], &report) => panic!("{ended:?}"),
        received = received => received.unwrap(),
    };
    assert!(bytes <= 50_000 && total == layer.len() as u64, "{bytes} of {total}");
    tokio::time::timeout(Duration::from_secs(30), closings.recv()).await.unwrap();

    puller.ensure(&format!("{}/app:1", registry.address), Always, &[]).await.unwrap();
    assert!(registry.asked().last().unwrap().contains(" bytes="), "what was received is kept");
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_identity_token_is_exchanged_by_a_post_and_sent_nowhere_else() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| {
        let host = request.headers()[header::HOST].to_str().unwrap();
        match request.uri().path() {
            "/token" if request.method() == Method::POST => refuse(StatusCode::OK, r#"{"access_token": "short"}"#),
            "/expired" => refuse(StatusCode::BAD_REQUEST, r#"{"error": "invalid_grant"}"#),
            _ if request.headers().get(header::AUTHORIZATION).is_some_and(|it| it == "Bearer short") => {
                content.answer(request)
            }
            path => {
                let challenge = match path.split('/').nth(2) {
                    Some("basic") => "Basic".to_owned(),
                    realm => format!("Bearer realm=\"http://{host}/{}\"", realm.unwrap_or_default()),
                };
                let mut response = refuse(StatusCode::UNAUTHORIZED, "");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.parse().unwrap());
                response
            }
        }
    })
    .await;
    let logins = [RegistryAuthConfig {
        registry: registry.address.clone(),
        username: RegistryAuthConfig::TOKEN_USER.into(),
        password: "refresh".into(),
        secret: String::new(),
    }];
    let puller = puller(&world, &[]);
    let pull =
        async |repository: &str| puller.ensure(&format!("{}/{repository}:1", registry.address), Always, &logins).await;
    pull("token").await.unwrap();
    for repository in ["expired", "basic"] {
        assert_eq!(pull(repository).await.unwrap_err().kind, PullFailureKind::AccessDenied);
    }
    assert!(registry.asked().iter().all(|asked| !asked.contains("refresh") && !asked.contains("Basic")));
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_expired_login_does_not_block_a_public_image() {
    let world = ImageFixture::new();
    let content = ScriptedImage::image(&archive("file a 1"));
    let registry = ScriptedRegistry::start(move |request| {
        let host = request.headers()[header::HOST].to_str().unwrap();
        match (request.uri().path(), request.headers().get(header::AUTHORIZATION)) {
            ("/token", None) => refuse(StatusCode::OK, r#"{"token": "anonymous"}"#),
            ("/token", Some(_)) => refuse(StatusCode::UNAUTHORIZED, ""),
            (_, Some(token)) if token == "Bearer anonymous" => content.answer(request),
            _ => {
                let mut response = refuse(StatusCode::UNAUTHORIZED, "");
                let challenge = format!("Bearer realm=\"http://{host}/token\"");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.parse().unwrap());
                response
            }
        }
    })
    .await;
    let logins = [RegistryAuthConfig {
        registry: registry.address.clone(),
        username: "ci".into(),
        password: "expired".into(),
        secret: String::new(),
    }];

    let name = format!("{}/public:1", registry.address);
    let image = puller(&world, &[]).ensure(&name, Always, &logins).await.unwrap();
    assert_eq!(image.layers.len(), 1);
}
