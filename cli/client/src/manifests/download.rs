//! Downloads manifests, for `copepod apply -f https://…`.

use std::time::Duration;

use copepod_api::error_chain;
use copepod_transport::{
    pool::PooledClient,
    redirect::{self, is_tls},
    tls::ServerTrust,
};
use http::{Request, Uri, header};
use http_body_util::{BodyExt, Empty, Limited};
use tokio::time::timeout;

use crate::error::{CliError, CliResult, ErrorContext};

/// How long the web server may be silent. A download may take any time while it keeps arriving.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Release downloads redirect once, to a content network. More than five redirects are a loop.
const REDIRECTS_MAX: usize = 5;

pub fn is_address(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

pub async fn read(address: &str, n_bytes_max: usize) -> CliResult<Vec<u8>> {
    let silent = |_| CliError::new(format!("{address}: no response for {} s", SILENCE_MAX.as_secs()));
    let mut place: Uri = address.parse().context(address)?;
    let client = PooledClient::external(ServerTrust::system().config(), Some(SILENCE_MAX));
    for _ in 0..=REDIRECTS_MAX {
        let request = Request::get(&place).body(Empty::new()).context(address)?;
        let response = timeout(SILENCE_MAX, client.request(request)).await.map_err(silent)?;
        let response = response.map_err(|error| error_chain(&error)).context(address)?;
        let status = response.status();
        if status.is_redirection() {
            let there = redirect::target(&place, response.headers())
                .context(format_args!("{address} returned an invalid redirect"))?;
            if is_laid_open(&place, &there) {
                return Err(CliError::new(format!("{address} redirects to the unencrypted URL {there}"))
                    .hint("pass that URL directly if you trust the network"));
            }
            place = there;
            continue;
        }
        if !status.is_success() {
            return Err(CliError::new(format!("{address}: the server returned {status}")));
        }
        if response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
            return Err(CliError::new(format!("{address} is a web page, not a manifest"))
                .hint("use the URL of the raw file; on GitHub, click `Raw`"));
        }

        let mut body = Limited::new(response.into_body(), n_bytes_max);
        let mut content = Vec::new();
        while let Some(frame) = timeout(SILENCE_MAX, body.frame()).await.map_err(silent)? {
            let frame = frame.context(format_args!("{address} (the download limit is {} MiB)", n_bytes_max >> 20))?;
            content.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        return Ok(content);
    }
    Err(CliError::new(format!("{address}: too many redirects")))
}

/// Whether a redirect leaves HTTPS, so that somebody on the way could change the content.
fn is_laid_open(from: &Uri, to: &Uri) -> bool {
    is_tls(from) && !is_tls(to)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Serves these responses, one after the other. Returns the server's address.
    async fn serve(answers: Vec<String>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/web.yaml", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await;
                stream.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.unwrap();
            }
        });
        address
    }

    fn answer(header: &str, body: &str) -> String {
        format!("200 OK\r\n{header}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn a_file_is_read_wherever_it_has_gone() {
        let moved = "302 Found\r\nlocation: ../v2/web.yaml\r\nconnection: close\r\n\r\n";
        let address = serve(vec![moved.to_owned(), answer("x: y", "kind: Pod")]).await;
        assert_eq!(read(&address, 100).await.unwrap(), b"kind: Pod");
    }

    #[test]
    fn an_encrypted_way_stays_encrypted() {
        let is_laid_open = |from: &str, location: &str| {
            let from = from.parse().unwrap();
            is_laid_open(&from, &redirect::resolve(&from, location).unwrap())
        };
        assert!(is_laid_open("https://a/x", "http://a/x"));
        assert!(!is_laid_open("https://a/x", "https://b/x"));
        assert!(!is_laid_open("https://a/x", "/y"));
        assert!(!is_laid_open("http://a/x", "http://b/x"));
    }

    #[tokio::test]
    async fn what_is_no_manifest_is_refused() {
        let refusals = [
            (answer("content-type: text/html; charset=utf-8", "<html>"), "is a web page"),
            (answer("x: y", &"x".repeat(101)), "length limit exceeded"),
            ("404 Not Found\r\nconnection: close\r\n\r\n".to_owned(), "the server returned 404 Not Found"),
        ];
        for (answer, told) in refusals {
            let failure = read(&serve(vec![answer]).await, 100).await.unwrap_err();
            assert!(failure.message.contains(told), "{failure}");
        }
        let moved = "302 Found\r\nlocation: /\r\nconnection: close\r\n\r\n".to_owned();
        let failure = read(&serve(vec![moved; 6]).await, 100).await.unwrap_err();
        assert!(failure.message.contains("too many redirects"), "{failure}");
    }
}
