//! `downtime`: the apply that isolates a running Compose project cuts off a workload of another namespace.
//!
//! Established connections continue, so that workload would fail at some later time, when it connects again.

use std::collections::BTreeSet;

use copepod_api::{
    Key,
    compose::isolation::is_isolated,
    hazards::{Hazard, HazardKind},
    json::at,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, SERVICES, STATEFUL_SETS},
};
use copepod_controllers::services::compose_isolation::refusing_services;
use copepod_store::View;

use super::WriteReview;

pub(super) fn cut_off_clients(review: &WriteReview) -> Vec<Hazard> {
    let mark = |view: &View, key: &Key| view.object(key).map(|service| is_isolated(&service.meta.annotations));
    let keys = review.requests.iter().map(|request| request.target.key()).filter(|key| key.resource == SERVICES);
    let closed: BTreeSet<Key> =
        keys.filter(|key| mark(review.before, key) == Some(false) && mark(review.after, key) == Some(true)).collect();
    if closed.is_empty() {
        return Vec::new();
    }

    let view = review.after;
    let mut hazards = Vec::new();
    for resource in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS] {
        for client in view.objects(&resource, None).filter(|it| *at(&it.to_value(), "spec.replicas") != 0) {
            let services = refusing_services(view, client, &|_| true);
            let Some(service) = services.iter().find(|it| closed.contains(&it.service.key)) else { continue };

            let (namespace, host) = (client.key.namespace(), service.host());
            let effect = format!(
                "cut off {} in the namespace {namespace}, which has the address {host}, because a project now admits \
                 only its own namespace and the members of its networks",
                client.key.name()
            );
            let fix = format!("to keep the connection, {}", service.advice(view, Some(namespace)));
            let hidden = format!("close {host} to a workload that has this address");
            hazards.push(review.hazard_to(&client.key, HazardKind::Downtime, effect, Some(fix), &hidden));
        }
    }
    hazards
}
