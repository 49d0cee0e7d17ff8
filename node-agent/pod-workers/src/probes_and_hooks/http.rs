//! A GET request to a container, for probes and hooks. Each uses a new connection, and reads little of the response.
//!
//! Redirects are only followed to the same host. A pod controls where they lead, and the node can reach hosts that pods
//! cannot.

use std::{collections::BTreeMap, fmt, io, sync::Arc};

use copepod_api::percent_encoding::encode_except;
use copepod_identity::InsecureVerifier;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

/// The longest head of a response.
const HEAD_MAX_BYTES: usize = 64 << 10;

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
        ProbeUrl {
            is_tls,
            host: host.to_owned(),
            port,
            path: format!("{slash}{}", encode_except(path, |byte| byte.is_ascii_graphic())),
        }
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
        let location = location.split('#').next().unwrap_or_default();
        let (is_tls, rest) = match location.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, Some(rest)),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, Some(rest)),
            Some((scheme, _)) if scheme.chars().all(char::is_alphanumeric) => {
                return Err(format!("unsupported protocol scheme {scheme:?}"));
            }
            _ => (self.is_tls, location.strip_prefix("//")),
        };
        let Some(rest) = rest else {
            let path = match location.as_bytes().first() {
                None => self.path.clone(),
                Some(b'/') => location.to_owned(),
                Some(b'?') => format!("{}{location}", self.path.split('?').next().unwrap_or_default()),
                Some(_) => {
                    let here = self.path.split('?').next().unwrap_or_default();
                    format!("{}/{location}", here.rsplit_once('/').map_or("", |(dir, _)| dir))
                }
            };
            return Ok(ProbeUrl { path: encode_except(&flat(&path), |byte| byte.is_ascii_graphic()), ..self.clone() });
        };
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let authority = authority.rsplit_once('@').map_or(authority, |(_, authority)| authority);
        let (host, port) = match authority.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
            Some((host, port)) => (host, port.strip_prefix(':')),
            None => authority.split_once(':').map_or((authority, None), |(host, port)| (host, Some(port))),
        };
        let usual = if is_tls { 443 } else { 80 };
        let port = match port.filter(|port| !port.is_empty()) {
            Some(port) => port.parse().map_err(|_| format!("invalid port {port:?} in a redirect"))?,
            None => usual,
        };
        Ok(ProbeUrl::new(is_tls, host, port, &flat(path)))
    }
}

/// Resolves `.` and `..` in a path.
fn flat(path: &str) -> String {
    let (path, query) = path.find('?').map_or((path, ""), |at| path.split_at(at));
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "." => (),
            ".." if parts.len() > 1 => drop(parts.pop()),
            ".." => (),
            part => parts.push(part),
        }
    }
    // A path that ends in `..` or `.` refers to a directory.
    let dir = if path.ends_with("/..") || path.ends_with("/.") { "/" } else { "" };
    format!("{}{dir}{query}", parts.join("/"))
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
            true => exchange(begin_tls(&target, stream).await?, &request).await?,
            false => exchange(stream, &request).await?,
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

async fn begin_tls(
    target: &ProbeUrl,
    stream: TcpStream,
) -> Result<impl AsyncRead + AsyncWrite + Unpin, ProbeHttpError> {
    let name = ServerName::try_from(target.host.clone()).map_err(|error| error.to_string())?;
    let connector = tokio_rustls::TlsConnector::from(any_certificate()?);
    connector.connect(name, stream).await.map_err(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => ProbeHttpError::Plain,
            _ => ProbeHttpError::Other(format!("TLS handshake with {} failed: {error}", target.authority())),
        }
    })
}

fn request(target: &ProbeUrl, asked: &[(String, String)], keeps_host: bool) -> Result<String, String> {
    let mut headers = vec![
        ("Host".to_owned(), target.authority()),
        ("User-Agent".to_owned(), "kube-probe/1.36".to_owned()),
        ("Accept".to_owned(), "*/*".to_owned()),
        ("Connection".to_owned(), "close".to_owned()),
    ];
    for (name, value) in asked {
        if name.eq_ignore_ascii_case("host") && !keeps_host {
            continue;
        }
        headers.retain(|(usual, _)| !usual.eq_ignore_ascii_case(name));
        headers.push((name.clone(), value.clone()));
    }
    let lines = headers.iter().map(|(name, value)| format!("{name}: {value}"));
    let lines: Vec<String> = std::iter::once(format!("GET {} HTTP/1.1", target.path)).chain(lines).collect();
    if lines.iter().any(|line| line.contains(['\r', '\n'])) {
        return Err("headers must not contain line breaks (httpHeaders)".into());
    }
    Ok(lines.join("\r\n") + "\r\n\r\n")
}

/// Sends a request, and reads what matters of its response: the status code, and for a redirect its target and body.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> Result<(ProbeResponse, Option<String>), String> {
    stream.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    let mut read = Vec::new();
    if !read_until(&mut stream, &mut read, HEAD_MAX_BYTES, |read| read.contains(&b'\n')).await? {
        return Err("EOF".into());
    }
    let line = String::from_utf8_lossy(read.split(|byte| *byte == b'\n').next().unwrap_or_default()).into_owned();
    let code = line.split_whitespace().nth(1).filter(|_| line.starts_with("HTTP/"));
    let code: u16 =
        code.and_then(|code| code.parse().ok()).ok_or_else(|| format!("malformed HTTP response {line:?}"))?;
    if !(300..400).contains(&code) {
        return Ok((ProbeResponse { code, body: String::new() }, None));
    }
    if !read_until(&mut stream, &mut read, HEAD_MAX_BYTES, |read| head_end(read).is_some()).await? {
        return Err("unexpected EOF".into());
    }
    let body = read.split_off(head_end(&read).unwrap_or(read.len()));
    let headers = headers(&String::from_utf8_lossy(&read));
    let body = rest(&mut stream, body, &headers).await;
    let location = headers.get("location").filter(|_| [301, 302, 303, 307, 308].contains(&code)).cloned();
    Ok((ProbeResponse { code, body }, location))
}

/// Reads until `is_enough`. False if the stream ends before that, or the limit is exceeded.
async fn read_until(
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut Vec<u8>,
    max_bytes: usize,
    is_enough: impl Fn(&[u8]) -> bool,
) -> Result<bool, String> {
    while !is_enough(read) {
        let mut part = [0; 1024];
        let n_bytes = stream.read(&mut part).await.map_err(|error| error.to_string())?;
        if n_bytes == 0 || read.len() > max_bytes {
            return Ok(false);
        }
        read.extend_from_slice(&part[..n_bytes]);
    }
    Ok(true)
}

/// The position of the body.
fn head_end(read: &[u8]) -> Option<usize> {
    read.windows(4).position(|four| four == b"\r\n\r\n").map(|at| at + 4)
}

fn headers(head: &str) -> BTreeMap<String, String> {
    let lines = head.lines().skip(1).filter_map(|line| line.split_once(':'));
    lines.map(|(name, value)| (name.trim().to_lowercase(), value.trim().to_owned())).collect()
}

/// Reads the body of a response. `begun` is the part that was already read.
async fn rest(stream: &mut (impl AsyncRead + Unpin), mut begun: Vec<u8>, headers: &BTreeMap<String, String>) -> String {
    let is_in_chunks = headers.get("transfer-encoding").is_some_and(|how| how.eq_ignore_ascii_case("chunked"));
    let length = headers.get("content-length").and_then(|length| length.parse::<usize>().ok());
    let is_whole = |read: &[u8]| match length {
        _ if is_in_chunks => unchunked(read).1,
        Some(length) => read.len() >= length,
        None => false,
    };
    // What was read is used, however the stream ended.
    let _ = read_until(stream, &mut begun, BODY_MAX_BYTES, is_whole).await;
    if is_in_chunks {
        begun = unchunked(&begun).0;
    }
    begun.truncate(length.filter(|_| !is_in_chunks).unwrap_or(BODY_MAX_BYTES));
    String::from_utf8_lossy(&begun).into_owned()
}

/// Decodes a chunked body. Also returns whether it is complete.
fn unchunked(mut rest: &[u8]) -> (Vec<u8>, bool) {
    let mut content = Vec::new();
    while let Some(end) = rest.windows(2).position(|two| two == b"\r\n") {
        let size = std::str::from_utf8(&rest[..end]).unwrap_or_default().split(';').next().unwrap_or_default().trim();
        // An invalid size ends the body, like the last chunk.
        let size = usize::from_str_radix(size, 16).unwrap_or(0);
        rest = &rest[end + 2..];
        let here = size.min(rest.len());
        content.extend_from_slice(&rest[..here]);
        if size == 0 {
            return (content, true);
        }
        rest = rest.get(size.saturating_add(2)..).unwrap_or_default();
    }
    (content, false)
}

/// Certificates are not checked: a probe tests whether a server responds, not who it is.
fn any_certificate() -> Result<Arc<rustls::ClientConfig>, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(InsecureVerifier::verifier())
        .with_no_client_auth();
    Ok(Arc::new(config))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use tokio::{net::TcpListener, sync::mpsc};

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
    async fn answers_are_understood_by_their_first_line() {
        let said = |answer: &'static str| ask(move |_, _| answer.to_owned(), "live");
        let code = |code| Ok(ProbeResponse { code, body: String::new() });
        assert_eq!(said("HTTP/1.1 200 OK\r\n\r\nwelcome").await, code(200));
        assert_eq!(said("HTTP/1.0 503 No\r\n").await, code(503));
        assert_eq!(said("").await, Err(ProbeHttpError::Other("EOF".into())));
        let why = said("SSH-2.0\r\n").await.unwrap_err().to_string();
        assert!(why.contains("malformed HTTP response"), "{why}");
        // Without a `Location`, there is no redirect to follow.
        assert_eq!(said("HTTP/1.1 302 Found\r\n\r\n").await, code(302));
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
        assert!(request(&target, &[], true).unwrap().starts_with("GET /a%0D%0AEvil:%201 HTTP/1.1\r\nHost: h:80\r\n"));
        assert!(request(&target, &[("X".into(), "a\r\nEvil: 1".into())], true).is_err());
    }
}
