//! Refuses a Compose apply that asks for a port that something else has.
//!
//! Such an apply would give up the service's previous ports and get no new ones. It is not a hazard, because accepting
//! it would not free the port. Manifests keep Kubernetes' behaviour: their Services wait. A conflict that an object
//! already had is not refused, because it would block unrelated changes, such as adding a password.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, Status, StatusResult,
    compose::PROJECT_LABEL,
    request::{TxnPurpose, refusals::combine_refusals},
    resource::{INGRESSES, SERVICES},
};
use copepod_controllers::services::{ingress, load_balancer};
use copepod_store::View;

/// Fails with one refusal for each changed Service or Ingress. `after` has all requests applied.
pub(super) fn check(
    before: &View,
    after: &View,
    requests: &[Request],
    unchanged: &BTreeSet<Key>,
    restored: &BTreeSet<Key>,
) -> StatusResult<()> {
    let refusals = requests.iter().enumerate().filter_map(|(index, request)| {
        let key = request.target.key();
        let is_applied = matches!(request.options.purpose, Some(TxnPurpose::Apply(_))) && !unchanged.contains(&key);
        let meta = &after.object(&key).filter(|_| is_applied)?.meta;

        // A backup may be restored beside the project that it was made of.
        if !meta.labels.contains_key(PROJECT_LABEL) || restored.contains(&key) {
            return None;
        }
        Some((index, Status::new(422, "PortTaken", new_obstacle(before, after, &key)?)))
    });
    combine_refusals(refusals.collect())
}

fn new_obstacle(before: &View, after: &View, key: &Key) -> Option<String> {
    if key.resource == INGRESSES {
        return ingress::unavailable_port(after, key).filter(|_| ingress::unavailable_port(before, key).is_none());
    }
    if key.resource != SERVICES {
        return None;
    }

    let taken = load_balancer::newly_unavailable_ports(before, after, key).join("; ");
    let fix = "publish another port, or replace the port of a web service with `x-copepod: {host: NAME}`";
    (!taken.is_empty()).then(|| format!("{taken}; {fix}"))
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Patch, RequestAction, Timestamp, User,
        k8s_openapi::api::{
            core::v1::Service,
            networking::v1::{Ingress, IngressClass},
        },
        request::refusals::split_refusals,
    };
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        hazards::{dice, fork_with, review_changes},
        tests::cluster,
    };

    fn applied(mut request: Request) -> Request {
        request.options.purpose = Some(TxnPurpose::Apply("".into()));
        request
    }

    fn manifest(version: &str, kind: &str, name: &str, spec: Value) -> RequestAction {
        let labels = if name == "manifest" { json!({}) } else { json!({PROJECT_LABEL: "shop"}) };
        let metadata = json!({"name": name, "labels": labels});
        let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
        RequestAction::Patch { patch: Patch::Apply(object) }
    }

    fn service(name: &str, ports: &[u16]) -> Request {
        let ports = Vec::from_iter(ports.iter().map(|port| json!({"name": format!("tcp-{port}"), "port": port})));
        let action = manifest("v1", "Service", name, json!({"type": "LoadBalancer", "ports": ports}));
        applied(Request::of::<Service>(&User::system("admin"), "default", name, "", action))
    }

    fn site() -> Request {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let spec = json!({"ingressClassName": "copepod", "defaultBackend": backend});
        let action = manifest("networking.k8s.io/v1", "Ingress", "web", spec);
        applied(Request::of::<Ingress>(&User::system("admin"), "default", "web", "", action))
    }

    /// Returns a cluster in which the Service `old` holds the ports 80, 8090 and 8095.
    fn running() -> View {
        let admin = User::system("admin");
        let class =
            manifest("networking.k8s.io/v1", "IngressClass", "copepod", json!({"controller": "copepod.io/gateway"}));
        let held = json!({
            "type": "copepod.io/PortsHeld", "status": "True", "reason": "NodeAddresses",
            "message": "80/TCP, 8090/TCP, 8095/TCP", "lastTransitionTime": "1970-01-01T00:00:00Z",
        });
        let status = json!({"status": {"conditions": [held], "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        let requests = [
            applied(Request::of::<IngressClass>(&admin, "", "copepod", "", class)),
            service("old", &[80, 8090, 8095]),
            Request::of::<Service>(
                &admin,
                "default",
                "old",
                "status",
                RequestAction::Patch { patch: Patch::Merge(status) },
            ),
        ];

        let view = cluster();
        fork_with(&view, &requests, Timestamp::UNIX_EPOCH, &mut dice(&view)).view
    }

    fn refusals(requests: &[Request]) -> Vec<String> {
        refusals_in(&running(), requests)
    }

    fn refusals_in(view: &View, requests: &[Request]) -> Vec<String> {
        let outcome =
            review_changes(view, requests, &BTreeSet::new(), &BTreeSet::new(), Timestamp::UNIX_EPOCH, &|_| true);
        let all = outcome.err().map(|status| split_refusals(&status)).unwrap_or_default();
        all.iter().map(|(index, status)| format!("{index}: {}", status.message())).collect()
    }

    #[test]
    fn every_port_that_an_apply_cannot_get_is_listed() {
        let found = refusals(&[service("free", &[9000]), service("new", &[22, 8090, 8095, 9001]), site()]);

        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("1: port 22/TCP is reserved"), "{found:?}");
        assert!(
            found[0].contains("port 8090/TCP, 8095/TCP of the nodes is in use by Service default/old"),
            "{found:?}"
        );
        assert!(found[1].starts_with("2: port 80 of the nodes routes to Service default/old"), "{found:?}");
    }

    #[test]
    fn a_port_can_move_within_an_apply_and_a_manifest_can_wait() {
        assert_eq!(refusals(&[service("old", &[8095]), service("new", &[8090]), site()]), [""; 0]);
        assert_eq!(refusals(&[service("manifest", &[8090])]), [""; 0]);
    }

    #[test]
    fn only_a_new_conflict_is_refused() {
        let view = running();
        let waiting = [service("late", &[8090]), site()];
        let view = fork_with(&view, &waiting, Timestamp::UNIX_EPOCH, &mut dice(&view)).view;

        assert_eq!(refusals_in(&view, &[service("late", &[8090, 9000]), site()]), [""; 0]);

        let found = refusals_in(&view, &[service("late", &[8090, 8095])]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("0: port 8095/TCP of the nodes is in use"), "{found:?}");
    }

    #[test]
    fn a_project_from_a_backup_can_wait() {
        let requests = [service("copy", &[8090]), site()];
        assert_eq!(refusals(&requests).len(), 2);

        let restored = BTreeSet::from_iter(requests.iter().map(|request| request.target.key()));
        let outcome =
            review_changes(&running(), &requests, &BTreeSet::new(), &restored, Timestamp::UNIX_EPOCH, &|_| true);
        assert!(outcome.is_ok());
    }
}
