//! Ingresses as gateways get them.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object,
    ingress::{self, GATEWAY_CONTROLLER, class_name},
    k8s_openapi::api::{
        core::v1::{Service, ServicePort},
        networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressRule},
    },
    resource::SECRETS,
};
use copepod_routes::{BackendTarget, PathMatch, Redirect, RouteAction, RouteMatch, WeightedBackend};
use copepod_store::View;

use crate::{
    backends::{BackendContext, NamedTarget, secret_name},
    canaries::Canary,
    http_rules::route_name,
    ingress_annotations::IngressAnnotations,
    parts::{self, DEFAULT_FORM, HostPart, RankedMatch, RouteParts},
    references::Referrer,
};

/// The listener of all Ingresses, at ports 80 and 443 of nodes.
pub const INGRESS_LISTENER: &str = "ingress";

/// Whether the nodes' gateways serve it.
pub fn is_served(view: &View, ingress: &Ingress) -> bool {
    let class = class_name(ingress).and_then(|name| view.get::<IngressClass>("", name));
    class.is_some_and(|class| {
        let controller = class.spec.as_ref().and_then(|spec| spec.controller.as_deref());
        controller == Some(GATEWAY_CONTROLLER)
    })
}

/// What an Ingress adds to what gateways serve; nothing if another program serves it.
pub fn parts(view: &View, object: &Object) -> RouteParts {
    let Ok(ingress) = object.decoded::<Ingress>() else { return RouteParts::default() };
    if object.meta.is_terminating() || !is_served(view, &ingress) {
        return RouteParts::default();
    }
    let annotations = IngressAnnotations(&object.meta.annotations);
    let mut converter = IngressConverter {
        view,
        object,
        annotations,
        route: route_name(object),
        parts: RouteParts { age: Some(parts::age(object)), ..RouteParts::default() },
    };
    converter.add(&ingress);
    converter.parts
}

struct IngressConverter<'a> {
    view: &'a View,
    object: &'a Object,
    annotations: IngressAnnotations<'a>,
    route: String,
    parts: RouteParts,
}

impl IngressConverter<'_> {
    fn add(&mut self, ingress: &Ingress) {
        let Some(spec) = &ingress.spec else { return };
        let rules: Vec<&IngressRule> = spec.rules.iter().flatten().collect();
        let secured = self.add_certificates(ingress);
        for rule in &rules {
            let host = host_of(rule);
            let has_tls = secured.iter().any(|secured| covers(secured, &host));
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let action = self.action(&path.backend, has_tls);
                let matches = self.path(path);
                self.host(&host).add(action, [matches]);
            }
            if let Some(redirect) = self.annotations.app_root() {
                let action =
                    RouteAction { route: self.route.clone(), redirect: Some(redirect), ..RouteAction::default() };
                let root = RouteMatch { path: PathMatch::Exact("/".to_owned()), ..RouteMatch::default() };
                self.host(&host).add(action, [RankedMatch::of(root)]);
            }
        }
        // Where requests go for which the hosts of an Ingress have no rule.
        if let Some(backend) = &spec.default_backend {
            for host in ingress::hosts(ingress) {
                let has_tls = secured.iter().any(|secured| covers(secured, &host));
                let action = self.action(backend, has_tls);
                let mut rest = RankedMatch::of(RouteMatch::default());
                rest.rank.form = DEFAULT_FORM;
                self.host(&host).add(action, [rest]);
            }
        }
    }

    /// Returns the hosts that are served with TLS.
    fn add_certificates(&mut self, ingress: &Ingress) -> BTreeSet<String> {
        let mut secured = BTreeSet::new();
        for (name, hosts) in ingress::tls_hosts(ingress) {
            let secret = Key::new(SECRETS, self.object.key.namespace(), name);
            for host in &hosts {
                let certificate = secret_name(&secret);
                self.host(host).certificate.get_or_insert(certificate);
            }
            self.parts.secrets.insert(secret);
            secured.extend(hosts);
        }
        secured
    }

    fn host(&mut self, host: &str) -> &mut HostPart {
        // An Ingress' wildcard stands for one label.
        let pattern = host.strip_prefix('*').map_or_else(|| host.to_owned(), |rest| format!("+{rest}"));
        let part = self.parts.hosts.entry(format!("{INGRESS_LISTENER} {pattern}")).or_default();
        part.is_exclusive = true;
        part.canary = Canary::of(self.annotations);
        part
    }

    fn path(&self, path: &HTTPIngressPath) -> RankedMatch {
        let text = path.path.as_deref().unwrap_or("/");
        let found = match path.path_type.as_str() {
            "Exact" => PathMatch::Exact(text.to_owned()),
            // As ingress-nginx: without regard to case, and whatever follows.
            "ImplementationSpecific" if self.annotations.has_patterns() => match text.strip_suffix('$') {
                Some(whole) => PathMatch::Pattern(format!("(?i){whole}")),
                None => PathMatch::Pattern(format!("(?i){text}.*")),
            },
            _ => PathMatch::Prefix(text.trim_end_matches('/').to_owned()),
        };
        RankedMatch::of(RouteMatch { path: found, ..RouteMatch::default() })
    }

    fn action(&mut self, backend: &IngressBackend, has_tls: bool) -> RouteAction {
        let mut action = RouteAction { route: self.route.clone(), ..RouteAction::default() };
        if self.annotations.guard().is_some() {
            action.is_invalid = true;
            return action;
        }
        self.annotations.apply(&mut action);
        let to_tls = || Redirect {
            scheme: Some("https".to_owned()),
            is_for_plain_requests: true,
            status: 308,
            ..Redirect::default()
        };
        action.redirect = self.annotations.redirect().or_else(|| self.annotations.redirects(has_tls).then(to_tls));
        if let Some(backend) = self.backend(backend) {
            action.backends.push(WeightedBackend { backend, weight: 1, ..WeightedBackend::default() });
        }
        action
    }

    /// The name of a backend, which is served from now on, also while its service is not there.
    fn backend(&mut self, backend: &IngressBackend) -> Option<String> {
        let wanted = backend.service.as_ref()?;
        let namespace = self.object.key.namespace();
        let (number, named) = wanted.port.as_ref().map_or((None, None), |port| (port.number, port.name.as_deref()));
        let service = self.view.get::<Service>(namespace, &wanted.name);
        let ports = service.iter().flat_map(|service| service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()));
        let is_tcp = |port: &&ServicePort| port.protocol.as_deref().unwrap_or("TCP") == "TCP";
        let is_wanted =
            |port: &&ServicePort| Some(port.port) == number || named.is_some() && port.name.as_deref() == named;
        let port = ports.filter(is_tcp).find(is_wanted);
        let context = BackendContext {
            view: self.view,
            from: Referrer { kind: "Ingress", namespace },
            protocol: "TCP",
            is_grpc: false,
            client_certificate: None,
        };
        let found = service
            .as_ref()
            .zip(port)
            .and_then(|(service, port)| context.target(service.object(), u16::try_from(port.port).ok()?, port).ok());
        let mut backend = found.unwrap_or_else(|| {
            let port = named.map_or_else(|| number.unwrap_or_default().to_string(), str::to_owned);
            let service = wanted.name.clone();
            let target = BackendTarget { namespace: namespace.to_owned(), service, ..BackendTarget::default() };
            NamedTarget { name: format!("{namespace}/{}:{port}", wanted.name), target }
        });
        if let Some((protocol, tls)) = self.annotations.backend_protocol() {
            // Another Ingress may say something else of the same service.
            backend.name = format!("{}+{protocol:?}{}", backend.name, if tls.is_some() { "+tls" } else { "" });
            (backend.target.protocol, backend.target.tls) = (protocol, tls);
        }
        self.parts.backends.insert(backend.name.clone(), backend.target);
        Some(backend.name)
    }
}

fn host_of(rule: &IngressRule) -> String {
    rule.host.as_deref().unwrap_or_default().to_ascii_lowercase()
}

/// Whether a name of a certificate is that of the host.
pub(crate) fn covers(name: &str, host: &str) -> bool {
    let wildcard = || name.strip_prefix("*.").zip(host.split_once('.')).is_some_and(|(name, (_, rest))| name == rest);
    name == host || wildcard()
}

/// The services that an Ingress leads to, by name.
pub fn services(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let spec = ingress.spec.as_ref();
    let rules = spec.into_iter().flat_map(|spec| spec.rules.iter().flatten());
    let paths = rules.flat_map(|rule| rule.http.iter().flat_map(|http| &http.paths));
    let default = spec.and_then(|spec| spec.default_backend.as_ref());
    let backends = paths.map(|path| &path.backend).chain(default);
    backends.filter_map(|backend| backend.service.as_ref()).map(|service| service.name.as_str())
}
