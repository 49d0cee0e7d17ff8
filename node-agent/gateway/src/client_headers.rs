//! The headers that tell pods who asks, and how. They are the same for all requests of a connection.

use std::net::IpAddr;

use http::{HeaderName, HeaderValue};

#[derive(Debug, Default)]
pub struct ClientHeaders {
    pub fields: Vec<(HeaderName, HeaderValue)>,
    /// The same, as HTTP/1.1 writes them.
    pub lines: Vec<u8>,
}

impl ClientHeaders {
    /// `certificate` is the client's, as RFC 9440 has it.
    pub fn new(client: IpAddr, port: u16, is_tls: bool, certificate: Option<String>) -> ClientHeaders {
        let mut headers = ClientHeaders::default();
        let client = client.to_string();
        headers.add("x-forwarded-for", &client);
        headers.add("x-real-ip", &client);
        headers.add("x-forwarded-port", &port.to_string());
        headers.add("x-forwarded-proto", if is_tls { "https" } else { "http" });
        if let Some(certificate) = certificate {
            headers.add("client-cert", &certificate);
        }
        headers
    }

    pub fn certificate(&self) -> Option<String> {
        let (_, value) = self.fields.iter().find(|(name, _)| name == "client-cert")?;
        value.to_str().ok().map(str::to_owned)
    }

    fn add(&mut self, name: &'static str, text: &str) {
        let Ok(value) = HeaderValue::from_str(text) else { return };
        self.fields.push((HeaderName::from_static(name), value));
        [name, ": ", text, "\r\n"].iter().for_each(|part| self.lines.extend_from_slice(part.as_bytes()));
    }
}
