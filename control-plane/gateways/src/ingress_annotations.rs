//! What the annotations of an Ingress ask for, with the meaning that ingress-nginx gives them.
//!
//! Nothing here looks at other objects. `ingress_references.rs` adds the Secrets and servers that the options name.

mod access;
mod proxying;
pub(crate) mod reader;
mod routing;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use access::{AuthServer, error_status};
use copepod_api::{Object, StringMap, k8s_openapi::api::networking::v1::Ingress, validation::names};
use copepod_routes::{BackendProtocol, ClientCertificateRule, Redirect, RouteAction};
pub(crate) use proxying::PodTlsOptions;
use reader::{AnnotationReader, UrlParts, flag, list, on_or_off};
pub use routing::Canary;

use crate::access_rules::{self, PREFIX};

/// Turns gzip on or off for one Ingress. ingress-nginx has only the setting `use-gzip`.
pub(crate) const COMPRESS: &str = "copepod.io/compress";

/// `proxy-request-buffering` under a name that HTTPRoutes can have too.
pub(crate) const REQUEST_BUFFERING: &str = "copepod.io/request-buffering";

pub(crate) const ALLOW_HTTP: &str = "kubernetes.io/ingress.allow-http";
const TRAEFIK_ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const TRAEFIK_TLS: &str = "traefik.ingress.kubernetes.io/router.tls";

/// Annotations with the values, or else any, that ask for what the gateway does anyway. It sizes its buffers itself.
const NEEDLESS: [(&str, &[&str]); 12] = [
    ("client-body-buffer-size", &[]),
    ("proxy-buffer-size", &[]),
    ("proxy-buffers-number", &[]),
    ("proxy-busy-buffers-size", &[]),
    ("proxy-http-version", &["1.1"]),
    ("enable-global-auth", &["false"]),
    ("enable-modsecurity", &["false"]),
    ("enable-opentelemetry", &["false"]),
    ("enable-rewrite-log", &["false"]),
    ("http2-push-preload", &["false"]),
    ("service-upstream", &["false"]),
    ("websocket-services", &[]),
];

/// So many ignored annotations are named.
const NAMED_MAX: usize = 20;

#[derive(Clone, Debug, Default)]
pub(crate) struct IngressOptions {
    /// What all paths have in common.
    pub action: RouteAction,
    /// Why all requests are rejected, and whether that holds for the paths of other Ingresses on its hosts too.
    pub closure: Option<String>,
    pub closes_host: bool,
    /// What is not served as it is written.
    pub notices: Vec<String>,
    pub redirects_with_tls: bool,
    pub always_redirects: bool,
    pub redirects_www: bool,
    pub uses_regex: bool,
    pub rewrite_target: Option<String>,
    pub app_root: Option<Redirect>,
    pub aliases: Vec<String>,
    pub canary: Option<Canary>,
    pub cookie_path: Option<String>,
    /// What pods speak, and whether in TLS.
    pub protocol: Option<(BackendProtocol, bool)>,
    pub pod_tls: PodTlsOptions,
    pub passes_tls: bool,
    /// The Secret for basic auth, and whether its keys are the users.
    pub users: Option<(String, bool)>,
    pub auth_server: Option<AuthServer>,
    /// With the Secret that has the CAs.
    pub client_certificate: Option<(String, ClientCertificateRule)>,
}

impl IngressOptions {
    /// Without the cluster's defaults, which decide nothing about hosts, paths or access.
    pub fn of(object: &Object) -> IngressOptions {
        IngressOptions::with_defaults(object, &BTreeMap::new())
    }

    pub fn with_defaults(object: &Object, defaults: &BTreeMap<String, String>) -> IngressOptions {
        IngressOptions::read(&object.meta.annotations, object.key.namespace(), object.key.name(), defaults)
    }

    pub fn read(all: &StringMap, namespace: &str, name: &str, defaults: &BTreeMap<String, String>) -> IngressOptions {
        let (mut reader, mut options) = (AnnotationReader::new(all, defaults), IngressOptions::default());
        options.action.route = format!("ingress/{namespace}/{name}");
        options.read_routing(&mut reader);
        options.read_proxying(&mut reader, namespace);
        options.read_access(&mut reader, namespace);
        options.aliases = reader.option("server-alias", aliases).unwrap_or_default();
        options.action.compresses = reader.is_true("use-gzip");
        match all.get(COMPRESS).map(flag) {
            Some(Ok(compresses)) => options.action.compresses = compresses,
            Some(Err(why)) => reader.notices.push(format!("{COMPRESS} is ignored: {why}")),
            None => (),
        }
        match request_buffering(all) {
            Some(Ok(buffers)) => options.action.buffers_requests = Some(buffers),
            Some(Err(why)) => reader.notices.push(why),
            None => (),
        }
        for (name, values) in NEEDLESS {
            reader.accept(name, values);
        }
        options.read_others(all, reader);
        options
    }

    /// What no option has taken, and the annotations of other controllers.
    fn read_others(&mut self, all: &StringMap, reader: AnnotationReader<'_>) {
        (self.closure, self.notices) = (reader.closure, reader.notices);
        self.always_redirects |= all.get(ALLOW_HTTP).is_some_and(|value| flag(value.trim()) != Ok(true));
        let mut ignored = Vec::new();
        for (name, value) in all.iter().filter(|(name, _)| access_rules::own_name(name).is_some()) {
            if name.strip_prefix(PREFIX).is_some_and(|own| !reader.left.contains_key(own)) {
                continue;
            }
            if access_rules::is_unenforced(name, value) {
                self.closes_host |= access_rules::is_for_host(name);
                if self.closure.is_none() {
                    self.closure = Some(format!("the gateway cannot enforce the access rule in the annotation {name}"));
                    continue;
                }
            }
            // Traefik serves such a router only over TLS.
            match name {
                TRAEFIK_ENTRY_POINTS => {
                    self.always_redirects |= !list(value).iter().any(|it| it == "web" || it == "http")
                }
                TRAEFIK_TLS => self.always_redirects |= value == "true",
                _ => ignored.push(name),
            }
        }
        if !ignored.is_empty() {
            let more = if ignored.len() > NAMED_MAX { " and more" } else { "" };
            ignored.truncate(NAMED_MAX);
            self.notices.push(format!("the gateway ignores {}{more}", ignored.join(", ")));
        }
    }

    /// Whether it keeps some clients out.
    pub fn is_guarded(&self) -> bool {
        self.closure.is_some() || self.action.is_guarded() || self.client_certificate.is_some()
    }

    /// The hosts that annotations add, each with the host that it stands for and whether it redirects there.
    pub fn further_hosts(&self, ingress: &Ingress) -> BTreeMap<String, (String, bool)> {
        let mut further = BTreeMap::new();
        if self.canary.is_some() || self.aliases.is_empty() && !self.redirects_www {
            return further;
        }
        let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        let hosts: Vec<&String> = rules.filter_map(|rule| rule.host.as_ref()).filter(|it| !it.is_empty()).collect();
        let mut names = hosts.iter().copied().filter(|host| !host.starts_with('*'));
        for host in names.clone().filter(|_| self.redirects_www) {
            further.insert(www_counterpart(host), (host.clone(), true));
        }
        if let Some(first) = names.next() {
            further.extend(self.aliases.iter().map(|alias| (alias.clone(), (first.clone(), false))));
        }
        let own: BTreeSet<&String> = hosts.into_iter().collect();
        further.retain(|host, _| !own.contains(host));
        further
    }
}

/// Whether the annotations of an Ingress or an HTTPRoute turn request buffering on or off.
pub(crate) fn request_buffering(all: &StringMap) -> Option<Result<bool, String>> {
    Some(on_or_off(all.get(REQUEST_BUFFERING)?.trim()).map_err(|why| format!("{REQUEST_BUFFERING} is ignored: {why}")))
}

/// Returns the name that `from-to-www-redirect` redirects to a host.
pub fn www_counterpart(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

fn aliases(text: &str) -> Result<Vec<String>, String> {
    let aliases = list(&text.to_ascii_lowercase().replace(char::is_whitespace, ","));
    match aliases.iter().find(|alias| names::dns_subdomain(alias.strip_prefix("*.").unwrap_or(alias)).is_err()) {
        Some(alias) => Err(format!("{alias:.80} is not a host name")),
        None => Ok(aliases),
    }
}
