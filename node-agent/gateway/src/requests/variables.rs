//! Fills in nginx's variables, and rewrites as its `rewrite` does.

use copepod_routes::{NginxTextPart, template_parts};
use http::{HeaderName, header};

use super::{ClientRequest, path::with_plain_slashes, routing::RoutedRequest};
use crate::{
    escapes::{decoded_bytes, escaped, is_unreserved},
    table::CompiledPath,
};

/// What nginx leaves as it is in a path that it has rewritten.
fn stays_in_path(byte: u8) -> bool {
    byte.is_ascii_graphic() && !b"\"#%<>?\\^`{|}".contains(&byte)
}

fn stays_in_query(byte: u8) -> bool {
    stays_in_path(byte) && !b"&+;".contains(&byte)
}

/// The path as nginx matches it: decoded, without dot segments, and with single slashes.
fn canonical(path: &str) -> Vec<u8> {
    decoded_bytes(&with_plain_slashes(path), |_| true)
}

impl RoutedRequest<'_> {
    pub fn expand(&self, template: &str, request: &ClientRequest) -> String {
        let (uri, mut text) = (request.uri(), String::new());
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        let host = self.host.to_str().unwrap_or_default();
        for part in template_parts(template) {
            let of_path =
                |bytes: &[u8]| escaped(bytes, if text.contains('?') { stays_in_query } else { stays_in_path });
            text += &match part {
                NginxTextPart::Text(own) => own.to_owned(),
                NginxTextPart::Group(number) => of_path(&self.group(number, uri.path())),
                NginxTextPart::Path => of_path(&canonical(uri.path())),
                NginxTextPart::Scheme => self.caller.scheme().to_owned(),
                NginxTextPart::Host => self.host_without_port().trim_end_matches('.').to_ascii_lowercase(),
                NginxTextPart::HostHeader => host.to_owned(),
                NginxTextPart::Method => request.method().to_string(),
                NginxTextPart::ClientAddress => self.caller.address.to_string(),
                NginxTextPart::PathAndQuery => target.to_owned(),
                NginxTextPart::EscapedPathAndQuery => escaped(target.as_bytes(), is_unreserved),
                NginxTextPart::Query => uri.query().unwrap_or_default().to_owned(),
                NginxTextPart::QueryMark => uri.query().filter(|it| !it.is_empty()).map_or("", |_| "?").to_owned(),
                NginxTextPart::Header(name) => {
                    let name = HeaderName::try_from(name.replace('_', "-")).ok();
                    let name = name.filter(|name| *name != header::AUTHORIZATION || !self.has_imposed_login());
                    let value = name.and_then(|name| request.headers().get(name));
                    value.and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
                }
                NginxTextPart::Cookie(name) => {
                    let lines = request.headers().get_all(header::COOKIE).iter().filter_map(|it| it.to_str().ok());
                    value_of(name, lines.flat_map(|line| line.split(';')))
                }
                NginxTextPart::Parameter(name) => value_of(name, uri.query().unwrap_or_default().split('&')),
                NginxTextPart::Unknown(_) => String::new(),
            };
        }
        text
    }

    fn group(&self, number: usize, path: &str) -> Vec<u8> {
        let CompiledPath::Pattern(pattern) = self.matched else { return Vec::new() };
        let canonical = canonical(path);
        let groups = pattern.captures(&canonical).or_else(|| pattern.captures(path.as_bytes()));
        groups.and_then(|groups| Some(groups.get(number)?.as_bytes().to_vec())).unwrap_or_default()
    }

    /// The request's query follows that of the target, unless the target ends with `?`.
    pub fn rewrite(&self, target: &str, request: &ClientRequest) -> String {
        let (target, query) = target.strip_suffix('?').map_or((target, request.uri().query()), |target| (target, None));
        let mut text = self.expand(target, request);
        if let Some(query) = query.filter(|query| !query.is_empty()) {
            text.push(if text.contains('?') { '&' } else { '?' });
            text.push_str(query);
        }
        if text.starts_with('/') || is_url(target) { text } else { format!("/{text}") }
    }
}

/// A rewrite to a whole URL is a redirect.
pub fn is_url(target: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| target.starts_with(start))
}

fn value_of<'a>(name: &str, pairs: impl Iterator<Item = &'a str>) -> String {
    let mut pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_owned()).unwrap_or_default()
}
