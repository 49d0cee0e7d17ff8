//! The symptoms of certificates: those of sites that are not issued, expire or are invalid, and the cluster's CA.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, Key, Object, Timestamp,
    certificates::ServerCertificate,
    k8s_openapi::api::core::v1::ConfigMap,
    resource::INGRESSES,
    time::{SignedDuration, rfc3339},
};
use copepod_controllers::services::certificates::{CertificateOrder, watch};
use copepod_gateways::ingress_reports::is_unreachable;
use copepod_problems::{AlertRule, AlertSeverity, FindingSubject};
use copepod_store::View;

use super::Symptom;

/// How long a new site may wait for its DNS records and its first certificate.
const FIRST_CERTIFICATE_MAX: SignedDuration = SignedDuration::from_mins(10);

/// The site has no certificate that browsers trust.
const NOT_TRUSTED: AlertRule = AlertRule { severity: AlertSeverity::Critical, ..AlertRule::CERTIFICATE };

/// Returns a symptom for each site whose first order or renewal has failed.
pub(super) fn order_symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let failed = CertificateOrder::all(view).into_iter().filter(|(_, order)| order.refusal.is_some());
    let failed: BTreeMap<Key, CertificateOrder> = failed.map(|(_, order)| (order.target(), order)).collect_map();
    if failed.is_empty() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for site in sites(view).filter(|site| failed.keys().any(|secret| secret.namespace() == site.key.namespace())) {
        let orders = watch::served_secrets(view, &site.key).filter_map(|secret| failed.get(&secret));
        let symptoms = orders.map(|order| failed_order(view, site, order, now));
        found.extend(symptoms.min_by_key(|symptom| symptom.rule != NOT_TRUSTED));
    }
    found
}

/// Apart from `symptoms`, because checking keys is too costly to repeat as often.
pub fn certificate_symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    // A failed order is the cause of an expiry, and a site has only one alert of this name.
    let reported: Vec<Key> = order_symptoms(view, now).into_iter().map(|symptom| symptom.source).collect();
    let others = sites(view).filter(|site| !reported.contains(&site.key));

    others.filter_map(|site| faulty_certificate(view, site, now)).chain(expiring_ca(view, now)).collect()
}

fn sites(view: &View) -> impl Iterator<Item = &Object> {
    let objects = (watch::CONTROLLER.all)(view).into_iter().filter_map(|key| view.object(&key));
    objects.map(|object| &**object).filter(|object| !object.meta.is_terminating())
}

fn is_new(site: &Object, now: Timestamp) -> bool {
    site.meta.creation_timestamp.is_some_and(|created| now.duration_since(created) < FIRST_CERTIFICATE_MAX)
}

fn failed_order(view: &View, site: &Object, order: &CertificateOrder, now: Timestamp) -> Symptom {
    let end = watch::end_of_ordered(view, &order.target()).filter(|end| now < *end);
    let effect = match end {
        Some(end) => format!("its certificate expires at {}, and ordering a new one has failed", rfc3339(end)),
        None => "browsers do not trust its certificate, because the order has failed".to_owned(),
    };
    let rule = if end.is_some() || is_new(site, now) { AlertRule::CERTIFICATE } else { NOT_TRUSTED };

    let object = FindingSubject::of(site);
    let fix = format!(
        "fix what the CA reports; the order is retried automatically, and `copepod why {object} -n {}` shows when",
        object.namespace
    );
    Symptom::new(rule, object, format!("{effect}: {}", order.state()), &fix)
}

fn faulty_certificate(view: &View, site: &Object, now: Timestamp) -> Option<Symptom> {
    let mut reasons = (watch::CONTROLLER.reconcile)(view, &site.key, now).reasons;

    // An Ingress whose hosts belong to others gets no certificate, and is reported as not served.
    if site.key.resource == INGRESSES && !is_new(site, now) && !is_unreachable(view, site) {
        let missing = watch::served_secrets(view, &site.key).filter(|secret| view.object(secret).is_none());
        reasons.extend(
            missing.map(|secret| format!("browsers do not trust it, because there is no Secret {}", secret.name())),
        );
    }
    if reasons.is_empty() {
        return None;
    }

    let object = FindingSubject::of(site);
    let fix = format!(
        "replace the certificate, or run `copepod why {object} -n {}` to see why it is not issued or renewed",
        object.namespace
    );
    Some(Symptom::new(AlertRule::CERTIFICATE, object, reasons.join("; "), &fix))
}

fn expiring_ca(view: &View, now: Timestamp) -> Option<Symptom> {
    let map = view.get::<ConfigMap>("kube-system", "kube-root-ca.crt")?;
    let end = ServerCertificate::read(map.data.as_ref()?.get("ca.crt")?).ok()?.not_after;
    let message = format!("the cluster's CA expires at {}", rfc3339(end));
    let cure = "run `copepod ca rotate` before then; afterwards no node or client can connect";
    let is_near = end.duration_since(now) < SignedDuration::from_hours(90 * 24);
    is_near.then(|| Symptom::new(AlertRule::CA_EXPIRING, FindingSubject::of(map.object()), message, cure))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        AlertLedger, symptoms,
        tests::{at, gateway_class, object},
    };

    const DAY: i64 = 24 * 3600;

    fn site(others: Vec<Object>) -> View {
        let tls = json!([{"hosts": ["shop.test"], "secretName": "tls"}]);
        let spec = json!({"ingressClassName": "copepod", "tls": tls, "rules": [{"host": "shop.test"}]});
        let ingress = json!({"metadata": {"creationTimestamp": at(0)}, "spec": spec});

        let objects = [gateway_class(), object("Ingress.networking.k8s.io", "web", ingress)];
        View::restore(copepod_api::Revision(1), at(0), objects.into_iter().chain(others))
    }

    fn order(refusal: Option<&str>) -> Object {
        let order = json!({"namespace": "shop", "secret": "tls", "directory": "https://ca.test", "refusal": refusal});
        let annotations = json!({"copepod.io/acme-order": order.to_string()});
        object("Secret", "order", json!({"metadata": {"namespace": "kube-system", "annotations": annotations}}))
    }

    #[test]
    fn a_failed_first_order_becomes_critical_when_the_site_is_no_longer_new() {
        assert_eq!(symptoms(&site(vec![order(None)]), at(DAY)), []);

        let view = site(vec![order(Some("NXDOMAIN"))]);
        let mut ledger = AlertLedger::default();
        let mut severities = Vec::new();
        for second in [0, 60, 600] {
            let found = [certificate_symptoms(&view, at(second)), symptoms(&view, at(second))].concat();
            ledger.observe(&view, &found, at(second));
            severities.extend(ledger.alerts.iter().map(|alert| alert.severity));
        }

        assert_eq!(severities, [AlertSeverity::Warning, AlertSeverity::Critical]);
        assert_eq!(ledger.alerts[0].name, "CertificateProblem");
        assert!(ledger.alerts[0].message.ends_with("https://ca.test: NXDOMAIN"), "{:?}", ledger.alerts);
    }

    #[test]
    fn a_failed_renewal_is_a_warning_until_the_certificate_expires() {
        let made = json!({
            "hosts": [], "issuer": "https://ca.test", "renewal": at(60 * DAY), "end": at(90 * DAY), "content": "",
        });
        let secret = json!({"metadata": {"annotations": {"copepod.io/certificate": made.to_string()}}});
        let view = site(vec![order(Some("NXDOMAIN")), object("Secret", "tls", secret)]);

        for (day, severity) in [(60, AlertSeverity::Warning), (90, AlertSeverity::Critical)] {
            let found = [certificate_symptoms(&view, at(day * DAY)), symptoms(&view, at(day * DAY))].concat();
            assert_eq!(found.iter().map(|symptom| symptom.rule.severity).collect::<Vec<_>>(), [severity]);
        }
    }

    #[test]
    fn a_secret_that_nobody_creates_is_reported_when_the_site_is_no_longer_new() {
        assert_eq!(certificate_symptoms(&site(Vec::new()), at(599)), []);

        let (message, _) = certificate_symptoms(&site(Vec::new()), at(600)).remove(0).text.unwrap();
        assert!(message.ends_with("there is no Secret tls"), "{message}");
    }
}
