//! Channels and servers of gRPC, over streams that the caller opens.

use std::io;

use futures::{FutureExt, TryFutureExt, future::BoxFuture, stream::BoxStream};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::{io::DuplexStream, net::TcpStream};
use tonic::transport::{Channel, Endpoint, Error, server::Router};

use crate::Stream;

/// The endpoint of a socket on this machine. The address is never used, but HTTP needs one.
pub fn local() -> Endpoint {
    Endpoint::from_static("http://localhost")
}

/// Dials `HOST:PORT` in place of tonic's own connector, whose time limit ends before TLS begins. With that one, a server
/// that hangs, or that has only just bound its port, holds the connection for as long as it likes.
pub async fn dial_tcp(address: String) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects with the first call. `dial` opens the stream, and another one whenever that has broken.
pub fn connect_lazy<F, S>(endpoint: &Endpoint, dial: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = io::Result<S>> + Send + 'static,
    S: Stream,
{
    Dialer::new(dial).connect_lazy(endpoint)
}

/// The same, but connects at once.
pub fn connect<F, S>(
    endpoint: Endpoint,
    dial: impl Fn() -> F + Send + 'static,
) -> BoxFuture<'static, Result<Channel, Error>>
where
    F: Future<Output = io::Result<S>> + Send + 'static,
    S: Stream,
{
    Dialer::new(dial).connect(endpoint)
}

/// Serves until there are no more clients.
pub fn serve(
    router: Router,
    clients: BoxStream<'static, io::Result<DuplexStream>>,
) -> BoxFuture<'static, Result<(), Error>> {
    router.serve_with_incoming(clients).boxed()
}

type Dialing = BoxFuture<'static, io::Result<TokioIo<Box<dyn Stream>>>>;

struct Dialer(Box<dyn Fn(Uri) -> Dialing + Send>);

impl Dialer {
    fn new<F, S>(dial: impl Fn() -> F + Send + 'static) -> Dialer
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: Stream,
    {
        Dialer(Box::new(move |_| dial().map_ok(|stream| TokioIo::new(Box::new(stream) as Box<dyn Stream>)).boxed()))
    }

    fn connect_lazy(self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(tower::service_fn(self.0))
    }

    fn connect(self, endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, Error>> {
        Box::pin(async move { endpoint.connect_with_connector(tower::service_fn(self.0)).await })
    }
}
