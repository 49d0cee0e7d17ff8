//! Tells whoever wonders why a port does not answer that it is private.

use copepod_api::{
    Object,
    compose::{
        pod_template,
        published_ports::{PortReach, PublishedPort, PublishedRange},
    },
    resource::SERVICES,
};
use copepod_problems::{Cause, Finding};

use crate::{inquiry::Inquiry, terms::is_of_compose};

/// How many ranges of one object are shown.
const SHOWN_MAX: usize = 20;

/// Explains the private ports of a Service, a workload or a pod.
pub fn explain<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) {
    if !is_of_compose(object) {
        return;
    }

    let value = object.to_value();
    let services = inquiry.list(&SERVICES, object.key.namespace());
    let services = Vec::from_iter(services.into_iter().map(Object::to_value));
    let mut ports = match &*object.key.resource.plural {
        "services" => PublishedPort::of_service(&value),
        "pods" => PublishedPort::of_template(&value, &services),
        _ => PublishedPort::of_template(pod_template(&value), &services),
    };
    ports.retain(|port| port.reach() == PortReach::Private);

    for range in PublishedRange::all(&ports).take(SHOWN_MAX) {
        let message = format!("{} is for private networks only, and does not answer the Internet", range.describe());
        let cure = format!(
            "to let anybody connect, whatever the machine's firewall says, {}, and apply the file",
            range.publishing_edit()
        );
        inquiry.findings.push(Finding::new(Cause::Remark, object, message).cure(cure));
    }
}
