//! Judges each endpoint of a Service. One ready pod that does not listen fails its share of all connections.
//!
//! A pod shows this by declaring other ports than its siblings, or by refusing a connection from its node. The caller
//! makes those connections, to the ports from `ports_to_check`.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, LabelSelector, Object,
    k8s_openapi::{
        api::core::v1::{ContainerPort, Pod, Service, ServicePort},
        apimachinery::pkg::util::intstr::IntOrString,
    },
    port_claims::protocol,
    resource::{PODS, SERVICES},
};
use copepod_problems::{Cause, ContainerLogChoice, Finding};
use copepod_store::View;

use crate::{
    inquiry::Inquiry,
    terms::{in_own_terms, is_of_compose},
    walk::{self, WalkPart},
};

/// How many pods of one Service are judged.
const JUDGED_MAX: usize = 50;

/// How many pods are reported for one port.
const REPORTED_MAX: usize = 3;

/// A TCP port at the address of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodPort {
    pub pod: Key,
    pub port: u16,
}

/// Whether each port has accepted a connection, or the node's reason why not. A port that is missing was not tried.
pub type PortChecks = BTreeMap<PodPort, Result<(), String>>;

/// Returns the ports of the ready pods that `explain` judges.
pub fn ports_to_check(view: &View, start: &Object, parts: &[WalkPart<'_>]) -> BTreeSet<PodPort> {
    let mut found = BTreeSet::new();
    for service in JudgedService::all(view, start, parts) {
        for port in &service.ports {
            found.extend(service.pods.iter().filter_map(|endpoint| endpoint.tcp_port(port)));
        }
    }
    found
}

/// Judges the endpoints of the Services on a walk, and of those that select the pods of its start.
pub fn explain(inquiry: &mut Inquiry<'_>, start: &Object, parts: &[WalkPart<'_>], checks: &PortChecks) {
    if !inquiry.may_list(&PODS, start.key.namespace()) {
        return;
    }

    for service in JudgedService::all(inquiry.view, start, parts) {
        if (inquiry.may_read)(&service.object.key) {
            inquiry.findings.extend(service.ports.iter().flat_map(|port| service.judge(port, checks)));
        }
    }
}

/// The ports that a pod declares for the protocol of a Service's port.
pub fn declared<'a>(pod: &'a Pod, port: &ServicePort) -> Vec<&'a ContainerPort> {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports.filter(|own| own.protocol == port.protocol).collect()
}

pub fn target_of(port: &ServicePort) -> IntOrString {
    port.target_port.clone().unwrap_or(IntOrString::Int(port.port))
}

/// Whether a number or a name means this port of a container.
pub fn means(target: &IntOrString, port: &ContainerPort) -> bool {
    match target {
        IntOrString::Int(number) => port.container_port == *number,
        IntOrString::String(name) => port.name.as_ref() == Some(name),
    }
}

struct JudgedService<'a> {
    object: &'a Object,
    ports: Vec<ServicePort>,
    /// Its ready pods.
    pods: Vec<ReadyPod<'a>>,
    /// Whether it is meant to have clients. A Compose worker often inherits `expose`, but does not listen.
    has_clients: bool,
}

struct ReadyPod<'a> {
    object: &'a Object,
    pod: Pod,
}

impl<'a> JudgedService<'a> {
    fn all(view: &'a View, start: &'a Object, parts: &[WalkPart<'_>]) -> Vec<JudgedService<'a>> {
        let namespace = start.key.namespace();
        if parts.iter().all(|part| part.pods.is_empty()) {
            return Vec::new();
        }
        let own_pods = parts.iter().find(|part| part.object.key == start.key).map_or(&[][..], |part| &part.pods);
        let pods = || view.objects(&PODS, Some(namespace));

        let mut services = Vec::new();
        for object in view.objects(&SERVICES, Some(namespace)) {
            let is_on_walk = parts.iter().any(|part| part.object.key == object.key);
            if !is_on_walk && own_pods.is_empty() {
                continue;
            }
            let Some(spec) = object.decoded::<Service>().ok().and_then(|service| service.spec) else { continue };
            let Some(labels) = spec.selector.filter(|labels| !labels.is_empty()) else { continue };
            let selector = LabelSelector::from_map(&labels);
            if !is_on_walk && !own_pods.iter().any(|pod| selector.matches(&pod.meta.labels)) {
                continue;
            }

            let ready = pods().filter(|it| selector.matches(&it.meta.labels) && it.facts().is_ready);
            let ready = ready.filter(|it| !it.meta.is_terminating()).take(JUDGED_MAX);
            let is_dependency = |pod: &Object| walk::dependencies(pod).any(|(name, _)| name == object.key.name());
            services.push(JudgedService {
                object,
                ports: spec.ports.unwrap_or_default(),
                pods: ready.filter_map(|object| Some(ReadyPod { object, pod: object.decoded().ok()? })).collect(),
                has_clients: is_on_walk || !is_of_compose(object) || pods().any(|pod| is_dependency(pod)),
            });
        }
        services
    }

    fn judge(&self, port: &ServicePort, checks: &PortChecks) -> Vec<Finding> {
        let outcome = |pod: &ReadyPod<'_>, port: &ServicePort| checks.get(&pod.tcp_port(port)?);
        let is_served = |port: &ServicePort| self.pods.iter().any(|pod| outcome(pod, port) == Some(&Ok(())));

        let mut findings = Vec::new();
        for pod in self.pods.iter().filter(|pod| outcome(pod, port) != Some(&Ok(()))) {
            if let Some(finding) = self.stranger(pod, port) {
                findings.push(finding);
            } else if let Some(Err(reason)) = outcome(pod, port) {
                if is_served(port) {
                    findings.push(pod.lone_refusal(reason));
                } else {
                    // A port that no pod uses is harmless if the Service works on another one.
                    let is_dead = self.has_clients && !self.ports.iter().any(is_served);
                    findings.push(self.general_refusal(pod, port, reason, is_dead));
                    break;
                }
            }
        }
        findings.truncate(REPORTED_MAX);
        findings
    }

    /// The finding for a pod that declares only other ports, while another pod declares the target. A port name that
    /// a pod does not have makes it no endpoint.
    fn stranger(&self, pod: &ReadyPod<'_>, port: &ServicePort) -> Option<Finding> {
        let target = target_of(port);
        let IntOrString::Int(number) = target else { return None };
        let has_target = |it: &ReadyPod<'_>| declared(&it.pod, port).iter().any(|own| means(&target, own));
        let own: Vec<String> = declared(&pod.pod, port).iter().map(|own| own.container_port.to_string()).collect();
        if own.is_empty() || has_target(pod) || !self.pods.iter().any(has_target) {
            return None;
        }

        let message = format!(
            "it sends a share of its connections to port {number} of pod {}, which declares only {}",
            pod.object.key.name(),
            own.join(", ")
        );
        let cure = "add a label to spec.selector that only the intended pods have";
        Some(Finding::new(Cause::TargetPort, self.object, message).cure(cure))
    }

    /// The finding for a port on which no pod accepts connections.
    fn general_refusal(&self, pod: &ReadyPod<'_>, port: &ServicePort, reason: &str, is_dead: bool) -> Finding {
        let number = pod.tcp_port(port).map_or(0, |target| target.port);
        let message =
            format!("no pod of Service {} accepts connections on port {number}: {reason}", self.object.key.name());
        if !is_dead {
            return Finding::new(Cause::Remark, self.object, message);
        }

        let key = in_own_terms(self.object, "targetPort", "`expose` or `ports`");
        let cure = format!(
            "the application must listen on 0.0.0.0:{number}, or {key} must specify its port; if it has stopped \
             listening, {}",
            pod.replacement()
        );
        pod.finding(message).cure(cure)
    }
}

impl ReadyPod<'_> {
    fn tcp_port(&self, port: &ServicePort) -> Option<PodPort> {
        let number = match target_of(port) {
            IntOrString::Int(number) => number,
            name => declared(&self.pod, port).into_iter().find(|own| means(&name, own))?.container_port,
        };
        let is_tcp = protocol(port.protocol.as_deref()) == "TCP";
        Some(PodPort { pod: self.object.key.clone(), port: u16::try_from(number).ok().filter(|_| is_tcp)? })
    }

    /// The finding for a pod that refuses what other pods accept.
    fn lone_refusal(&self, reason: &str) -> Finding {
        let check = in_own_terms(self.object, "a readinessProbe", "a `healthcheck`");
        let message =
            format!("it is ready, but refuses the connections that other pods of its Service accept: {reason}");
        self.finding(message)
            .cure(format!("{}; with {check} of that port, such a pod gets no traffic", self.replacement()))
    }

    fn finding(&self, message: String) -> Finding {
        let container = self.pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|it| it.name.clone());
        let log = Some(ContainerLogChoice::Current);
        Finding { container, log, ..Finding::new(Cause::TargetPort, self.object, message) }
    }

    fn replacement(&self) -> String {
        let key = &self.object.key;
        match self.object.meta.controller() {
            Some(_) => format!("replace the pod with `copepod delete pod {} -n {}`", key.name(), key.namespace()),
            None => "delete the pod and create it again".to_owned(),
        }
    }
}
