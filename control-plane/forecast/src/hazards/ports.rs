//! Changes to who can reach a published port.
//!
//! - `closes-port`: a public Compose port becomes private, because its file does not have the address `0.0.0.0`.
//! - `opens-port`: a Compose port becomes public, although no current file says so.
//! - `opens-site`: a new public or private port leads past the access rules of a site.

use std::collections::BTreeSet;

use copepod_api::{
    Gate, Key,
    compose::published_ports::{PortReach, PublishedPort, PublishedRange},
    hazards::{Hazard, HazardKind},
    request::TxnPurpose,
    resource::SERVICES,
};
use copepod_gateways::access_changes::ports::{
    GuardedBackend, NamespacePorts, SiteBypass, concerns_ports, may_concern_ports, was_open,
};

use super::WriteReview;

pub(super) fn find(review: &WriteReview) -> Vec<Hazard> {
    let keys = review.requests.iter().map(|request| request.target.key());
    let keys: Vec<Key> = keys.filter(|key| may_concern_ports(key) && changes_ports(review, key)).collect();

    let mut hazards = Vec::new();
    for namespace in BTreeSet::from_iter(keys.iter().map(Key::namespace)) {
        let [before, after] = [review.before, review.after].map(|view| NamespacePorts::of(view, namespace));
        hazards.extend(of_scopes(review, namespace, &before.of_compose(), &after.of_compose()));

        // A port may also take the place of a site.
        let mut backends = GuardedBackend::all(review.after, namespace);
        backends.extend(GuardedBackend::all(review.before, namespace));
        hazards.extend(after.new_bypasses(&before, &backends).into_iter().map(|it| of_bypass(review, it)));
    }
    hazards
}

fn changes_ports(review: &WriteReview, key: &Key) -> bool {
    let versions = [review.before, review.after].map(|view| view.object(key));
    let is_unchanged = matches!(versions, [Some(before), Some(after)] if std::sync::Arc::ptr_eq(before, after));
    !is_unchanged && versions.into_iter().flatten().any(|object| concerns_ports(key, &object.to_value()))
}

fn of_scopes(review: &WriteReview, namespace: &str, before: &[PublishedPort], after: &[PublishedPort]) -> Vec<Hazard> {
    let purpose = review.requests.first().and_then(|request| request.options.purpose.as_ref());
    let is_undo = matches!(purpose, Some(TxnPurpose::Undo(_)));
    let restores = is_undo || matches!(purpose, Some(TxnPurpose::Rollback(_)));
    let has_scopes = review.before.level() >= Gate::PrivatePorts.level();

    let stays_open =
        |port: &PublishedPort| after.iter().any(|it| it.service == port.service && it.is_same(port) && it.is_open());

    // An undo specifies the change that published a port.
    let is_closed = |port: &&PublishedPort| {
        !is_undo && port.reach() == PortReach::Private && was_open(port, before, after) && !stays_open(port)
    };
    // A client of 0.5.0 declares no scopes, and neither do the manifests that it has converted.
    let is_opened = |port: &&PublishedPort| {
        port.is_open() && !was_open(port, before, after) && (restores || has_scopes && port.is_unconfirmed())
    };
    let closed = Vec::from_iter(after.iter().filter(is_closed).cloned());
    let opened = Vec::from_iter(after.iter().filter(is_opened).cloned());

    let mut hazards = Vec::new();
    for range in PublishedRange::all(&closed) {
        let effect = format!("close {} of {} to the Internet", range.describe(), range.first.service);
        let fix = format!("to keep it public, {}{}", range.publishing_edit(), if restores { " and apply" } else { "" });
        hazards.push(hazard(review, namespace, HazardKind::ClosesPort, range, effect).with_fix(fix));
    }
    for range in PublishedRange::all(&opened) {
        let effect = format!("open {} of {} to the Internet", range.describe(), range.first.service);
        let fix = "apply the Compose file instead, which says whether the port is public";
        hazards.push(hazard(review, namespace, HazardKind::OpensPort, range, effect).with_fix(fix));
    }
    hazards
}

fn hazard(review: &WriteReview, namespace: &str, kind: HazardKind, range: PublishedRange, effect: String) -> Hazard {
    if !(review.may_read)(&Key::new(SERVICES, namespace, range.first.declared_by.as_str())) {
        return Hazard::new(kind, namespace, format!("change who can reach a port in the namespace {namespace}"));
    }
    Hazard::new(kind, format_args!("{namespace}/{}:{}", range.first.service, range.label()), effect)
}

fn of_bypass(review: &WriteReview, SiteBypass { backend, port }: SiteBypass) -> Hazard {
    if !(review.may_read)(&backend.route) {
        return super::sites::hidden(backend.route.namespace());
    }

    // The node port of a new Service is not final during a review.
    let range = PublishedRange { first: &port, last: &port };
    let address = &backend.address;
    let effect = format!("serve {address} without its access rules, by publishing port {}", range.label());
    Hazard::new(HazardKind::OpensSite, address, effect)
        .with_fix("to keep the site protected, do not publish its port; the gateway needs only a ClusterIP Service")
}
