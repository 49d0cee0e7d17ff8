//! Makes the certificates that Ingresses and Gateways name and that nobody else has made.
//!
//! They are signed by the cluster's authority for applications, and where servers know an ACME directory, better ones are ordered
//! there. What signs has a key, so it is an argument, and this loop no [`Controller`](crate::Controller). Its keys are those of the
//! Secrets: several objects may name the same one.
//!
//! A Secret that somebody else has made is never written, and one that somebody changes is theirs from then on.

mod consumers;
mod made_certificate;
mod orders;
pub mod sites;
#[cfg(test)]
mod tests;
pub mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Plan, Request, RequestAction, Status, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::{
        ByteString,
        api::{core::v1::Secret, networking::v1::Ingress},
    },
    resource::{INGRESS_CLASSES, INGRESSES, SECRETS},
};
use copepod_gateways::{claims::foreign_names, ingress_rules::certificate_hosts};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use self::{
    consumers::{CertificateConsumer, FOREIGN_CERTIFICATES, GATEWAY_CLASSES, GATEWAYS, consumers},
    made_certificate::{CLUSTER_ISSUER, MADE_BY, MADE_CERTIFICATE, MadeCertificate},
};
pub use self::{
    made_certificate::CertificateFiles,
    orders::{AcmeDirectory, CertificateOrder, OrderRefusal},
};
use crate::{
    controller_refs::owner_references,
    hash::fnv1a,
    requests::{self, ControllerEvent},
    time::{after, whole_seconds},
};

/// Where the cluster's authority for applications is kept.
pub const AUTHORITY_NAMESPACE: &str = "kube-system";
pub const AUTHORITY_SECRET: &str = "application-authority";

const MANAGER: &str = "system:controller:certificate-controller";

/// The pause after an authority could not sign, and until it is seen that a host is nobody else's any more, in seconds.
const RETRY: i64 = 600;

/// Signs a certificate for some hosts with the key of the authority, or says why that cannot be.
pub type CertificateSigner<'a> = &'a dyn Fn(&[String]) -> Result<CertificateFiles, String>;

fn user() -> User {
    User::system(MANAGER)
}

fn authority_key() -> Key {
    Key::new(SECRETS, AUTHORITY_NAMESPACE, AUTHORITY_SECRET)
}

/// The Secrets that an event concerns.
pub fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let both = || [Some(&event.object), event.previous.as_ref()].into_iter().flatten();
    match &key.resource {
        own if *own == SECRETS => {
            let is_made = both().any(|secret| secret.meta.annotations.contains_key(MADE_CERTIFICATE));
            let order = both().find_map(|secret| CertificateOrder::read(secret));
            match event.kind {
                _ if *key == authority_key() => all(view),
                _ if order.is_some() => order.iter().map(CertificateOrder::target).collect(),
                WatchEventKind::Deleted => vec![key.clone()],
                _ => is_made.then(|| key.clone()).into_iter().collect(),
            }
        }
        own if *own == INGRESSES || *own == GATEWAYS => {
            let named: BTreeSet<Key> = both().flat_map(consumers::named_secrets).collect();
            named.into_iter().collect()
        }
        own if *own == INGRESS_CLASSES || *own == GATEWAY_CLASSES => all(view),
        own if *own == FOREIGN_CERTIFICATES => {
            let secret = secret_of_foreign(&event.object);
            secret.map(|name| Key::new(SECRETS, key.namespace(), name)).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

/// All Secrets that Ingresses and Gateways name.
pub fn all(view: &View) -> Vec<Key> {
    let secrets = consumers(view, None).flat_map(|consumer| {
        let namespace = consumer.object.key.namespace().to_owned();
        consumer.certificates.into_keys().map(move |name| Key::new(SECRETS, namespace.as_str(), name))
    });
    secrets.collect::<BTreeSet<Key>>().into_iter().collect()
}

/// What the consumers of a Secret want of it.
struct CertificateNeed {
    consumers: Vec<CertificateConsumer>,
    hosts: BTreeSet<String>,
}

impl CertificateNeed {
    /// If nothing is to be made here: why, as far as there is somebody to ask.
    fn of(view: &View, key: &Key) -> Result<CertificateNeed, Option<String>> {
        if !requests::is_namespace_active(view, key.namespace()) {
            return Err(None);
        }
        let names = |consumer: &CertificateConsumer| consumer.certificates.contains_key(key.name());
        let consumers: Vec<CertificateConsumer> = consumers(view, Some(key.namespace())).filter(names).collect();
        if consumers.is_empty() {
            return Err(None);
        }
        if let Some(why) = consumers.iter().find_map(|consumer| consumer.is_for_us.as_ref().err()) {
            return Err(Some(why.clone()));
        }
        let mut foreign = view.objects(&FOREIGN_CERTIFICATES, Some(key.namespace()));
        if let Some(foreign) = foreign.find(|foreign| secret_of_foreign(foreign).as_deref() == Some(key.name())) {
            return Err(Some(format!("cert-manager's Certificate {} issues it", foreign.key.name())));
        }
        let hosts = consumers.iter().flat_map(|consumer| &consumer.certificates[key.name()]).cloned().collect();
        Ok(CertificateNeed { consumers, hosts })
    }

    /// Leaves out the hosts that belong to other namespaces, and returns them with those.
    fn without_hosts_of_others(&mut self, view: &View, namespace: &str) -> BTreeMap<String, String> {
        let foreign = foreign_names(view, namespace, &self.hosts);
        self.hosts.retain(|host| !foreign.contains_key(host));
        foreign
    }

    /// The directory, if its authority can have all these hosts proved.
    fn directory<'d>(&self, directory: Option<&'d AcmeDirectory>) -> Option<&'d str> {
        let directory = directory?;
        let is_provable = |host: &String| !host.starts_with("*.") || directory.is_proved_in_dns(host);
        self.hosts.iter().all(is_provable).then_some(&directory.url)
    }

    /// When another certificate has to take the place of this one.
    fn due(&self, made: &MadeCertificate, issuer: &str, directory: Option<&AcmeDirectory>) -> Timestamp {
        let directory = self.directory(directory);
        let is_of_wanted = match directory {
            Some(directory) => made.issuer == directory,
            None => made.issuer == issuer || !made.is_of_cluster(),
        };
        match made.hosts == self.hosts && is_of_wanted {
            false => Timestamp::UNIX_EPOCH,
            // A server that knows no directory leaves it to those that do for as long as it can.
            true if directory.is_none() && !made.is_of_cluster() => made.last_moment(),
            true => made.renewal(),
        }
    }

    /// Has the cluster's own authority sign a certificate.
    fn sign(
        &self,
        plan: &mut Plan,
        view: &View,
        key: &Key,
        (sign, issuer): (CertificateSigner<'_>, &str),
        directory: Option<&AcmeDirectory>,
        now: Timestamp,
    ) {
        let hosts: Vec<String> = self.hosts.iter().cloned().collect();
        match sign(&hosts) {
            Ok(files) => {
                let made = MadeCertificate::new(&self.hosts, issuer, &files, None, now);
                let secret = view.object(key).map(|secret| &**secret);
                plan.requests.extend(write(key, secret, &made, &files, &self.consumers));
                let ordered = secret.and_then(MadeCertificate::read).filter(|old| !old.is_of_cluster());
                if let Some(old) = ordered.filter(|old| old.last_moment() <= now) {
                    let message = format!(
                        "the certificate in the Secret {} from {} was not renewed in time; one from the cluster's own \
                         CA replaces it, which browsers do not trust",
                        key.name(),
                        old.issuer
                    );
                    self.tell(plan, view, ("Warning", "CertificateExpired"), &message, now);
                } else if self.directory(directory).is_none() {
                    let way_out = match directory {
                        Some(_) => {
                            "wildcard certificates require the DNS-01 challenge; add the domain to --acme-dns-domains"
                        }
                        None => "an administrator can run `copepod letsencrypt on`",
                    };
                    let message = format!(
                        "the Secret {} has a certificate from the cluster's own CA, which browsers do not trust; {way_out}",
                        key.name()
                    );
                    self.tell(plan, view, ("Normal", "CertificateIssued"), &message, now);
                }
            }
            Err(why) => {
                let message =
                    format!("the Secret {AUTHORITY_NAMESPACE}/{AUTHORITY_SECRET} cannot sign certificates: {why}");
                self.tell(plan, view, ("Warning", "CertificateFailed"), &message, now);
                plan.requeue_at(after(now, RETRY));
            }
        }
    }

    fn tell(&self, plan: &mut Plan, view: &View, (kind, reason): (&str, &str), message: &str, now: Timestamp) {
        for consumer in &self.consumers {
            let news = ControllerEvent { kind, reason, message: message.to_owned() };
            requests::record_repeated_event(plan, view, &user(), &consumer.object, news, now);
        }
    }
}

fn secret_of_foreign(certificate: &Object) -> Option<String> {
    let value: Value = serde_json::from_slice(&certificate.bytes()).ok()?;
    value["spec"]["secretName"].as_str().map(str::to_owned)
}

/// Makes or renews the certificate in a Secret. Where the servers know a `directory`,
/// the cluster's own certificate serves until the ordered one is there.
pub fn reconcile(
    view: &View,
    key: &Key,
    sign: CertificateSigner<'_>,
    directory: Option<&AcmeDirectory>,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::nothing();
    let order = renew(&mut plan, view, key, sign, directory, whole_seconds(now));
    plan.requests.extend(place(view, key, order));
    plan
}

/// Signs a certificate where one is needed at once. Returns the order for a better one.
fn renew(
    plan: &mut Plan,
    view: &View,
    key: &Key,
    sign: CertificateSigner<'_>,
    directory: Option<&AcmeDirectory>,
    now: Timestamp,
) -> Option<CertificateOrder> {
    let secret = view.object(key);
    let made = secret.and_then(|secret| MadeCertificate::read(secret));
    if let Some(secret) = secret {
        if secret.meta.is_terminating() {
            return None;
        }
        if !made.as_ref()?.is_in(secret) {
            plan.push(give_away(view, secret));
            return None;
        }
    }
    let issuer = cluster_issuer(view)?;
    let mut need = CertificateNeed::of(view, key).ok()?;
    if made.as_ref().is_none_or(|made| need.due(made, &issuer, directory) <= now) {
        let foreign = need.without_hosts_of_others(view, key.namespace());
        if let Some((host, owner)) = foreign.first_key_value() {
            let message =
                format!("no certificate is issued for the host {host}, because it belongs to the namespace {owner}");
            need.tell(plan, view, ("Warning", "Taken"), &message, now);
            plan.requeue_at(after(now, RETRY));
        }
    }
    if need.hosts.is_empty() {
        return None;
    }
    let due = made.as_ref().map(|made| need.due(made, &issuer, directory));
    // What the cluster signs itself does not wait for anybody. A certificate that browsers trust stays until the next one is there.
    let due_here = made.as_ref().map(|made| match made.is_of_cluster() || need.directory(directory).is_none() {
        // Clients refuse one that was signed while the clock was ahead.
        true if made.is_of_cluster() && made.start().is_some_and(|start| crate::time::is_future(start, now)) => now,
        true => need.due(made, &issuer, None),
        false => made.last_moment(),
    });
    if due_here.is_some_and(|due| now < due) {
        plan.requeue_at(due_here);
        plan.requeue_at(due.filter(|due| now < *due));
        plan.requests.extend(secret.and_then(|secret| change_owners(secret, &need.consumers)));
    } else {
        need.sign(plan, view, key, (sign, &issuer), directory, now);
    }
    let directory = need.directory(directory).filter(|_| due.is_none_or(|due| due <= now))?;
    Some(CertificateOrder::new(key, &need.hosts, directory))
}

/// Keeps the order for a Secret at what is wanted.
fn place(view: &View, key: &Key, wanted: Option<CertificateOrder>) -> Option<Request> {
    let stands = view.object(&CertificateOrder::key(key));
    match (stands, wanted) {
        (Some(stands), Some(wanted)) => {
            let is_same = CertificateOrder::read(stands).is_some_and(|known| known.is_for_the_same(&wanted));
            (!is_same).then(|| wanted.write(Some(stands), None))
        }
        (None, Some(wanted)) => Some(wanted.write(None, None)),
        (Some(stands), None) => Some(requests::delete_unchanged(&user(), stands)),
        (None, None) => None,
    }
}

/// Puts an ordered certificate into its Secret.
pub fn issued(view: &View, order: &CertificateOrder, files: &CertificateFiles, now: Timestamp) -> Plan {
    let (mut plan, key) = (Plan::nothing(), order.target());
    let Some((stands, _)) = order.standing(view) else { return plan };
    plan.push(requests::delete_unchanged(&user(), stands));
    let secret = view.object(&key);
    let is_ours = |secret: &Object| MadeCertificate::read(secret).is_some_and(|made| made.is_in(secret));
    if secret.is_none_or(|secret| !secret.meta.is_terminating() && is_ours(secret))
        && let Ok(need) = CertificateNeed::of(view, &key)
    {
        let replaced = secret.and_then(|secret| MadeCertificate::read(secret));
        let made = MadeCertificate::new(&order.hosts, &order.directory, files, replaced.as_ref(), now);
        plan.requests.extend(write(&key, secret.map(|secret| &**secret), &made, files, &need.consumers));
        let message = format!("the Secret {} has a certificate from {}", key.name(), order.directory);
        need.tell(&mut plan, view, ("Normal", "CertificateIssued"), &message, now);
    }
    plan
}

/// Keeps an order that was refused, for another try after a pause, and tells its consumers why.
pub fn refuse(view: &View, order: &CertificateOrder, refusal: &OrderRefusal, now: Timestamp) -> Plan {
    let (mut plan, key) = (Plan::nothing(), order.target());
    let Some((stands, known)) = order.standing(view) else { return plan };
    let renewed = view.object(&key).and_then(|secret| MadeCertificate::read(secret));
    let deadline = renewed.filter(|made| !made.is_of_cluster()).map(|made| made.last_moment());
    let refused = known.refused(refusal, deadline, now);
    plan.push(refused.write(Some(stands), None));
    if let Ok(need) = CertificateNeed::of(view, &key) {
        need.tell(&mut plan, view, ("Warning", "CertificateFailed"), &refused.state(), now);
    }
    plan
}

/// Records that an order waits for its namespace's share, and tells its consumers.
pub fn delay(view: &View, order: &CertificateOrder, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some((stands, known)) = order.standing(view).filter(|(_, known)| !known.is_delayed) else { return plan };
    let delayed = CertificateOrder { is_delayed: true, ..known };
    plan.push(delayed.write(Some(stands), None));
    if let Ok(need) = CertificateNeed::of(view, &order.target()) {
        need.tell(&mut plan, view, ("Warning", "CertificateDelayed"), &delayed.state(), now);
    }
    plan
}

/// The Secrets with unexpired certificates from an authority: each with its chain, and when it will be renewed.
pub fn made_by(view: &View, directory: &str, now: Timestamp) -> Vec<(Key, String, Timestamp)> {
    let of_directory = |secret: &Arc<Object>| {
        let made = MadeCertificate::read(secret).filter(|made| made.issuer == directory && now < made.end())?;
        Some((secret.key.clone(), chain(secret)?, made.renewal()))
    };
    view.objects(&SECRETS, None).filter_map(of_directory).collect()
}

/// The chain that an order's certificate is to replace, if the same authority has issued it.
pub fn replaced_chain(view: &View, order: &CertificateOrder) -> Option<String> {
    let secret = view.object(&order.target())?;
    MadeCertificate::read(secret).filter(|made| made.issuer == order.directory)?;
    chain(secret)
}

/// Has a certificate renewed at another time, if it is still there.
pub fn renew_at(view: &View, key: &Key, known: &str, at: Timestamp) -> Option<Request> {
    let secret = view.object(key).filter(|secret| chain(secret).as_deref() == Some(known))?;
    let before = MadeCertificate::read(secret)?;
    let made = before.clone().with_renewal(at);
    (made != before).then(|| requests::patch(&user(), secret, json!({"metadata": made.metadata()})))
}

fn chain(secret: &Object) -> Option<String> {
    String::from_utf8(secret.decoded::<Secret>().ok()?.data?.remove("tls.crt")?.0).ok()
}

/// Tells the consumers that a Secret could not be written, as by a quota.
pub fn refused(view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if let Ok(need) = CertificateNeed::of(view, key) {
        let message = format!("the Secret {} cannot be written: {why}", key.name());
        need.tell(&mut plan, view, ("Warning", "CertificateFailed"), &message, now);
    }
    plan
}

/// The one of the `reasons` that is no fault: clusters without ACME are meant to work like this.
pub fn own_authority_remark(secret: &str) -> String {
    format!("the certificate in the Secret {secret} is from the cluster's own CA, which browsers do not trust")
}

/// Why browsers do not trust what an Ingress shows them.
pub fn reasons(view: &View, ingress: &TypedObject<Ingress>) -> Vec<String> {
    let namespace = ingress.key().namespace();
    let reason = |name: String| {
        let key = Key::new(SECRETS, namespace, name.as_str());
        if let Some(order) = view.object(&CertificateOrder::key(&key)).and_then(|order| CertificateOrder::read(order)) {
            return Some(order.state_with_next_attempt());
        }
        let Some(secret) = view.object(&key) else {
            let why = CertificateNeed::of(view, &key).err().flatten().map(|why| format!(" ({why})"));
            let why = why.unwrap_or_default();
            return Some(format!("there is no Secret {name}{why}, so no browser trusts the certificate that is shown"));
        };
        MadeCertificate::read(secret).filter(MadeCertificate::is_of_cluster)?;
        Some(own_authority_remark(&name))
    };
    let of_others = |name: &str, hosts: &BTreeSet<String>| {
        let secret = view.object(&Key::new(SECRETS, namespace, name));
        let is_whole =
            secret.is_some_and(|secret| MadeCertificate::read(secret).is_none_or(|made| made.hosts == *hosts));
        let foreign = if is_whole { BTreeMap::new() } else { foreign_names(view, namespace, hosts) };
        foreign.into_iter().map(|(host, owner)| {
            format!("no certificate is issued for the host {host}, because it belongs to the namespace {owner}")
        })
    };
    let wanted = certificate_hosts(ingress);
    let foreign: Vec<String> = wanted.iter().flat_map(|(name, hosts)| of_others(name, hosts)).collect();
    wanted.into_keys().filter_map(reason).chain(foreign).collect()
}

/// The name of the cluster's authority as an issuer. It changes when another authority takes its place.
fn cluster_issuer(view: &View) -> Option<String> {
    let secret = view.object(&authority_key())?.decoded::<Secret>().ok()?;
    let certificate = secret.data?.remove("tls.crt")?;
    Some(format!("{CLUSTER_ISSUER}{:016x}", fnv1a(&[&certificate.0])))
}

/// Puts a certificate into a new Secret, or into the one that stands.
fn write(
    key: &Key,
    secret: Option<&Object>,
    made: &MadeCertificate,
    files: &CertificateFiles,
    consumers: &[CertificateConsumer],
) -> [Request; 2] {
    let bytes = |text: &str| json!(ByteString(text.as_bytes().to_vec()));
    let mut object = json!({
        "metadata": made.metadata(),
        "data": {
            "tls.crt": bytes(&files.chain), "tls.key": bytes(&files.key), "ca.crt": files.authority.as_deref().map(bytes),
        },
    });
    set_field(&mut object, ["metadata", "ownerReferences"], references(consumers));
    let user = user();
    let request = match secret {
        Some(secret) => requests::patch(&user, secret, object),
        None => {
            set_field(&mut object, ["apiVersion"], json!("v1"));
            set_field(&mut object, ["kind"], json!("Secret"));
            set_field(&mut object, ["type"], json!("kubernetes.io/tls"));
            set_field(&mut object, ["metadata", "name"], json!(key.name()));
            set_field(&mut object, ["metadata", "namespace"], json!(key.namespace()));
            if files.authority.is_none() {
                object.get_mut("data").and_then(Value::as_object_mut).map(|data| data.remove("ca.crt"));
            }
            let action = RequestAction::Create { object };
            Request::of::<Secret>(&user, key.namespace(), key.name(), "", action)
        }
    };
    [request, disown(key)]
}

/// Leaves nobody as the manager of the certificate, so that whoever applies one of their own replaces it without a conflict.
fn disown(key: &Key) -> Request {
    let annotations = json!({"f:annotations": {format!("f:{MADE_CERTIFICATE}"): {}}});
    let left = json!([{
        "manager": MANAGER, "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": annotations},
    }]);
    let patch = json!({"metadata": {"managedFields": left}});
    Request::merge::<Secret>(&user(), key.namespace(), key.name(), patch)
}

fn references(consumers: &[CertificateConsumer]) -> Value {
    consumers.iter().map(CertificateConsumer::reference).collect()
}

/// The Secret goes when all are gone that name it.
fn change_owners(secret: &Object, consumers: &[CertificateConsumer]) -> Option<Request> {
    let stand: BTreeSet<&str> = secret.meta.owner_references().iter().map(|owner| owner.uid.as_str()).collect();
    let wanted = consumers.iter().map(|consumer| consumer.object.meta.uid.as_str()).collect();
    (stand != wanted).then(|| {
        let patch = json!({"metadata": {"ownerReferences": references(consumers)}});
        requests::patch(&user(), secret, patch)
    })
}

/// Takes away what was said of a certificate that somebody has replaced. The Secret stays when its Ingress goes.
fn give_away(view: &View, secret: &Object) -> Request {
    let mut change = json!({"metadata": {"annotations": {MADE_CERTIFICATE: null}}});
    if secret.meta.labels.get(MADE_BY.0) == Some(MADE_BY.1) {
        set_field(&mut change, ["metadata", "labels"], json!({MADE_BY.0: null}));
    }
    let mut owners = owner_references(secret);
    owners.retain(|owner| !consumers::KINDS.iter().any(|kind| owner["kind"] == *kind));
    set_field(&mut change, ["metadata", "ownerReferences"], json!(owners));
    let data = |secret: &Object, name: &str| secret.decoded::<Secret>().ok()?.data?.remove(name);
    let authority = view.object(&authority_key()).and_then(|authority| data(authority, "tls.crt"));
    if authority.is_some() && data(secret, "ca.crt") == authority {
        set_field(&mut change, ["data"], json!({"ca.crt": null}));
    }
    requests::patch(&user(), secret, change)
}
