//! Clients that send invalid data, too much, or nothing.

use std::time::Duration;

use futures::FutureExt;
use http::{Method, Request};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    MAPS,
    client::{As, CROWD, TestApiServer},
    cluster, map,
};
use copepod_protobuf::MEDIA_TYPE;

const YAML: &str = "application/yaml";
const JSON: &str = "application/json";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

#[tokio::test]
async fn bodies_that_are_no_objects_are_refused_and_nothing_is_written() {
    let (_server, http) = cluster().await;
    let bomb = |open: &str, close: &str| {
        format!(r#"{{"metadata":{{"name":"a"}},"data":{}{}}}"#, open.repeat(100_000), close.repeat(100_000))
            .into_bytes()
    };
    let aliases = |n: usize| {
        let lines = (1..n).map(|i| format!("x{i}: &x{i} [{}]\n", vec![format!("*x{}", i - 1); 10].join(", ")));
        format!("x0: &x0 [a, a]\n{}", lines.collect::<String>()).into_bytes()
    };
    for (what, kind, body, code) in [
        ("deep arrays", JSON, bomb("[", "]"), 400),
        ("deep objects", JSON, bomb(r#"{"a":"#, "}"), 400),
        ("deep YAML", YAML, "[".repeat(100_000).into_bytes(), 400),
        ("aliases of aliases", YAML, aliases(12), 413),
        ("a name that is not UTF-8", JSON, b"{\"metadata\":{\"name\":\"\xff\xfe\"}}".to_vec(), 422),
        ("half of it", JSON, b"{\"metadata\":{".to_vec(), 400),
        ("a list", JSON, b"[]".to_vec(), 400),
        ("nothing", JSON, Vec::new(), 400),
        ("no protobuf", MEDIA_TYPE, b"k8s\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f".to_vec(), 400),
        ("another language", "application/cbor", b"\xa0".to_vec(), 415),
        ("too much", JSON, vec![b' '; (3 << 20) + 1], 413),
    ] {
        let headers = [("content-type", kind)];
        let answer = http.send_bytes(Method::POST, MAPS, &headers, body.into()).await;
        assert_eq!(answer.code, code, "{what}: {}", answer.text);
        assert!(answer.refusal().len() < 1_000, "{what}: {}", answer.text);
    }
    assert!(http.get(MAPS).await.names().is_empty());
    let wrong = r#"{"metadata":{"name":"a"},"data":{"a":1}}"#;
    let wrong = http.send(Method::POST, MAPS, &[("content-type", JSON)], wrong).await;
    assert!(wrong.refusal().contains("data"), "{}", wrong.text);
}

#[tokio::test]
async fn questions_that_make_no_sense_are_refused() {
    let (_server, http) = cluster().await;
    for query in [
        "labelSelector=a=b=c",
        "labelSelector=a+in+(",
        "labelSelector=%ff%fe",
        "labelSelector=-a",
        "fieldSelector=a",
        "fieldSelector=spec.nothing=a",
        "limit=many",
        "continue=%00",
        "resourceVersion=new",
        "watch=1&timeoutSeconds=soon",
    ] {
        assert_eq!(http.get(&format!("{MAPS}?{query}")).await.refusal()[..3], *"400", "{query}");
    }
    let many = vec!["a!=b"; 10_000].join(",");
    let many = http.get(&format!("{MAPS}?labelSelector={many}")).await;
    assert_eq!(many.code, 200, "long, but it makes sense");
    assert_eq!(http.get(&format!("/api/v1/{}", "a/".repeat(5_000))).await.refusal()[..3], *"414");
}

/// What the server sends before it closes the connection; the test's clock advances whenever all tasks wait.
async fn last_words(server: &TestApiServer, protocol: &[u8], said: &str) -> String {
    let mut connection = server.connect(protocol).await;
    connection.write_all(said.as_bytes()).await.unwrap();
    connection.flush().await.unwrap();
    // Another client is served meanwhile, so the server has read the data.
    assert_eq!(server.client(As::Admin).get(MAPS).await.code, 200);
    tokio::time::pause();
    let mut words = Vec::new();
    // A connection that was reset has ended as well.
    let _ = connection.read_to_end(&mut words).await;
    tokio::time::resume();
    String::from_utf8_lossy(&words).into_owned()
}

#[tokio::test]
async fn who_sends_slowly_or_falls_silent_is_not_waited_for() {
    let (server, _) = cluster().await;
    let half_a_head = format!("GET {MAPS} HTTP/1.1\r\nhost: a\r\n");
    let words = last_words(&server, b"http/1.1", &half_a_head).await;
    assert!(words.is_empty() || words.starts_with("HTTP/1.1 408"), "{words}");

    let half_a_body = format!(
        "POST {MAPS} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n{}",
        r#"{"metadata":"#
    );
    let words = last_words(&server, b"http/1.1", &half_a_body).await;
    assert!(words.starts_with("HTTP/1.1 408") && words.contains("the request body did not arrive"), "{words}");

    // HTTP/2: a client that sends the preface, and then does not even answer pings.
    let words = last_words(&server, b"h2", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    assert!(!words.is_empty());
    assert_eq!(server.client(As::Admin).post(MAPS, &map("a")).await.code, 201);
}

#[tokio::test]
async fn who_sends_much_slowly_waits_for_themselves_and_for_nobody_else() {
    let (server, admin) = cluster().await;
    let mut slow = Vec::new();
    for _ in 0..24 {
        let mut connection = server.connect_as(As::User("joe"), b"http/1.1").await;
        let head = format!(
            "POST {REVIEWS} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\
                    content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n10000\r\n"
        );
        connection.write_all(head.as_bytes()).await.unwrap();
        connection.write_all(&[b' '; 0x1_0000]).await.unwrap();
        connection.flush().await.unwrap();
        slow.push(connection);
    }
    assert_eq!(admin.get(MAPS).await.code, 200, "what they sent has been read");
    tokio::time::pause();
    let mut large = map("a");
    large["data"]["key"] = "x".repeat(1 << 19).into();
    assert_eq!(admin.post(MAPS, &large).await.code, 201);
    assert!(slow.iter_mut().all(|one| one.read_u8().now_or_never().is_none()), "nobody had to end for that");
    let question = json!({"spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}, "more": large["data"]});
    assert_eq!(server.client(As::User("ada")).post(REVIEWS, &question).await.code, 201, "nor for another user");
    for mut one in slow {
        let mut words = Vec::new();
        let _ = one.read_to_end(&mut words).await;
        let words = String::from_utf8_lossy(&words);
        assert!(["HTTP/1.1 408", "HTTP/1.1 429"].iter().any(|code| words.starts_with(code)), "{words}");
    }
}

#[tokio::test]
async fn who_never_says_who_they_are_is_asked_to_leave() {
    let (server, _) = cluster().await;
    let stream = TokioIo::new(server.connect_as(As::Nobody, b"h2").await);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let well = Request::get(format!("https://{}/livez", server.address)).body(String::new()).unwrap();
    assert_eq!(sender.send_request(well).await.unwrap().status(), 200);
    tokio::time::pause();
    let ended = tokio::time::timeout(Duration::from_secs(3600), connection).await;
    ended.expect("the server ends it").unwrap().unwrap();
    assert!(sender.is_closed());
}

#[tokio::test]
async fn an_address_with_too_many_connections_is_told_so_and_others_are_served() {
    let (server, before) = cluster().await;
    assert_eq!(before.get(MAPS).await.code, 200);
    let mut open = Vec::new();
    for _ in 1..CROWD {
        open.push(server.connect(b"h2").await);
    }
    let refused = server.client(As::Admin).get(MAPS).await;
    assert!(refused.refusal().starts_with("429 TooManyRequests: too many connections from your IP address"));
    assert_eq!(refused.headers["retry-after"], "5");
    assert_eq!(before.get(MAPS).await.code, 200, "who is connected stays so");
    open.clear();
    // The server notices closed connections when it reads from them.
    while server.client(As::Admin).get(MAPS).await.code == 429 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn who_sends_too_much_before_reading_still_gets_the_answer() {
    let (server, _) = cluster().await;
    let mut stream = server.connect_as(As::Admin, b"http/1.1").await;
    let length = 8 << 20;
    let head = format!("POST {MAPS} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all(&[head.into_bytes(), vec![b' '; length]].concat()).await.unwrap();
    stream.flush().await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 413") && answer.contains("split the request"), "{answer}");
}
