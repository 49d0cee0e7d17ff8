//! The routes of one host, made ready to be searched: patterns are compiled, and paths have an index.

use std::{collections::HashMap, sync::Arc};

use copepod_routes::{ClientCertificateRule, HostAlias, PathMatch, RouteMatch, TextMatch, VirtualHost};
use http::{HeaderMap, HeaderName, Method, Request};
use regex::bytes::Regex;

use super::{action::CompiledAction, query::parameter, regexes::RegexCache};
use crate::{escapes::decoded, metrics::GatewayMetrics};

/// What a request looks like to routes.
#[derive(Clone, Copy, Debug)]
pub struct RequestLook<'a> {
    pub method: &'a Method,
    pub path: &'a str,
    pub query: &'a str,
    pub headers: &'a HeaderMap,
}

impl<'a> RequestLook<'a> {
    pub fn of<T>(request: &'a Request<T>) -> RequestLook<'a> {
        let uri = request.uri();
        RequestLook {
            method: request.method(),
            path: if uri.path().is_empty() { "/" } else { uri.path() },
            query: uri.query().unwrap_or_default(),
            headers: request.headers(),
        }
    }
}

#[derive(Debug, Default)]
pub struct HostRoutes {
    matches: Vec<CompiledMatch>,
    paths: PathIndex,
    /// The paths of guarded actions in lower case, if there are any.
    guarded: Option<Box<PathIndex>>,
    /// Whether one of these is written with a capital letter.
    has_guarded_capitals: bool,
    pub actions: Vec<Arc<CompiledAction>>,
    /// The action whose log gets the requests that match no route. A host that namespaces share has none.
    pub logs_unmatched: Option<Arc<CompiledAction>>,
    /// The Secret with the certificate of this host.
    pub certificate: Option<String>,
    /// It is not served at the nodes' addresses.
    pub is_taken: bool,
    /// Its pattern.
    pub name: String,
    pub alias: Option<HostAlias>,
    /// With its pattern for subjects, if that compiles.
    pub client_certificate: Option<Box<(ClientCertificateRule, Option<Arc<Regex>>)>>,
    pub passes_tls: bool,
}

/// By path, the places in `HostRoutes::matches`.
#[derive(Debug, Default)]
struct PathIndex {
    exact: HashMap<String, Vec<usize>>,
    prefixes: HashMap<String, Vec<usize>>,
    patterns: Vec<usize>,
}

#[derive(Debug)]
pub struct CompiledMatch {
    pub path: CompiledPath,
    method: Option<Method>,
    headers: Vec<(HeaderName, CompiledText)>,
    query: Vec<(String, CompiledText)>,
    action: usize,
}

#[derive(Debug)]
pub enum CompiledPath {
    Exact(String),
    Prefix(String),
    Pattern(Arc<Regex>),
}

#[derive(Debug)]
enum CompiledText {
    Exact(String),
    Pattern(Arc<Regex>),
}

impl PathIndex {
    fn add(&mut self, path: &CompiledPath, place: usize, spell: impl Fn(&str) -> String) {
        let (index, path) = match path {
            CompiledPath::Exact(path) => (&mut self.exact, path),
            CompiledPath::Prefix(path) => (&mut self.prefixes, path),
            CompiledPath::Pattern(_) => return self.patterns.push(place),
        };
        index.entry(spell(path)).or_default().push(place);
        // A request may spell the escapes otherwise, and is then looked up decoded.
        if path.contains('%') && !path.to_ascii_lowercase().contains("%2f") {
            index.entry(spell(&decoded(path))).or_default().push(place);
        }
    }
}

impl CompiledPath {
    fn text(&self) -> Option<&str> {
        match self {
            CompiledPath::Exact(path) | CompiledPath::Prefix(path) => Some(path),
            CompiledPath::Pattern(_) => None,
        }
    }
}

impl HostRoutes {
    /// Returns whether some route redirects plain requests to HTTPS.
    pub fn redirects_to_https(&self) -> bool {
        self.actions.iter().filter_map(|action| action.source.redirect.as_ref()).any(|it| it.is_for_plain_requests)
    }

    pub fn compile(key: &str, host: VirtualHost, metrics: &GatewayMetrics, regexes: &RegexCache) -> HostRoutes {
        let mut routes = HostRoutes {
            certificate: host.certificate,
            is_taken: host.is_taken,
            name: key.split_once(' ').map_or("", |(_, name)| name).to_owned(),
            alias: host.alias,
            client_certificate: host.client_certificate.map(|rule| {
                let subject = rule.subject.as_ref().and_then(|pattern| regexes.get(pattern).ok());
                Box::new((rule, subject))
            }),
            passes_tls: host.passes_tls,
            ..HostRoutes::default()
        };
        for wanted in host.matches {
            let Some(action) = host.actions.get(wanted.action) else { continue };
            if let Err(error) = routes.add(wanted, action.is_guarded(), regexes) {
                tracing::warn!(
                    host = key,
                    route = action.route,
                    error,
                    "failed to compile a match; it matches no request"
                );
            }
        }
        routes.actions =
            host.actions.into_iter().map(|action| Arc::new(CompiledAction::new(action, metrics))).collect();
        let has_one_owner = routes.actions.windows(2).all(|pair| pair[0].source.log_owner == pair[1].source.log_owner);
        routes.logs_unmatched = routes.actions.first().filter(|_| has_one_owner).cloned();
        routes
    }

    fn add(&mut self, wanted: RouteMatch, is_guarded: bool, regexes: &RegexCache) -> Result<(), String> {
        let place = self.matches.len();
        let named = |name: String| HeaderName::try_from(name).map_err(|error| error.to_string());
        let compiled = |text| match text {
            TextMatch::Exact(text) => Ok(CompiledText::Exact(text)),
            TextMatch::Pattern(pattern) => regexes.get(&pattern).map(CompiledText::Pattern),
        };
        let headers = wanted.headers.into_iter().map(|(name, text)| Ok((named(name)?, compiled(text)?)));
        let query = wanted.query.into_iter().map(|(name, text)| Ok((name, compiled(text)?)));
        let method =
            wanted.method.map(|method| Method::from_bytes(method.as_bytes()).map_err(|error| error.to_string()));
        let (headers, query) = (headers.collect::<Result<_, String>>()?, query.collect::<Result<_, String>>()?);
        let method = method.transpose()?;
        let path = match wanted.path {
            PathMatch::Exact(path) => CompiledPath::Exact(path),
            PathMatch::Prefix(path) => CompiledPath::Prefix(path.trim_end_matches('/').to_owned()),
            PathMatch::Pattern(pattern) => CompiledPath::Pattern(regexes.get(&pattern)?),
        };
        self.paths.add(&path, place, str::to_owned);
        if is_guarded {
            self.guarded.get_or_insert_default().add(&path, place, str::to_ascii_lowercase);
            self.has_guarded_capitals |= path.text().is_some_and(has_capitals);
        }
        self.matches.push(CompiledMatch { path, method, headers, query, action: wanted.action });
        Ok(())
    }

    /// A host without any has a certificate only, and its requests are for less specific ones.
    pub fn has_routes(&self) -> bool {
        !self.matches.is_empty()
    }

    /// The place of the first match in the order of the host.
    pub fn position(&self, request: RequestLook<'_>) -> Option<usize> {
        self.first(&self.paths, request)
    }

    pub fn at(&self, place: usize) -> Option<(&CompiledMatch, &Arc<CompiledAction>)> {
        let found = self.matches.get(place)?;
        Some((found, self.actions.get(found.action)?))
    }

    /// The guarded action that would come before the match `found` if case were ignored, as some backends ignore it. A route for
    /// that very spelling is meant to differ.
    pub fn guard_in_other_case(&self, request: RequestLook<'_>, found: Option<usize>) -> Option<&Arc<CompiledAction>> {
        let guarded = self.guarded.as_ref().filter(|_| self.has_guarded_capitals || has_capitals(request.path))?;
        let (found, path) = (found?, request.path.to_ascii_lowercase());
        let place = self.first(guarded, RequestLook { path: &path, ..request }).filter(|place| *place < found)?;
        let (guard, action) = self.at(place)?;
        let paths = guard.path.text().zip(self.matches[found].path.text());
        paths.is_none_or(|(one, other)| !one.eq_ignore_ascii_case(other)).then_some(action)
    }

    fn first(&self, index: &PathIndex, request: RequestLook<'_>) -> Option<usize> {
        let mut first = usize::MAX;
        let mut consider = |places: &[usize], is_path: &dyn Fn(&CompiledMatch) -> bool| {
            let earlier = places.iter().copied().take_while(|place| *place < first);
            let holds = |place: &usize| is_path(&self.matches[*place]) && self.matches[*place].holds(request);
            first = { earlier }.find(holds).unwrap_or(first);
        };
        if let Some(places) = index.exact.get(request.path) {
            consider(places, &|_| true);
        }
        if !index.prefixes.is_empty() {
            let mut left = request.path;
            loop {
                left = left.trim_end_matches('/');
                if let Some(places) = index.prefixes.get(left) {
                    consider(places, &|_| true);
                }
                match left.rfind('/') {
                    Some(end) => left = &left[..end],
                    None => break,
                }
            }
        }
        let is_pattern = |wanted: &CompiledMatch| matches!(&wanted.path, CompiledPath::Pattern(pattern) if pattern.is_match(request.path.as_bytes()));
        consider(&index.patterns, &is_pattern);
        (first < self.matches.len()).then_some(first)
    }
}

fn has_capitals(path: &str) -> bool {
    path.bytes().any(|byte| byte.is_ascii_uppercase())
}

impl CompiledMatch {
    /// All but the path.
    fn holds(&self, request: RequestLook<'_>) -> bool {
        self.method.as_ref().is_none_or(|method| method == request.method)
            && self.headers.iter().all(|(name, text)| text.holds_for_header(request.headers, name))
            && self
                .query
                .iter()
                .all(|(name, text)| parameter(request.query, name).is_some_and(|value| text.holds(&value)))
    }
}

impl CompiledText {
    fn holds(&self, value: &str) -> bool {
        match self {
            CompiledText::Exact(text) => text == value,
            CompiledText::Pattern(pattern) => pattern.is_match(value.as_bytes()),
        }
    }

    /// A header that is there several times means the list of its values.
    fn holds_for_header(&self, headers: &HeaderMap, name: &HeaderName) -> bool {
        let mut values = headers.get_all(name).iter().map(|value| value.to_str().unwrap_or_default());
        match (values.next(), values.next()) {
            (None, _) => false,
            (Some(only), None) => self.holds(only),
            (Some(first), Some(second)) => {
                let all: Vec<&str> = [first, second].into_iter().chain(values).collect();
                self.holds(&all.join(",")) || all.iter().any(|value| self.holds(value))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use copepod_routes::RouteAction;

    use super::*;

    /// Each match is `path [METHOD] [header:name=value] [query:name=value]`, where a path begins with `=` if it is exact and with `~`
    /// if it is a pattern, and values with `~` are patterns too.
    fn host(matches: &[&str]) -> HostRoutes {
        let text = |text: &str| match text.strip_prefix('~') {
            Some(pattern) => TextMatch::Pattern(pattern.to_owned()),
            None => TextMatch::Exact(text.to_owned()),
        };
        let compiled = matches.iter().enumerate().map(|(action, line)| {
            let mut words = line.split(' ');
            let path = words.next().unwrap();
            let path = match (path.strip_prefix('='), path.strip_prefix('~')) {
                (Some(path), _) => PathMatch::Exact(path.to_owned()),
                (_, Some(pattern)) => PathMatch::Pattern(pattern.to_owned()),
                _ => PathMatch::Prefix(path.trim_end_matches('/').to_owned()),
            };
            let mut wanted = RouteMatch { path, action, ..RouteMatch::default() };
            let pair = |pair: &str| pair.split_once('=').map(|(name, value)| (name.to_owned(), text(value))).unwrap();
            for word in words {
                match (word.strip_prefix("header:"), word.strip_prefix("query:")) {
                    (Some(header), _) => wanted.headers.extend(BTreeMap::from([pair(header)])),
                    (_, Some(query)) => wanted.query.extend(BTreeMap::from([pair(query)])),
                    _ => wanted.method = Some(word.to_owned()),
                }
            }
            wanted
        });
        let named = |line: &&str| RouteAction { route: (*line).to_owned(), ..RouteAction::default() };
        let host = VirtualHost {
            matches: compiled.collect(),
            actions: matches.iter().map(named).collect(),
            ..VirtualHost::default()
        };
        HostRoutes::compile("test", host, &GatewayMetrics::default(), &RegexCache::default())
    }

    /// `METHOD target [name:value]...`.
    fn found<'a>(host: &'a HostRoutes, request: &str) -> &'a str {
        let mut words = request.split(' ');
        let mut made = Request::builder().method(words.next().unwrap()).uri(words.next().unwrap());
        for (name, value) in words.filter_map(|word| word.split_once(':')) {
            made = made.header(name, value);
        }
        let place = host.position(RequestLook::of(&made.body(()).unwrap()));
        place.and_then(|place| host.at(place)).map_or("-", |(_, action)| &action.source.route)
    }

    /// The table in Kubernetes' documentation of Ingress.
    #[test]
    fn paths_match_by_their_elements() {
        for (route, path, is_match) in [
            ("/", "/any/path", true),
            ("=/foo", "/foo", true),
            ("=/foo", "/bar", false),
            ("=/foo", "/foo/", false),
            ("=/foo/", "/foo", false),
            ("/foo", "/foo", true),
            ("/foo", "/foo/", true),
            ("/foo/", "/foo", true),
            ("/foo/", "/foo/", true),
            ("/aaa/bb", "/aaa/bbb", false),
            ("/aaa/bbb", "/aaa/bbb", true),
            ("/aaa/bbb/", "/aaa/bbb", true),
            ("/aaa/bbb", "/aaa/bbb/", true),
            ("/aaa/bbb", "/aaa/bbb/ccc", true),
            ("/aaa/bbb", "/aaa/bbbxyz", false),
            ("~/a[0-9]+", "/a12", true),
            ("~/a[0-9]+", "/a12/b", false),
        ] {
            assert_eq!(found(&host(&[route]), &format!("GET {path}")) != "-", is_match, "{route} {path}");
        }
    }

    #[test]
    fn the_first_match_in_the_order_of_the_host_decides() {
        let host = host(&["=/a", "/a/b", "~/a/.*", "/a", "/ header:x=1", "/"]);
        for (path, route) in
            [("/a", "=/a"), ("/a/b/c", "/a/b"), ("/a/c", "~/a/.*"), ("/a/", "~/a/.*"), ("/b x:1", "/ header:x=1")]
        {
            assert_eq!(found(&host, &format!("GET {path}")), route, "{path}");
        }
        assert_eq!(found(&host, "GET /b"), "/");
    }

    #[test]
    fn all_that_a_match_names_must_hold() {
        let host = host(&["/ POST header:version=~v[12] query:animal=whale", "/b query:q=a&b"]);
        assert_ne!(found(&host, "POST /?x=1&animal=whale version:v2"), "-");
        for other in [
            "GET /?animal=whale version:v2",
            "POST /?animal=whale version:v3",
            "POST /?animal=whale",
            "POST /?animal=dolphin version:v2",
            "POST /?animal=dolphin&animal=whale version:v2",
            "POST / version:v2",
        ] {
            assert_eq!(found(&host, other), "-", "{other}");
        }
        assert_ne!(found(&host, "GET /b?q=a%26b"), "-", "values are compared as they are meant");
    }

    #[test]
    fn a_bad_pattern_takes_only_its_own_match_down() {
        let host = host(&["~/a(", "~/(a{1000}){1000}", "/a header:x=~[", "/a"]);
        assert_eq!(found(&host, "GET /a x:["), "/a");
    }
}
