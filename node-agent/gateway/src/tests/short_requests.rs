//! Requests with at most a short body are answered as hyper answers the others.

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{
    Gateway,
    clients::{get, line, request},
    pods::{body, head, pod, pod_by},
};

/// Each test is run with both: the second sends a request to hyper, and means nothing to the gateway.
const WAYS: [&str; 2] = ["x: 1", "te: gzip"];

#[tokio::test]
async fn requests_that_come_at_once_are_answered_in_order() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let hidden = "GET /hidden HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut all = String::new();
    for number in 0..400 {
        all += &match number {
            100 => format!("GET /100 HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{hidden}", hidden.len()),
            _ => format!("GET /{number} HTTP/1.1\r\nhost: a\r\n\r\n"),
        };
    }
    let mut stream = gateway.connect().await;
    stream.write_all(all.as_bytes()).await.unwrap();
    for number in 0..400 {
        let answer = head(&mut stream).await;
        let text = body(&mut stream, &answer).await;
        assert!(text.starts_with(&format!("web\nGET /{number} ")), "{text}");
        assert_eq!(text.ends_with(hidden), number == 100);
    }
}

#[tokio::test]
async fn bodies_of_any_length_arrive_whole_and_in_order() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let mut stream = gateway.connect().await;
    for length in [0, 1, 16_384, 32_768, 7, 32_769, 7] {
        let sent: String = ('a'..='w').cycle().take(length).collect();
        let whole = format!("POST /{length} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{sent}");
        for piece in whole.as_bytes().chunks(9_000) {
            stream.write_all(piece).await.unwrap();
            tokio::task::yield_now().await;
        }
        let answer = head(&mut stream).await;
        let text = body(&mut stream, &answer).await;
        assert!(text.starts_with(&format!("web\nPOST /{length} ")) && text.ends_with(&sent), "{length}");
    }
}

#[tokio::test]
async fn a_pod_gets_the_start_of_a_slow_body() {
    let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod.local_addr().unwrap())]).await;
    let mut client = gateway.connect().await;
    client.write_all(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\nab").await.unwrap();
    let (mut asked, _) = pod.accept().await.unwrap();
    head(&mut asked).await;
    assert_eq!(asked.read_u16().await.unwrap().to_be_bytes(), *b"ab");
    client.write_all(b"cd").await.unwrap();
    assert_eq!(asked.read_u16().await.unwrap().to_be_bytes(), *b"cd");
}

#[tokio::test]
async fn an_answer_says_where_it_ends() {
    for (method, answer, length, is_chunked, text) in [
        ("GET", "200 OK\r\ncontent-length: 3\r\n\r\nabc", Some("3"), false, "abc"),
        ("GET", "200 OK\r\ncontent-length: 0\r\n\r\n", Some("0"), false, ""),
        (
            "GET",
            "200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n2\r\nbc\r\n0\r\nx: 1\r\n\r\n",
            None,
            true,
            "abc",
        ),
        ("GET", "200 OK\r\n\r\nabc", None, true, "abc"),
        ("HEAD", "200 OK\r\ncontent-length: 3\r\n\r\n", Some("3"), false, ""),
        ("GET", "204 No Content\r\n\r\n", None, false, ""),
        ("GET", "304 Not Modified\r\n\r\n", None, false, ""),
    ] {
        let pod = pod_by(move |_| format!("HTTP/1.1 {answer}")).await;
        let gateway = Gateway::with_routes(&[" / web"], &[("web", pod)]).await;
        for way in WAYS {
            let mut stream = gateway.connect().await;
            // The second answer shows that nothing was left of the first.
            for _ in 0..2 {
                stream.write_all(format!("{method} / HTTP/1.1\r\nhost: a\r\n{way}\r\n\r\n").as_bytes()).await.unwrap();
                let told = head(&mut stream).await;
                assert!(told.starts_with(&format!("HTTP/1.1 {}", &answer[..6])), "{way}: {told}");
                assert_eq!(line(&told, "content-length"), length, "{way}: {told}");
                assert_eq!(line(&told, "transfer-encoding").is_some(), is_chunked, "{way}: {told}");
                assert!(line(&told, "date").is_some_and(|date| date.ends_with(" GMT")), "{way}: {told}");
                if method != "HEAD" {
                    assert_eq!(body(&mut stream, &told).await, text, "{way}: {told}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_filter_cannot_move_the_end_of_an_answer() {
    let pod = pod_by(|_| "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc".to_owned()).await;
    let set = [("content-length", "1"), ("transfer-encoding", "chunked")];
    let set = set.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let gateway = Gateway::with_action(pod, |action| action.response_headers.set = set.into()).await;
    let answer = gateway.ask(&get("a", "/")).await;
    assert!(answer.ends_with("\r\nconnection: close\r\ncontent-length: 3\r\n\r\nabc"), "{answer}");
    assert!(!answer.contains("length: 1") && !answer.contains("chunked"), "{answer}");
}

#[tokio::test]
async fn half_an_answer_does_not_look_whole() {
    for half in ["content-length: 5\r\n\r\nabc", "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n"] {
        let pod = pod_by(move |_| format!("HTTP/1.1 200 OK\r\n{half}")).await;
        let gateway = Gateway::with_routes(&[" / web"], &[("web", pod)]).await;
        for way in WAYS {
            let answer = gateway.ask(&format!("GET / HTTP/1.1\r\nhost: a\r\n{way}\r\n\r\n")).await;
            let is_cut = answer.is_empty() || answer.trim_end().ends_with("abc");
            assert!(is_cut && !answer.contains("content-length: 3"), "{way}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_pod_hears_that_its_client_has_left() {
    let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod.local_addr().unwrap())]).await;
    for way in WAYS {
        for begun in ["", "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n"] {
            let mut client = gateway.connect().await;
            client.write_all(request("GET /", "a", &[way], "").as_bytes()).await.unwrap();
            let (mut asked, _) = pod.accept().await.unwrap();
            head(&mut asked).await;
            asked.write_all(begun.as_bytes()).await.unwrap();
            if !begun.is_empty() {
                head(&mut client).await;
            }
            drop(client);
            assert_eq!(asked.read(&mut [0]).await.unwrap(), 0, "{way}");
        }
    }
}

#[tokio::test]
async fn idle_connections_do_not_keep_a_gateway_from_ending() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let mut clients = Vec::new();
    for way in WAYS {
        let mut client = gateway.connect().await;
        client.write_all(format!("GET / HTTP/1.1\r\nhost: a\r\n{way}\r\n\r\n").as_bytes()).await.unwrap();
        let answer = head(&mut client).await;
        body(&mut client, &answer).await;
        clients.push(client);
    }
    gateway.link.drain().await.unwrap();
    for mut client in clients {
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
    gateway.task.await.unwrap().unwrap();
}
