//! Certificates that are ordered from an authority: what of it has to outlive a leader.
//!
//! Each order is a Secret in kube-system, because it has the new certificate's key. So the next leader goes on where the last one
//! was, and nothing is ordered twice. An order is there until its certificate is, and while it is refused.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    Backoff, Key, Object, Request, RequestAction, Timestamp, json::set_field, k8s_openapi::api::core::v1::Secret,
    resource::SECRETS, time::rfc3339,
};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{AUTHORITY_NAMESPACE, user};
use crate::{hash::fnv1a, requests, time::after};

/// The annotation with it, in JSON.
const ORDER: &str = "copepod.io/acme-order";
const SECRET_TYPE: &str = "copepod.io/acme-order";

/// After the CA has refused an order. Every other step is skipped, so that each pause is four times the last: Let's
/// Encrypt allows five failed validations an hour for a host, and these are four.
const AFTER_REFUSAL: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(12 * 3600));

/// After a fault that says nothing about the order, such as an outage of the CA. Resuming counts against no limit.
const AFTER_FAULT: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(15 * 60));

/// Let's Encrypt allows a burst of five failed validations for a host, and then one every 12 minutes.
const REFUSAL_BURST: i64 = 5;
const REFUSAL_REFILL_SECONDS: i64 = 12 * 60;

/// After so many refusals, users cannot bring an attempt forward. Let's Encrypt pauses a host after 1,152 in a row, which
/// a pipeline that applies all day would otherwise reach.
const RETRIED_REFUSALS_MAX: u32 = 500;

/// An authority that certificates are ordered from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AcmeDirectory {
    pub url: String,
    /// The domains in whose DNS the servers can write proofs, in lower case.
    pub dns_domains: Vec<String>,
}

impl AcmeDirectory {
    pub fn is_proved_in_dns(&self, host: &str) -> bool {
        let mut rests = self.dns_domains.iter().filter_map(|domain| host.strip_suffix(domain.as_str()));
        rests.any(|rest| rest.is_empty() || rest.ends_with('.'))
    }
}

/// Why a certificate could not be had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderRefusal {
    /// In the authority's own words.
    pub message: String,
    /// Whether the authority has decided: then it has to be asked anew. Otherwise the order goes on where it is.
    pub is_final: bool,
    /// From the response to this order's own request: most rate limits are per domain.
    pub retry_after: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateOrder {
    /// Where the certificate goes.
    pub namespace: String,
    pub secret: String,
    pub hosts: BTreeSet<String>,
    /// The URL of the authority's ACME directory.
    pub directory: String,
    /// Where the authority has it, once it does.
    pub url: Option<String>,
    pub refusals: u32,
    /// The faults since the last refusal.
    pub faults: u32,
    /// Its namespace has used its share of the cluster's orders.
    pub is_delayed: bool,
    /// The authority's own words.
    pub refusal: Option<String>,
    pub next_try: Option<String>,
    /// The earliest time to which a user can bring the next attempt forward.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earliest_retry: Option<String>,
    /// When the CA will allow a full burst of failed validations again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refilled_at: Option<String>,
}

impl CertificateOrder {
    pub fn new(secret: &Key, hosts: &BTreeSet<String>, directory: &str) -> CertificateOrder {
        CertificateOrder {
            namespace: secret.namespace().to_owned(),
            secret: secret.name().to_owned(),
            hosts: hosts.clone(),
            directory: directory.to_owned(),
            ..CertificateOrder::default()
        }
    }

    pub fn read(object: &Object) -> Option<CertificateOrder> {
        let is_ours = object.key.resource == SECRETS && object.key.namespace() == AUTHORITY_NAMESPACE;
        let text = object.meta.annotations.get(ORDER).filter(|_| is_ours && !object.meta.is_terminating())?;
        serde_json::from_str(text).ok()
    }

    /// All of them, with their objects.
    pub fn all(view: &View) -> Vec<(Key, CertificateOrder)> {
        let secrets = view.objects(&SECRETS, Some(AUTHORITY_NAMESPACE));
        secrets.filter_map(|secret| Some((secret.key.clone(), CertificateOrder::read(secret)?))).collect()
    }

    /// The Secret that the certificate goes into.
    pub fn target(&self) -> Key {
        Key::new(SECRETS, self.namespace.as_str(), self.secret.as_str())
    }

    /// The Secret with the order for a Secret.
    pub fn key(target: &Key) -> Key {
        let hash = fnv1a(&[target.namespace().as_bytes(), target.name().as_bytes()]);
        Key::new(SECRETS, AUTHORITY_NAMESPACE, format!("acme-order-{hash:016x}"))
    }

    /// When the authority may be asked again; `None` for now.
    pub fn next_try(&self) -> Option<Timestamp> {
        parse_time(self.next_try.as_deref())
    }

    pub fn is_for_the_same(&self, other: &CertificateOrder) -> bool {
        self.target() == other.target() && self.hosts == other.hosts && self.directory == other.directory
    }

    /// The order as it is by now, with its Secret; `None` if it is not wanted any more.
    pub fn standing<'v>(&self, view: &'v View) -> Option<(&'v Object, CertificateOrder)> {
        let stands = view.object(&CertificateOrder::key(&self.target()))?;
        let order = CertificateOrder::read(stands).filter(|order| order.is_for_the_same(self))?;
        Some((stands, order))
    }

    /// The order after an attempt that has failed. `deadline` is when the certificate that it renews is given up:
    /// attempts come closer together towards it.
    pub fn refused(&self, refusal: &OrderRefusal, deadline: Option<Timestamp>, now: Timestamp) -> CertificateOrder {
        let mut next = CertificateOrder { refusal: Some(refusal.message.clone()), is_delayed: false, ..self.clone() };
        let (least, own) = if refusal.is_final {
            (next.url, next.refusals, next.faults) = (None, self.refusals.saturating_add(1), 0);
            (AFTER_REFUSAL.first, AFTER_REFUSAL.delay(self.refusals.saturating_mul(2).saturating_add(1)))
        } else {
            next.faults = self.faults.saturating_add(1);
            // Orders that failed together differ in their names.
            let random = fnv1a(&[self.namespace.as_bytes(), self.secret.as_bytes()]) % 1000;
            (AFTER_FAULT.first, AFTER_FAULT.jittered(next.faults, random as f64 / 1000.0))
        };
        next.limit_retries(refusal, now);

        let left = deadline.and_then(|deadline| Duration::try_from(deadline.duration_since(now)).ok());
        let own = left.map_or(own, |left| own.min((left / 3).max(least)));
        let pause = own.max(refusal.retry_after.unwrap_or_default());
        CertificateOrder { next_try: Some(rfc3339(now.checked_add(pause).unwrap_or(Timestamp::MAX))), ..next }
    }

    /// Returns the order with its next attempt as early as the CA's limits allow, or `None` if that changes nothing.
    pub fn retried(&self, now: Timestamp) -> Option<CertificateOrder> {
        let earliest = parse_time(self.earliest_retry.as_deref()).unwrap_or(now).max(now);
        if self.next_try()? <= earliest || self.refusals >= RETRIED_REFUSALS_MAX {
            return None;
        }
        Some(CertificateOrder { next_try: Some(rfc3339(earliest)), ..self.clone() })
    }

    /// Returns whether an attempt is running, or starts after the shortest pause.
    pub fn is_in_progress(&self, now: Timestamp) -> bool {
        let soon = now.checked_add(AFTER_FAULT.first).unwrap_or(now);
        !self.is_delayed && self.next_try().is_none_or(|at| at <= soon)
    }

    /// Counts a failure the way the CA's token bucket does, and records when the CA accepts the next attempt.
    fn limit_retries(&mut self, refusal: &OrderRefusal, now: Timestamp) {
        let allowed = if refusal.is_final {
            let previous = parse_time(self.refilled_at.as_deref()).unwrap_or(now);
            let refilled = after(previous.max(now), REFUSAL_REFILL_SECONDS);
            self.refilled_at = Some(rfc3339(refilled));
            after(refilled, -(REFUSAL_BURST - 1) * REFUSAL_REFILL_SECONDS)
        } else {
            now.checked_add(AFTER_FAULT.first).unwrap_or(Timestamp::MAX)
        };

        let requested = now.checked_add(refusal.retry_after.unwrap_or_default()).unwrap_or(Timestamp::MAX);
        self.earliest_retry = Some(rfc3339(allowed.max(requested)));
    }

    pub fn state_with_next_attempt(&self) -> String {
        match self.next_try().filter(|_| !self.is_delayed) {
            Some(at) => format!("{} (next attempt at {})", self.state(), rfc3339(at)),
            None => self.state(),
        }
    }

    /// What people are told of it.
    pub fn state(&self) -> String {
        let CertificateOrder { namespace, secret, directory, .. } = self;
        match &self.refusal {
            _ if self.is_delayed => format!(
                "the order for the Secret {secret} waits, because the namespace {namespace} has used its share of the \
                 cluster's ACME orders of the last 3 hours"
            ),
            Some(why) => format!("no certificate for the Secret {secret} from {directory}: {why}"),
            None => format!("a certificate for the Secret {secret} is being ordered from {directory}"),
        }
    }

    /// Writes down how far it has come, with the certificate's key when that is new.
    pub fn write(&self, object: Option<&Object>, key_pem: Option<Value>) -> Request {
        let mut value = json!({"metadata": {"annotations": {ORDER: json!(self).to_string()}}});
        if let Some(key) = key_pem {
            set_field(&mut value, ["data"], json!({"tls.key": key}));
        }
        if let Some(object) = object {
            return requests::patch(&user(), object, value);
        }
        let key = CertificateOrder::key(&self.target());
        set_field(&mut value, ["apiVersion"], json!("v1"));
        set_field(&mut value, ["kind"], json!("Secret"));
        set_field(&mut value, ["type"], json!(SECRET_TYPE));
        set_field(&mut value, ["metadata", "name"], json!(key.name()));
        set_field(&mut value, ["metadata", "namespace"], json!(key.namespace()));
        Request::of::<Secret>(&user(), key.namespace(), key.name(), "", RequestAction::Create { object: value })
    }
}

fn parse_time(text: Option<&str>) -> Option<Timestamp> {
    text?.parse().ok()
}
