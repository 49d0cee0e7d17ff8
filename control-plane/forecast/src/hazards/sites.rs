//! `opens-site`: a path is served with fewer access rules than before, or a new one with fewer than the path above it.

use copepod_api::{
    Patch, Request, RequestAction,
    hazards::{Hazard, HazardKind},
    request::TxnPurpose,
};
use copepod_gateways::access_changes::{OpenedPath, has_same_paths, is_route, opened_paths};

use super::WriteReview;

pub(super) fn opened(review: &WriteReview) -> Vec<Hazard> {
    let requests = review.requests.iter().filter(|it| is_route(&it.target.key()) && !edits_only_rules(review, it));
    let routes = Vec::from_iter(requests.map(|request| request.target.key()));
    let mut paths = opened_paths(review.before, review.after, &routes);

    // A restored path is not new. It was open below its protected parent before.
    if review.requests.iter().any(restores_earlier_state) {
        paths.retain(|path| path.previous_route.is_some());
    }
    paths.into_iter().map(|path| hazard(review, path)).collect()
}

/// Returns the hazard for a user who may not read the route.
pub(super) fn hidden(namespace: &str) -> Hazard {
    let effect = format!("serve a site with fewer access rules in the namespace {namespace}");
    Hazard::new(HazardKind::OpensSite, namespace, effect)
}

/// Returns whether a request is an edit that leaves a route's paths alone. Then it specifies each rule that it removes,
/// unlike a manifest, from which a rule can be missing by accident.
fn edits_only_rules(review: &WriteReview, request: &Request) -> bool {
    let is_edit = matches!(&request.action, RequestAction::Patch { patch } if !matches!(patch, Patch::Apply(_)));
    is_edit && !restores_earlier_state(request) && has_same_paths(review.before, review.after, &request.target.key())
}

fn restores_earlier_state(request: &Request) -> bool {
    matches!(request.options.purpose, Some(TxnPurpose::Undo(_) | TxnPurpose::Rollback(_)))
}

fn hazard(review: &WriteReview, path: OpenedPath) -> Hazard {
    let OpenedPath { route, address, missing, previous_route } = path;
    if !(review.may_read)(&route) {
        return hidden(route.namespace());
    }

    let (reason, fix) = if previous_route.is_some() {
        (
            "it has now",
            "to keep the rule, state it in the labels or manifest of what serves the path, and pass all files",
        )
    } else {
        ("the path above it has", "to protect the new path, repeat the rule in its own labels or manifest")
    };
    Hazard::new(HazardKind::OpensSite, &address, format!("serve {address} without {missing}, which {reason}"))
        .with_fix(fix)
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Revision, Timestamp, User,
        k8s_openapi::api::networking::v1::{Ingress, IngressClass},
    };
    use copepod_registry::{TxnEnv, transact};
    use copepod_store::View;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        hazards::review,
        tests::{cluster, roll},
    };

    const ALLOW_LIST: &str = "nginx.ingress.kubernetes.io/allowlist-source-range";

    fn spec(path: &str) -> Value {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
        json!({"ingressClassName": "copepod", "rules": [{"host": "a.test", "http": {"paths": paths}}]})
    }

    fn apply(name: &str, path: &str, is_guarded: bool) -> Request {
        let annotations = if is_guarded { json!({ALLOW_LIST: "192.0.2.0/24"}) } else { json!({}) };
        let manifest = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": name, "annotations": annotations}, "spec": spec(path),
        });
        let action = RequestAction::Patch { patch: Patch::Apply(manifest) };
        Request::of::<Ingress>(&User::system("admin"), "default", name, "", action)
    }

    fn with(requests: &[Request]) -> View {
        let object = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "copepod"},
            "spec": {"controller": "copepod.io/gateway"},
        });
        let class =
            Request::of::<IngressClass>(&User::system("admin"), "", "copepod", "", RequestAction::Create { object });

        let mut seed = 7;
        let mut env = TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || roll(&mut seed) };
        transact(&cluster(), &[&[class], requests].concat(), &mut env).unwrap().view
    }

    fn ids(view: &View, requests: &[Request], may_read: bool) -> String {
        let hazards = review(view, requests, Timestamp::UNIX_EPOCH, &|_| may_read);
        Vec::from_iter(hazards.iter().map(|hazard| hazard.id.as_str())).join(" ")
    }

    #[test]
    fn only_an_edit_specifies_the_removal_of_a_rule() {
        let view = with(&[apply("web", "/", false), apply("admin", "/admin", true)]);
        let edit = |patch| Request::merge::<Ingress>(&User::system("admin"), "default", "admin", patch);

        assert_eq!(ids(&view, &[apply("admin", "/admin", false)], true), "opens-site:a.test/admin");
        assert_eq!(ids(&view, &[apply("admin", "/admin", false)], false), "opens-site:default");
        assert_eq!(ids(&view, &[edit(json!({"spec": spec("/staff")}))], true), "opens-site:a.test/admin");
        assert_eq!(ids(&view, &[edit(json!({"metadata": {"annotations": {ALLOW_LIST: null}}}))], true), "");
    }

    #[test]
    fn an_open_path_below_a_protected_one_is_a_hazard_only_while_it_is_new() {
        let mut site = [apply("web", "/", true), apply("hook", "/hook", false)];
        assert_eq!(ids(&with(&[]), &site, true), "opens-site:a.test/hook");
        assert_eq!(ids(&with(&site), &site, true), "");

        site.iter_mut().for_each(|request| request.options.purpose = Some(TxnPurpose::Undo(Revision(1))));
        assert_eq!(ids(&with(&[]), &site, true), "");
    }
}
