//! What boxing could lose: the length of a body, an upgrade, and the cause of a failure.

use std::io;

use bytes::Bytes;
use http::{
    Request, Response, StatusCode,
    header::{CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE},
};
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use crate::{Body, grpc, http1};

async fn client_of<F, B>(answer: fn(Request<Incoming>) -> F) -> http1::RequestSender
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body,
{
    let (near, far) = duplex(1024);
    tokio::spawn(http1::serve(http1::Builder::new(), far, answer));
    let (sender, connection) = http1::handshake(near).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// S3 refuses a body in chunks.
#[tokio::test]
async fn a_body_keeps_its_length() {
    let mut sender = client_of(|request| async move {
        assert_eq!(request.headers().get(TRANSFER_ENCODING), None);
        Response::new(request.into_body())
    })
    .await;
    let response = sender.send_request(Request::put("/").body(Full::from("three")).unwrap()).await.unwrap();
    assert_eq!(response.headers()[CONTENT_LENGTH], "5");
    assert_eq!(response.collect().await.unwrap().to_bytes(), "three");
}

#[tokio::test]
async fn a_connection_is_upgraded_on_both_sides() {
    let mut sender = client_of(|request| async move {
        tokio::spawn(async move { TokioIo::new(hyper::upgrade::on(request).await.unwrap()).write_all(b"raw").await });
        Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).body(Empty::<Bytes>::new()).unwrap()
    })
    .await;
    let response = sender.send_request(Request::get("/").header(UPGRADE, "raw").body(Empty::new()).unwrap()).await;
    let mut said = String::new();
    TokioIo::new(hyper::upgrade::on(response.unwrap()).await.unwrap()).read_to_string(&mut said).await.unwrap();
    assert_eq!(said, "raw");
}

#[tokio::test]
async fn a_channel_says_why_it_cannot_connect() {
    let dial = || async { Err::<DuplexStream, _>(io::Error::other("no socket")) };
    let error = grpc::connect(grpc::local(), dial).await.unwrap_err();
    assert!(copepod_primitives::error_chain(&error).ends_with("no socket"));
}

#[tokio::test]
async fn a_body_is_read_up_to_its_limit() {
    assert_eq!(crate::read_body(Full::from("three"), 5).await.unwrap(), "three");
    assert_eq!(crate::read_body(Full::from("three"), 4).await.unwrap_err().to_string(), "length limit exceeded");
}

#[test]
fn retry_after_is_a_number_of_seconds_or_a_date() {
    let seconds = |text: &'static str| {
        let headers = [(http::header::RETRY_AFTER, http::HeaderValue::from_static(text))].into_iter().collect();
        crate::retry_after(&headers).map(|wait| wait.as_secs())
    };
    assert_eq!([" 120", "Sun, 06 Nov 1994 08:49:37 GMT", "-1", "soon"].map(seconds), [Some(120), Some(0), None, None]);
    assert!(seconds("Fri, 31 Dec 9999 23:59:59 GMT").unwrap() > 1 << 30);
}
