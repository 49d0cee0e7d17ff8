//! One connection of HTTP/1.1, over a stream that is open already. It may be upgraded to another protocol.

use std::convert::Infallible;

use copepod_base::task;
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use hyper::{body::Incoming, client::conn::http1::SendRequest, service::service_fn, upgrade::OnUpgrade};
pub use hyper::{client::conn::http1::Builder as ClientBuilder, server::conn::http1::Builder};
use hyper_util::rt::{TokioIo, TokioTimer};

use crate::{Body, BoxBody, Stream, box_body};

/// Reads and writes for as long as it is polled. Dropping it closes the stream.
pub type Connection = BoxFuture<'static, hyper::Result<()>>;

/// The client's side of a connection.
pub struct RequestSender(SendRequest<BoxBody>);

impl RequestSender {
    /// Waits until the last response is read. Fails if the connection is closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        self.0.ready().await
    }

    pub async fn send_request(&mut self, request: Request<impl Body>) -> hyper::Result<Response<Incoming>> {
        self.0.send_request(request.map(box_body)).await
    }
}

pub async fn handshake(stream: impl Stream) -> hyper::Result<(RequestSender, Connection)> {
    handshake_with(ClientBuilder::new(), Box::new(stream)).await
}

pub fn handshake_with(
    settings: ClientBuilder,
    stream: Box<dyn Stream>,
) -> BoxFuture<'static, hyper::Result<(RequestSender, Connection)>> {
    Box::pin(async move {
        let (sender, connection) = settings.handshake(TokioIo::new(stream)).await?;
        Ok((RequestSender(sender), connection.with_upgrades().boxed()))
    })
}

/// The server's side of a connection.
pub fn serve<F, B>(
    settings: Builder,
    stream: impl Stream,
    answer: impl Fn(Request<Incoming>) -> F + Send + 'static,
) -> Connection
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body,
{
    let answer = move |request| answer(request).map(|response| Ok(response.map(box_body))).boxed();
    serve_boxed(settings, Box::new(stream), Box::new(answer))
}

type Handler = dyn Fn(Request<Incoming>) -> BoxFuture<'static, Result<Response<BoxBody>, Infallible>> + Send;

fn serve_boxed(mut settings: Builder, stream: Box<dyn Stream>, answer: Box<Handler>) -> Connection {
    settings.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service_fn(answer)).with_upgrades().boxed()
}

/// Copies bytes between two upgraded connections until both have ended.
pub fn splice(near: OnUpgrade, far: OnUpgrade) {
    task::isolated("upgraded connection", async move {
        let (Ok(near), Ok(far)) = tokio::join!(near, far) else { return };
        let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(near), &mut TokioIo::new(far)).await;
    });
}
