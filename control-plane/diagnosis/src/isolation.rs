//! Connections between namespaces that an isolated Compose project refuses. Clients see only a timeout.

use copepod_api::{
    Key, Object,
    compose::{SERVICE_LABEL, isolation::is_isolated},
    resource::{PODS, SERVICES},
};
use copepod_controllers::services::compose_isolation::{IsolatedService, refusing_services};
use copepod_problems::{Cause, Finding};

use crate::inquiry::Inquiry;

const RULE: &str = "a Compose project admits only its own namespace, the members of its networks, the nodes, and \
                    clients of its published ports";

/// Reports the Services of other namespaces that refuse a pod or a workload.
pub fn explain_client(inquiry: &mut Inquiry<'_>, client: &Object) {
    let view = inquiry.view;
    let namespace = client.key.namespace();
    if !view.objects(&SERVICES, None).any(|it| it.key.namespace() != namespace && is_isolated(&it.meta.annotations)) {
        return;
    }

    for service in refusing_services(view, client, inquiry.may_read) {
        let message = format!("it has the address {}, to which its connections time out: {RULE}", service.host());
        let cure = if (inquiry.may_read)(&service.service.key) {
            service.advice(view, Some(namespace))
        } else {
            "ask the owners of that service to share an `external` network with this one".to_owned()
        };
        inquiry.findings.push(Finding::new(Cause::NetworkPolicy, client, message).cure(cure));
    }
}

/// Notes the rule for a Service, or for the pod or workload of a Compose service, if another namespace has pods and
/// no problem has been found.
pub fn explain_server(inquiry: &mut Inquiry<'_>, object: &Object) {
    if inquiry.findings.iter().any(|finding| finding.cause != Cause::Remark && finding.past.is_none()) {
        return;
    }

    let view = inquiry.view;
    let namespace = object.key.namespace();
    let name = object.meta.labels.get(SERVICE_LABEL).or((object.key.resource == SERVICES).then(|| object.key.name()));
    let service = name.and_then(|name| inquiry.read(&Key::new(SERVICES, namespace, name)));
    let Some(service) = service.and_then(|service| IsolatedService::of(view, service)) else { return };

    if view.count(&PODS) > view.count_in(&PODS, Some(namespace)) {
        let message = format!("connections from other namespaces to {} time out: {RULE}", service.host());
        let cure = format!("to admit a client, {}", service.advice(view, None));
        inquiry.findings.push(Finding::new(Cause::Remark, object, message).cure(cure));
    }
}
