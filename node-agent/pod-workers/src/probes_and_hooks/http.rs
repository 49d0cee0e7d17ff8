//! A GET request to a container, for probes and hooks. Each uses a new connection, and reads little of the response.
//!
//! Redirects are only followed to the same host. A pod controls where they lead, and the node can reach hosts that pods
//! cannot.

use std::{
    fmt, io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use copepod_api::{error_chain, percent_encoding::encode_except};
use copepod_transport::{Stream, http1, redirect, tls::ServerTrust};
use http::{HeaderName, HeaderValue, Request, Uri, header};
use http_body_util::{BodyExt, Empty};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt, ReadBuf},
    net::TcpStream,
};

/// The limits of a response's head.
const HEAD_MAX_BYTES: usize = 256 << 10;
const HEADERS_MAX: usize = 1000;

/// How much of the body of a redirect is read, for the message.
const BODY_MAX_BYTES: usize = 10 << 10;

const REDIRECTS_MAX: usize = 10;

/// The URL of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeUrl {
    pub is_tls: bool,
    pub host: String,
    pub port: u16,
    /// Includes the query.
    pub path: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ProbeResponse {
    pub code: u16,
    /// The body of a redirect that was not followed.
    pub body: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum ProbeHttpError {
    /// The server does not use TLS.
    Plain,
    Other(String),
}

impl fmt::Display for ProbeHttpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeHttpError::Plain => f.write_str("http: server gave HTTP response to HTTPS client"),
            ProbeHttpError::Other(what) => f.write_str(what),
        }
    }
}

impl From<String> for ProbeHttpError {
    fn from(what: String) -> ProbeHttpError {
        ProbeHttpError::Other(what)
    }
}

impl fmt::Display for ProbeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.authority(), self.path)
    }
}

impl ProbeUrl {
    /// The path of a spec may lack its leading slash, and contain characters that must be escaped.
    pub fn new(is_tls: bool, host: &str, port: u16, path: &str) -> ProbeUrl {
        let slash = if path.starts_with('/') { "" } else { "/" };
        let path = encode_except(path, |byte| byte.is_ascii_graphic() && !b"\"<>`".contains(&byte));
        ProbeUrl { is_tls, host: host.to_owned(), port, path: format!("{slash}{path}") }
    }

    fn authority(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }

    /// The target of a redirect from here.
    fn follow(&self, location: &str) -> Result<ProbeUrl, String> {
        let to = redirect::resolve(&self.to_string().parse::<Uri>().map_err(|error| error.to_string())?, location)?;
        let host = to.host().unwrap_or_default().trim_matches(['[', ']']);
        let path = to.path_and_query().map_or("/", |path| path.as_str());
        Ok(ProbeUrl::new(redirect::is_tls(&to), host, redirect::port(&to), path))
    }
}

pub async fn dial(host: &str, port: u16) -> Result<TcpStream, String> {
    TcpStream::connect((host, port)).await.map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
            _ => error.to_string(),
        };
        format!("dial tcp {host}:{port}: {why}")
    })
}

/// The response after all redirects to the same host. `headers` replace the default ones of the same name.
pub async fn get(first: &ProbeUrl, headers: &[(String, String)]) -> Result<ProbeResponse, ProbeHttpError> {
    let (mut target, mut keeps_host) = (first.clone(), true);
    for _ in 0..=REDIRECTS_MAX {
        let request = request(&target, headers, keeps_host)?;
        let stream = dial(&target.host, target.port).await?;
        let (reply, location) = match target.is_tls {
            true => exchange(begin_tls(&target, stream).await?, request).await?,
            false => exchange(stream, request).await?,
        };
        let Some(location) = location else { return Ok(reply) };
        let next = target.follow(&location)?;
        if !next.host.eq_ignore_ascii_case(&first.host) {
            return Ok(reply);
        }
        // A `Host` header from the spec also applies after a relative redirect. A URL in the query does not make a
        // redirect absolute.
        let is_absolute = location.split(['/', '?', '#']).next().is_some_and(|start| start.ends_with(':'));
        keeps_host &= next.authority() == target.authority() && !is_absolute;
        target = next;
    }
    Err(ProbeHttpError::Other(format!("stopped after {REDIRECTS_MAX} redirects")))
}

/// Certificates are not checked: a probe tests whether a server responds, not who it is.
async fn begin_tls(target: &ProbeUrl, stream: TcpStream) -> Result<impl Stream, ProbeHttpError> {
    let name = ServerName::try_from(target.host.clone()).map_err(|error| error.to_string())?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(ServerTrust::any().config()));
    connector.connect(name, stream).await.map_err(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => ProbeHttpError::Plain,
            _ => ProbeHttpError::Other(format!("TLS handshake with {} failed: {error}", target.authority())),
        }
    })
}

fn request(target: &ProbeUrl, asked: &[(String, String)], keeps_host: bool) -> Result<Request<Empty<Bytes>>, String> {
    let request = Request::get(&target.path)
        .header(header::HOST, target.authority())
        .header(header::USER_AGENT, "kube-probe/1.36")
        .header(header::ACCEPT, "*/*")
        .header(header::CONNECTION, "close");
    let mut request = request.body(Empty::new()).map_err(|error| format!("invalid URL {target}: {error}"))?;
    for (name, value) in asked.iter().filter(|(name, _)| keeps_host || !name.eq_ignore_ascii_case("host")) {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(format!("httpHeaders: {name:?} contains line breaks or other invalid characters"));
        };
        request.headers_mut().insert(name, value);
    }
    Ok(request)
}

/// Sends a request, and reads what matters of the final response: the status code, and for a redirect its target and
/// body. Interim responses such as 103 are skipped.
///
/// Many health endpoints are a line of shell, so it tolerates what those do: they respond before they are asked, and
/// close the connection without the empty line that ends the head.
pub async fn exchange(
    stream: impl Stream,
    request: Request<Empty<Bytes>>,
) -> Result<(ProbeResponse, Option<String>), String> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(LateReader { reader, was_polled: false }.chain(&b"\r\n\r\n"[..]), writer);
    let mut settings = http1::ClientBuilder::new();
    settings.title_case_headers(true).max_buf_size(HEAD_MAX_BYTES).max_headers(HEADERS_MAX);
    settings.allow_obsolete_multiline_headers_in_responses(true).ignore_invalid_headers_in_responses(true);
    let handshake = http1::handshake_with(settings, Box::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(|error| error_chain(&error))?;
    let mut response = pin!(async {
        let mut response = sender.send_request(request).await.map_err(|error| match error {
            _ if error.is_incomplete_message() => "EOF".to_owned(),
            _ if error.is_parse() => format!("malformed HTTP response: {error}"),
            _ => error_chain(&error),
        })?;
        let (code, mut body) = (response.status().as_u16(), Vec::new());
        // What was read is used, however the body ends.
        while response.status().is_redirection()
            && body.len() < BODY_MAX_BYTES
            && let Some(Ok(frame)) = response.frame().await
        {
            body.extend(frame.into_data().unwrap_or_default());
        }
        body.truncate(BODY_MAX_BYTES);
        let location = response.headers().get(header::LOCATION).filter(|_| [301, 302, 303, 307, 308].contains(&code));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        Ok((ProbeResponse { code, body: text(&body) }, location.map(|location| text(location.as_bytes()))))
    });
    tokio::select! {
        // The request has to be queued when the connection is first polled.
        biased;
        outcome = &mut response => outcome,
        _ = connection => response.await,
    }
}

/// Is not ready when first polled. hyper reads before it writes, and rejects a response that is there by then.
struct LateReader<R> {
    reader: R,
    was_polled: bool,
}

impl<R: AsyncRead + Unpin> AsyncRead for LateReader<R> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if std::mem::replace(&mut self.was_polled, true) {
            return Pin::new(&mut self.reader).poll_read(context, to);
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use tokio::{io::AsyncWriteExt, net::TcpListener, sync::mpsc};

    /// A server whose responses depend on the path, and that records its requests.
    pub async fn serve(
        answer: impl Fn(u16, &str) -> String + Send + 'static,
    ) -> (u16, mpsc::UnboundedReceiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (asked, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let n_bytes = stream.read(&mut request).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&request[..n_bytes]).into_owned();
                let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
                let _ = asked.send(request);
                let _ = stream.write_all(answer(port, &path).as_bytes()).await;
            }
        });
        (port, requests)
    }

    async fn ask(
        answer: impl Fn(u16, &str) -> String + Send + 'static,
        path: &str,
    ) -> Result<ProbeResponse, ProbeHttpError> {
        let (port, _) = serve(answer).await;
        get(&ProbeUrl::new(false, "127.0.0.1", port, path), &[]).await
    }

    #[tokio::test]
    async fn the_final_status_code_counts() {
        let said = |answer: &'static str| ask(move |_, _| answer.to_owned(), "live");
        let code = |code| Ok(ProbeResponse { code, body: String::new() });
        assert_eq!(said("HTTP/1.1 200 OK\r\n\r\nwelcome").await, code(200));
        assert_eq!(said("HTTP/1.0 503 No\r\n").await, code(503));
        let hints =
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 204 None\r\n\r\n";
        assert_eq!(said(hints).await, code(204));
        assert_eq!(said("HTTP/1.1 103 Early Hints\r\n\r\n").await, Err(ProbeHttpError::Other("EOF".into())));
        assert_eq!(said("").await, Err(ProbeHttpError::Other("EOF".into())));
        let why = said("SSH-2.0\r\n").await.unwrap_err().to_string();
        assert!(why.contains("malformed HTTP response"), "{why}");
        // Without a `Location`, there is no redirect to follow.
        assert_eq!(said("HTTP/1.1 302 Found\r\n\r\n").await, code(302));
    }

    #[tokio::test]
    async fn a_server_may_respond_before_it_is_asked() {
        let (near, mut far) = tokio::io::duplex(1024);
        far.write_all(b"HTTP/1.1 200 OK\nnot a header\n\n").await.unwrap();
        let request = request(&ProbeUrl::new(false, "h", 80, "/<a>?q=\"b\""), &[], true).unwrap();
        assert_eq!(exchange(near, request).await.unwrap().0.code, 200);
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host_and_no_further() {
        let answer = |port: u16, path: &str| match path {
            "/a/first" => "HTTP/1.1 302 Found\r\nLocation: ../second?x\r\nContent-Length: 0\r\n\r\n".to_owned(),
            "/second?x" => format!("HTTP/1.1 307 There\r\nlocation: http://127.0.0.1:{port}/third\r\n\r\n"),
            "/third" => "HTTP/1.1 404 None\r\n\r\n".to_owned(),
            "/again" => "HTTP/1.1 301 Again\r\nLocation: /again\r\n\r\n".to_owned(),
            // The same server under another name.
            "/away" => format!(
                "HTTP/1.1 302 Found\r\nLocation: http://localhost:{port}/third\r\nContent-Length: 4\r\n\r\nawaymore"
            ),
            "/chunks" => {
                let location = format!("http://localhost:{port}/third");
                format!(
                    "HTTP/1.1 302 Found\r\nLocation: {location}\r\nTransfer-Encoding: chunked\r\n\r\n2\r\naw\r\n2\r\nay\r\n0\r\n\r\n"
                )
            }
            other => panic!("asked for {other}"),
        };
        let away = || Ok(ProbeResponse { code: 302, body: "away".into() });
        assert_eq!(ask(answer, "/a/first").await, Ok(ProbeResponse { code: 404, body: String::new() }));
        assert_eq!(ask(answer, "/again").await, Err(ProbeHttpError::Other("stopped after 10 redirects".into())));
        assert_eq!((ask(answer, "/away").await, ask(answer, "/chunks").await), (away(), away()));
    }

    #[tokio::test]
    async fn a_server_without_tls_is_known_as_such() {
        let (port, _) = serve(|_, _| "HTTP/1.1 400 Bad Request\r\n\r\n".to_owned()).await;
        let refused = get(&ProbeUrl::new(true, "127.0.0.1", port, "/"), &[]).await;
        assert_eq!(refused, Err(ProbeHttpError::Plain));
    }

    #[test]
    fn redirects_lead_where_they_would_lead_a_browser() {
        let here = ProbeUrl::new(false, "10.0.0.5", 8080, "/a/b?c");
        let cases = [
            ("/x", "http://10.0.0.5:8080/x"),
            ("x y", "http://10.0.0.5:8080/a/x%20y"),
            ("?d", "http://10.0.0.5:8080/a/b?d"),
            ("./../../e/.", "http://10.0.0.5:8080/e/"),
            ("", "http://10.0.0.5:8080/a/b?c"),
            ("//[::1]/x#y", "http://[::1]:80/x"),
            ("HTTPS://me@there", "https://there:443/"),
            ("https://there:8443?q", "https://there:8443/?q"),
        ];
        for (location, expected) in cases {
            assert_eq!(here.follow(location).map(|target| target.to_string()), Ok(expected.to_owned()), "{location}");
        }
        assert!(here.follow("ftp://there/").unwrap_err().contains("ftp"));
        assert!(here.follow("http://there:port/").unwrap_err().contains("port"));
    }

    #[test]
    fn neither_a_path_nor_a_header_smuggles_a_request() {
        let target = ProbeUrl::new(false, "h", 80, "a\r\nEvil: 1");
        assert_eq!(request(&target, &[], true).unwrap().uri(), "/a%0D%0AEvil:%201");
        assert!(request(&target, &[("X".into(), "a\r\nEvil: 1".into())], true).is_err());
    }
}
