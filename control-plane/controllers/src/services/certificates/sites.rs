//! Reports on the certificates of one Ingress, and retries its orders, for users who cannot read kube-system.

use copepod_api::{
    Key, Object, Request, Timestamp, TypedObject,
    acme::{CertificateProgress, SiteCertificate, SiteReport},
    certificates::{key_pair, pem},
    k8s_openapi::{
        ByteString,
        api::{core::v1::Secret, networking::v1::Ingress},
    },
    resource::SECRETS,
};
use copepod_gateways::ingress_rules::{certificate_hosts, is_served};
use copepod_store::View;

use super::{AcmeDirectory, CertificateNeed, CertificateOrder, cluster_issuer, made_certificate::MadeCertificate};

pub fn report(
    view: &View,
    ingress: &TypedObject<Ingress>,
    directory: Option<&AcmeDirectory>,
    now: Timestamp,
) -> SiteReport {
    if !is_served(view, ingress) {
        return SiteReport::default();
    }

    let mut certificates = Vec::new();
    for (name, hosts) in certificate_hosts(ingress) {
        let key = Key::new(SECRETS, ingress.key().namespace(), name);
        let chain = view.object(&key).and_then(|secret| public_chain(secret)).unwrap_or_default();
        let (progress, reason) = progress(view, &key, directory, now);
        certificates.push(SiteCertificate { hosts, chain, progress, reason });
    }

    let entries = ingress.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let addresses = entries.into_iter().flatten().filter_map(|entry| entry.ip.as_ref()?.parse().ok()).collect();
    let hosts = copepod_api::ingress::hosts(ingress).into_iter().filter(|host| !host.is_empty()).collect();
    SiteReport { hosts, addresses, certificates }
}

/// Returns the requests that bring the failed orders of an Ingress forward.
pub fn retry(view: &View, ingress: &TypedObject<Ingress>, now: Timestamp) -> Vec<Request> {
    let requests = certificate_hosts(ingress).into_keys().filter_map(|name| {
        let target = Key::new(SECRETS, ingress.key().namespace(), name);
        let (stored, order) = order_for(view, &target)?;
        Some(order.retried(now)?.write(Some(stored), None))
    });
    requests.collect()
}

fn order_for<'v>(view: &'v View, target: &Key) -> Option<(&'v Object, CertificateOrder)> {
    let stored: &Object = view.object(&CertificateOrder::key(target))?;
    let order = CertificateOrder::read(stored).filter(|order| order.target() == *target)?;
    Some((stored, order))
}

/// Returns what the cluster is doing about a Secret, and why the Secret has no better certificate.
fn progress(
    view: &View,
    key: &Key,
    directory: Option<&AcmeDirectory>,
    now: Timestamp,
) -> (CertificateProgress, Option<String>) {
    let secret = view.object(key);
    let made = secret.and_then(|secret| MadeCertificate::read(secret).filter(|made| made.is_in(secret)));
    if secret.is_some() && made.is_none() {
        return (CertificateProgress::Settled, None);
    }

    let mut need = match CertificateNeed::of(view, key) {
        Ok(need) => need,
        Err(why) => return (CertificateProgress::Settled, why),
    };
    need.without_hosts_of_others(view, key.namespace());
    if need.hosts.is_empty() {
        return (CertificateProgress::Settled, Some("the host belongs to another namespace".to_owned()));
    }

    if let Some((_, order)) = order_for(view, key).filter(|(_, order)| order.hosts == need.hosts) {
        if order.is_in_progress(now) {
            return (CertificateProgress::Ordering, Some(format!("one is being ordered from {}", order.directory)));
        }
        return (CertificateProgress::Failed, Some(order.state_with_next_attempt()));
    }

    let issuer = cluster_issuer(view).unwrap_or_default();
    let Some(made) = made.filter(|made| now < need.due(made, &issuer, directory)) else {
        return (CertificateProgress::Preparing, Some("it has not been issued yet".to_owned()));
    };
    let advice = match directory {
        Some(_) => "a wildcard requires the DNS-01 challenge",
        None if view.is_rehearsal() => "a rehearsal orders no certificates",
        None => "an administrator can run `copepod letsencrypt on`",
    };
    (CertificateProgress::Settled, made.is_of_cluster().then(|| format!("the cluster's own CA signed it; {advice}")))
}

/// Returns only what a TLS handshake reveals, because some tools also put the key into `tls.crt`.
fn public_chain(secret: &Object) -> Option<Vec<ByteString>> {
    let data = secret.decoded::<Secret>().ok()?.data?;
    let chain = &data.get("tls.crt")?.0;
    key_pair::check(chain, &data.get("tls.key")?.0).ok()?;

    let text = String::from_utf8_lossy(chain);
    let certificates = pem::blocks(&text).ok()?.into_iter().filter(|block| block.label == "CERTIFICATE");
    Some(certificates.map(|block| ByteString(block.content)).collect())
}
