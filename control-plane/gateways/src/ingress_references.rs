//! The other objects that an Ingress names: Services, the Secrets of its access rules, and the server of `auth-url`.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    CollectMap, Key, Object,
    certificates::pem,
    decode_text_lossy,
    k8s_openapi::{
        api::{
            core::v1::{Secret, Service, ServicePort},
            networking::v1::{IngressBackend, IngressServiceBackend},
        },
        apimachinery::pkg::util::intstr::IntOrString,
    },
    resource::SECRETS,
};
use copepod_routes::{AuthFile, BackendProtocol, BackendTarget, BackendTls, RouteAction};
use copepod_store::View;

use crate::{
    backends::{BackendContext, NamedTarget},
    destinations, htpasswd,
    ingress_annotations::{AuthServer, IngressOptions},
    ingress_outline::IngressOutline,
    limits::{AUTH_FILE_BYTES_MAX, Excess},
    parts::RouteParts,
    references::Referrer,
    settings::GatewaySettings,
};

/// A server name that is an address is not sent in a handshake.
const NO_SERVER_NAME: &str = "0.0.0.0";

const TRAEFIK_SCHEME: &str = "traefik.ingress.kubernetes.io/service.serversscheme";

/// An Ingress whose options have met the cluster. What they miss there has closed it.
pub(crate) struct ResolvedIngress<'a> {
    pub options: IngressOptions,
    /// The backends and files so far, and what was read.
    pub parts: RouteParts,
    context: BackendContext<'a>,
    allows_external_name: bool,
    is_for_traefik: bool,
    pod_tls: BackendTls,
}

impl<'a> ResolvedIngress<'a> {
    pub fn new(view: &'a View, object: &'a Object) -> ResolvedIngress<'a> {
        let settings = GatewaySettings::of(view);
        let from = Referrer { kind: "Ingress", namespace: object.key.namespace() };
        let mut resolved = ResolvedIngress {
            options: IngressOptions::with_defaults(object, &settings.values),
            parts: RouteParts::default(),
            context: BackendContext { view, from, protocol: "TCP", is_grpc: false, client_certificate: None },
            allows_external_name: settings.is_on("allow-external-name") == Some(true),
            is_for_traefik: IngressOutline::of(object).is_for("traefik"),
            pod_tls: BackendTls { is_unverified: true, ..BackendTls::default() },
        };
        if let Err(why) = resolved.read_client_cas(object) {
            (resolved.options.closure, resolved.options.closes_host) = (Some(why), true);
        }
        if resolved.options.closure.is_none() {
            let read = resolved.read_users().and_then(|()| resolved.read_pod_tls());
            resolved.options.closure = read.and_then(|()| resolved.find_auth_server()).err();
        }
        let action = &mut resolved.options.action;
        if let Some(reason) = &resolved.options.closure {
            *action = RouteAction::closed(&action.route, reason);
        }
        resolved
    }

    /// The keys of a Secret that are text.
    fn secret(&mut self, name: &str, is_wanted: impl Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String> {
        let namespace = self.context.from.namespace;
        self.parts.reads.insert(Key::new(SECRETS, namespace, name));
        let secret =
            self.context.view.get::<Secret>(namespace, name).ok_or_else(|| format!("there is no Secret {name}"))?;
        let wanted = secret.data.iter().flatten().filter(|(key, _)| is_wanted(key));
        let bytes = wanted.clone().map(|(key, value)| key.len() + value.0.len()).sum();
        Excess::size(&format!("the Secret {name}"), "it has", bytes, AUTH_FILE_BYTES_MAX)
            .map_err(|it| it.to_string())?;
        Ok(wanted.map(|(key, value)| (key.clone(), decode_text_lossy(&value.0).into_owned())).collect_map())
    }

    fn read_users(&mut self) -> Result<(), String> {
        let Some((name, is_map)) = self.options.users.clone() else { return Ok(()) };
        let data = self.secret(&name, |key| is_map || key == "auth")?;
        let lines = data.iter().map(|(user, text)| if is_map { format!("{user}:{text}\n") } else { text.clone() });
        let (users, fault) = htpasswd::read(&lines.collect::<String>());
        if users.is_empty() {
            let why = fault.unwrap_or_else(|| "expected an htpasswd file in its key auth".to_owned());
            return Err(format!("the Secret {name} has no user for basic auth: {why}"));
        }
        self.options.notices.extend(fault.map(|why| format!("a user in the Secret {name} cannot log in: {why}")));
        let auth = self.options.action.access.as_ref().and_then(|access| access.basic_auth.as_ref());
        self.parts.auth_files.extend(auth.map(|auth| (auth.file.clone(), Arc::new(AuthFile::Users(users)))));
        Ok(())
    }

    fn read_client_cas(&mut self, object: &Object) -> Result<(), String> {
        let Some((name, rule)) = self.options.client_certificate.clone() else { return Ok(()) };
        let cost = IngressOutline::of(object).cost.get().and_then(|cost| cost.clone().ok());
        if let Some(fault) = cost.zip(rule.subject).and_then(|(cost, pattern)| cost.patterns.fault_of(&pattern)) {
            return Err(format!("auth-tls-match-cn: {fault}"));
        }
        let data = self.secret(&name, |key| key == "ca.crt" || key == "ca.crl")?;
        let mut text = pem_in(&data, &name, "ca.crt", "CERTIFICATE")?;
        if data.contains_key("ca.crl") {
            text += &pem_in(&data, &name, "ca.crl", "X509 CRL")?;
        }
        self.parts.auth_files.insert(rule.file, Arc::new(AuthFile::ClientCas(text)));
        Ok(())
    }

    fn read_pod_tls(&mut self) -> Result<(), String> {
        let Some(name) = self.options.pod_tls.secret.clone() else { return Ok(()) };
        let data = self.secret(&name, |key| key == "ca.crt" || key == "tls.crt")?;
        if self.options.pod_tls.verifies {
            (self.pod_tls.authorities, self.pod_tls.is_unverified) =
                (pem_in(&data, &name, "ca.crt", "CERTIFICATE")?, false);
        }
        let namespace = self.context.from.namespace;
        self.pod_tls.client_certificate = data.contains_key("tls.crt").then(|| format!("{namespace}/{name}"));
        Ok(())
    }

    fn find_auth_server(&mut self) -> Result<(), String> {
        let Some(AuthServer { host, port, has_tls }) = self.options.auth_server.clone() else { return Ok(()) };
        let found = destinations::resolve(&self.context, &host, port, &mut self.parts.reads);
        let NamedTarget { mut name, mut target } = found.map_err(|why| format!("auth-url: {why}"))?;
        if has_tls && target.tls.is_none() {
            name = format!("{name}+auth+{host}");
            // A Service's pods are known by their addresses. Outside, only the certificate tells who decides about logins.
            target.tls =
                Some(BackendTls { hostname: host, is_unverified: target.external.is_none(), ..BackendTls::default() });
        }
        let auth = self.options.action.access.as_mut().and_then(|access| access.forward_auth.as_mut());
        auth.into_iter().for_each(|auth| auth.backend = Some(name.clone()));
        self.parts.backends.insert(name, target);
        Ok(())
    }

    /// The name of a backend, which is served from now on, also while its Service is not there. With `is_stream` its pods get
    /// connections as they are.
    pub fn backend(&mut self, backend: &IngressBackend, is_stream: bool) -> Option<String> {
        let wanted = backend.service.as_ref()?;
        let (found, of_traefik) = self.target(wanted);
        let NamedTarget { mut name, mut target } = found.unwrap_or_else(|fault| {
            let (namespace, service) = (self.context.from.namespace.to_owned(), wanted.name.clone());
            let name = format!("{namespace}/{service}:{}", port_name(wanted));
            NamedTarget {
                name,
                target: BackendTarget { namespace, service, fault: Some(fault), ..BackendTarget::default() },
            }
        });
        // Another Ingress may say something else of the same Service, so the name has all that differs.
        if is_stream {
            (name, target.tls) = (format!("{name}+stream"), None);
        } else if let Some((protocol, has_tls)) = self.options.protocol.or(of_traefik) {
            name = format!("{name}+{protocol:?}{}", if has_tls { "+tls" } else { "" });
            (target.protocol, target.tls) = (protocol, has_tls.then(|| self.tls_for(&target, &mut name)));
        }
        self.parts.backends.insert(name.clone(), target);
        Some(name)
    }

    fn tls_for(&self, target: &BackendTarget, name: &mut String) -> BackendTls {
        let options = &self.options.pod_tls;
        let of_service = || options.verifies.then(|| format!("{}.{}.svc", target.service, target.namespace));
        let hostname =
            options.name.clone().or_else(|| Some(target.external.as_ref()?.host.clone())).or_else(of_service);
        if options.secret.is_some() || options.name.is_some() {
            let [secret, server] = [&options.secret, &options.name].map(|it| it.as_deref().unwrap_or_default());
            *name = format!("{name}+{secret}+{server}+{}", options.verifies);
        }
        BackendTls { hostname: hostname.unwrap_or_else(|| NO_SERVER_NAME.to_owned()), ..self.pod_tls.clone() }
    }

    /// Also says what Traefik would speak to it.
    pub fn target(
        &mut self,
        wanted: &IngressServiceBackend,
    ) -> (Result<NamedTarget, String>, Option<(BackendProtocol, bool)>) {
        let (namespace, name) = (self.context.from.namespace, &wanted.name);
        let Some(service) = self.context.view.get::<Service>(namespace, name) else {
            return (Err(format!("there is no Service {name}")), None);
        };
        let (number, named) = wanted.port.as_ref().map_or((None, None), |port| (port.number, port.name.as_deref()));
        let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let port = ports.find(|port| {
            let is_named = Some(port.port) == number || named.is_some() && port.name.as_deref() == named;
            is_named && port.protocol.as_deref().unwrap_or("TCP") == "TCP"
        });
        let of_traefik = traefik_protocol(service.object(), port).filter(|_| self.is_for_traefik);
        let as_port = |number: Option<i32>| {
            let port = number.and_then(|number| u16::try_from(number).ok());
            port.ok_or_else(|| format!("the Service {name} has no port {}", port_name(wanted)))
        };
        let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() == Some("ExternalName"));
        let found = match (spec.and_then(|spec| spec.external_name.as_deref()), port) {
            (Some(_), _) if !self.allows_external_name => Err(format!(
                "the Service {name} has the type ExternalName; an administrator can allow that with allow-external-name in \
                 the ConfigMap kube-system/copepod-gateway"
            )),
            (Some(host), _) => {
                let target_port = |port: &ServicePort| match port.target_port {
                    Some(IntOrString::Int(number)) if number > 0 => number,
                    _ => port.port,
                };
                as_port(port.map(target_port).or(number)).and_then(|number| {
                    destinations::resolve(&self.context, host.trim_end_matches('.'), number, &mut self.parts.reads)
                })
            }
            (None, Some(port)) => as_port(Some(port.port))
                .and_then(|number| self.context.target(service.object(), number, port).map_err(|fault| fault.message)),
            (None, None) => as_port(None).map(|_| NamedTarget::default()),
        };
        (found, of_traefik)
    }
}

fn port_name(wanted: &IngressServiceBackend) -> String {
    let port = wanted.port.as_ref();
    port.and_then(|port| port.name.clone().or(port.number.map(|number| number.to_string()))).unwrap_or_default()
}

fn traefik_protocol(service: &Object, port: Option<&ServicePort>) -> Option<(BackendProtocol, bool)> {
    let is_https =
        |port: &ServicePort| port.port == 443 || port.name.as_ref().is_some_and(|it| it.starts_with("https"));
    match service.meta.annotations.get(TRAEFIK_SCHEME) {
        Some("h2c") => Some((BackendProtocol::H2c, false)),
        Some("https") => Some((BackendProtocol::Http1, true)),
        Some(_) => None,
        None => port.is_some_and(is_https).then_some((BackendProtocol::Http1, true)),
    }
}

fn pem_in(data: &BTreeMap<String, String>, secret: &str, key: &str, label: &str) -> Result<String, String> {
    let text = data.get(key).map_or("", |text| text.trim());
    match pem::blocks(text).is_ok_and(|blocks| blocks.iter().any(|block| block.label == label)) {
        true => Ok(format!("{text}\n")),
        false => Err(format!("the Secret {secret} needs a PEM block {label} in its key {key}")),
    }
}
