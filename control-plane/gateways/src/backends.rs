//! The services that routes lead to, and how their pods are spoken to.

use copepod_api::{
    Key, Object,
    k8s_openapi::api::core::v1::{Service, ServicePort},
};
use copepod_routes::{BackendProtocol, BackendTarget, BackendTls};
use copepod_store::View;

use crate::{
    autoscaled::autoscalers_of,
    objects::{self, BACKEND_TLS_POLICIES, BackendReference, BackendTlsPolicy, BackendTlsPolicySpec},
    references::{self, AuthorityReasons, GatewayFault, Referrer},
};

/// A port of a service as nodes are told it, with the name by which actions refer to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedTarget {
    pub name: String,
    pub target: BackendTarget,
}

const POLICY_AUTHORITIES: AuthorityReasons =
    AuthorityReasons { wrong_kind: "InvalidKind", invalid: "InvalidCACertificateRef" };

/// What a route says about its backends.
#[derive(Clone, Copy, Debug)]
pub struct BackendContext<'a> {
    pub view: &'a View,
    pub from: Referrer<'a>,
    /// `UDP` for UDPRoutes.
    pub protocol: &'a str,
    /// Pods speak HTTP/2 whatever their service says.
    pub is_grpc: bool,
    /// The Secret with the certificate that the Gateway shows pods.
    pub client_certificate: Option<&'a Key>,
}

impl BackendContext<'_> {
    /// The service that a reference leads to.
    pub fn resolve(&self, reference: &BackendReference) -> Result<NamedTarget, GatewayFault> {
        let group = reference.group.as_deref().unwrap_or_default();
        let kind = reference.kind.as_deref().unwrap_or("Service");
        if !group.is_empty() || kind != "Service" {
            return Err(GatewayFault::new("InvalidKind", format!("unsupported backend kind {kind}; use a Service")));
        }
        let namespace = reference.namespace.as_deref().unwrap_or(self.from.namespace);
        let name = &reference.name;
        if !references::is_permitted(self.view, self.from, group, kind, namespace, name) {
            let message =
                format!("no ReferenceGrant in the namespace {namespace} permits a reference to its Service {name}");
            return Err(GatewayFault::new("RefNotPermitted", message));
        }
        let missing = |message: String| GatewayFault::new("BackendNotFound", message);
        let service = self.view.get::<Service>(namespace, name);
        let service = service.ok_or_else(|| missing(format!("there is no Service {namespace}/{name}")))?;
        let Some(number) = reference.port else {
            return Err(missing(format!("the backendRef to the Service {name} has no port")));
        };
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let mut ports = ports.filter(|port| port.port == i32::from(number)).peekable();
        if ports.peek().is_none() {
            return Err(missing(format!("the Service {namespace}/{name} has no port {number}")));
        }
        let port = ports.find(|port| port.protocol.as_deref().unwrap_or("TCP") == self.protocol).ok_or_else(|| {
            GatewayFault::new(
                "UnsupportedProtocol",
                format!("port {number} of the Service {namespace}/{name} does not use the protocol {}", self.protocol),
            )
        })?;
        self.target(service.object(), number, port)
    }

    pub fn target(&self, service: &Object, number: u16, port: &ServicePort) -> Result<NamedTarget, GatewayFault> {
        let (namespace, name) = (service.key.namespace(), service.key.name());
        if self.view.is_rehearsal() && service.value()["spec"]["selector"].as_object().is_none_or(|it| it.is_empty()) {
            let message =
                format!("the Service {namespace}/{name} has no selector, so it may lead out of this rehearsal");
            return Err(GatewayFault::new("RefNotPermitted", message));
        }

        let said = port.app_protocol.as_deref().unwrap_or_default();
        let is_http2 = self.is_grpc || ["kubernetes.io/h2c", "h2c", "grpc"].contains(&said);
        let protocol = if is_http2 { BackendProtocol::H2c } else { BackendProtocol::Http1 };
        let mut tls = self.policy(service, port)?;
        let mut backend = format!("{namespace}/{name}:{number}");
        let is_udp = self.protocol == "UDP";
        if self.is_grpc || is_udp {
            backend.push_str(if is_udp { "+udp" } else { "+grpc" });
        }
        if let (Some(tls), Some(certificate)) = (&mut tls, self.client_certificate) {
            tls.client_certificate = Some(secret_name(certificate));
            backend = format!("{backend}+{}", secret_name(certificate));
        }
        let target = BackendTarget {
            namespace: namespace.to_owned(),
            service: name.to_owned(),
            port: number,
            is_udp,
            is_autoscaled: !autoscalers_of(self.view, namespace, name).is_empty(),
            protocol,
            tls,
            ..BackendTarget::default()
        };
        Ok(NamedTarget { name: backend, target })
    }

    /// How pods are spoken to with TLS, as a BackendTLSPolicy says it.
    fn policy(&self, service: &Object, port: &ServicePort) -> Result<Option<BackendTls>, GatewayFault> {
        let port_name = port.name.as_deref().unwrap_or_default();
        let Some(policy) = policy_of(self.view, service.key.namespace(), service.key.name(), port_name) else {
            return Ok(None);
        };
        backend_tls(self.view, service.key.namespace(), &objects::read::<BackendTlsPolicy>(policy).spec).map(Some)
    }
}

/// A Secret as nodes name it.
pub fn secret_name(key: &Key) -> String {
    format!("{}/{}", key.namespace(), key.name())
}

/// What the pods of a policy's services have to show.
pub fn backend_tls(view: &View, namespace: &str, policy: &BackendTlsPolicySpec) -> Result<BackendTls, GatewayFault> {
    let validation = &policy.validation;
    let from = Referrer { kind: "BackendTLSPolicy", namespace };
    let (authorities, faults) = references::authorities(view, from, &validation.authorities, &POLICY_AUTHORITIES);
    let is_system = validation.well_known_authorities.as_deref() == Some("System");
    if authorities.is_empty() && !is_system {
        let nothing = || GatewayFault::new("InvalidCACertificateRef", "the policy specifies no CA certificate");
        return Err(faults.into_iter().next().unwrap_or_else(nothing));
    }
    let names = validation.subject_alt_names.iter().filter_map(|name| name.hostname.clone().or(name.uri.clone()));
    Ok(BackendTls {
        hostname: validation.hostname.clone(),
        authorities,
        names: names.filter(|name| !name.is_empty()).collect(),
        ..BackendTls::default()
    })
}

/// The policy for a port of a service: the oldest that names the port, or else the oldest that names none.
pub fn policy_of<'a>(view: &'a View, namespace: &'a str, service: &str, port: &str) -> Option<&'a Object> {
    let policies = view.objects(&BACKEND_TLS_POLICIES, Some(namespace)).filter(|policy| !policy.meta.is_terminating());
    let mut found: Vec<(bool, &Object)> = Vec::new();
    for policy in policies {
        let own = objects::read::<BackendTlsPolicy>(policy);
        let targets = own.spec.target_refs.iter().filter(|target| {
            target.group.as_deref().unwrap_or_default().is_empty()
                && target.kind.as_deref() == Some("Service")
                && target.name == service
        });
        let sections = targets.map(|target| target.section_name.as_deref().filter(|name| !name.is_empty()));
        let fits = sections.filter(|section| section.is_none_or(|section| section == port));
        found.extend(fits.map(|section| (section.is_none(), &**policy)));
    }
    found.sort_by_key(|(is_general, policy)| (*is_general, policy.meta.creation_timestamp, policy.key.clone()));
    found.first().map(|(_, policy)| *policy)
}

/// As nodes name them.
pub fn certificate_names(certificates: &[Key]) -> Vec<String> {
    certificates.iter().map(secret_name).collect()
}
