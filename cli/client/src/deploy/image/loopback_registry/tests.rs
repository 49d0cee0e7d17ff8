//! Sends requests to the loopback registry as an engine or a stranger would.

use std::sync::mpsc;

use http_body_util::Full;
use tempfile::TempDir;
use tokio::net::TcpStream;

use super::*;

/// A registry, and the engine that pushes to it.
struct Fixture {
    registry: LoopbackRegistry,
    store: BlobStore,
    forwarded: mpsc::Receiver<u64>,
    _directory: TempDir,
}

impl Fixture {
    async fn open() -> Fixture {
        let directory = TempDir::new().unwrap();
        let store = BlobStore::open(directory.path()).unwrap().without_syncs();
        let (offsets, forwarded) = mpsc::channel();
        let forward = move |piece: BlobPiece| offsets.send(piece.offset).unwrap();

        let registry = LoopbackRegistry::open(store.clone(), forward).await.unwrap();
        Fixture { registry, store, forwarded, _directory: directory }
    }

    /// A relative path is in the registry's repository. Returns the status and the location.
    async fn request(&self, method: Method, path: &str, body: &[u8]) -> (u16, String) {
        let (address, name) = self.registry.image.split_once('/').unwrap();
        let repository = name.split_once(':').unwrap().0;
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/v2/{repository}/{path}") };

        let (mut sender, connection) = http1::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
        tokio::spawn(connection);
        let request = Request::builder().method(method).uri(path).body(Full::new(Bytes::from(body.to_vec())));
        let response = sender.send_request(request.unwrap()).await.unwrap();

        let location = response.headers().get("location").map(|it| it.to_str().unwrap().to_owned());
        (response.status().as_u16(), location.unwrap_or_default())
    }

    async fn has(&self, digest: &Digest) -> bool {
        self.request(Method::HEAD, &format!("blobs/{digest}"), b"").await.0 == 200
    }

    /// Uploads as an engine does that learns the digest at the end.
    async fn upload(&self, content: &[u8], digest: &Digest) -> u16 {
        let (_, location) = self.request(Method::POST, "blobs/uploads/", b"").await;
        let (_, location) = self.request(Method::PATCH, &location, content).await;
        self.request(Method::PUT, &format!("{location}?digest=sha256%3A{}", digest.hex()), b"").await.0
    }
}

#[tokio::test]
async fn it_accepts_one_image_under_its_secret_name_and_serves_nothing() {
    let fixture = Fixture::open().await;
    assert_eq!(fixture.request(Method::POST, "/v2/other/blobs/uploads/", b"").await.0, 404);
    assert_eq!(fixture.request(Method::PUT, "/v2/other/manifests/push", b"{}").await.0, 404);
    assert!(!fixture.registry.was_reached());

    let layer = Digest::of(b"layer");
    assert_eq!(fixture.upload(b"other", &layer).await, 403);
    assert!(fixture.registry.received().unwrap_err().to_string().contains("digest mismatch"));
    assert_eq!(fixture.upload(b"layer", &layer).await, 201);
    assert_eq!(fixture.request(Method::GET, &format!("blobs/{layer}"), b"").await.0, 404);

    for (manifest, status) in [("first", 201), ("first", 201), ("second", 403)] {
        assert_eq!(fixture.request(Method::PUT, "manifests/push", manifest.as_bytes()).await.0, status);
    }
    assert_eq!(fixture.registry.received().unwrap(), Some(Digest::of(b"first")));
    assert_eq!(fixture.request(Method::GET, "manifests/push", b"").await.0, 404);
}

#[tokio::test]
async fn it_requests_only_the_blobs_that_are_expected() {
    let fixture = Fixture::open().await;
    let [skipped, config, unknown] = ["skipped", "config", "unknown"].map(|it| Digest::of(it.as_bytes()));
    File::create(fixture.store.blob_path(&skipped)).unwrap();
    assert!(fixture.has(&skipped).await && !fixture.has(&config).await && !fixture.has(&unknown).await);

    fixture.registry.expect(ExpectedPush { only: Some(BTreeSet::from([config.clone()])), n_in_cluster: 1 });
    assert!(fixture.has(&skipped).await && !fixture.has(&config).await && fixture.has(&unknown).await);
}

#[tokio::test]
async fn pieces_are_forwarded_early_unless_the_cluster_may_have_their_layer() {
    let fixture = Fixture::open().await;
    let layer = vec![7; 2 * PIECE_BYTES + 1];
    let in_cluster = Digest::of(b"base");
    File::create(fixture.store.blob_path(&in_cluster)).unwrap();

    for (has_skipped, expected) in [(false, vec![]), (true, vec![0, PIECE_BYTES as u64])] {
        fixture.registry.expect(ExpectedPush { only: None, n_in_cluster: 1 });
        if has_skipped {
            assert!(fixture.has(&in_cluster).await);
        }

        let (_, location) = fixture.request(Method::POST, "blobs/uploads/", b"").await;
        assert_eq!(fixture.request(Method::PATCH, &location, &layer).await.0, 202);
        assert_eq!(fixture.forwarded.try_iter().collect::<Vec<_>>(), expected);
    }
}
