//! Retries the failed certificate orders of applied Ingresses, and reports whether their certificates are trusted.
//!
//! The cluster sends each certificate, and this machine's CAs decide, so a staging CA is never called trusted. Nothing
//! here fails the command, and all output goes to standard error.

pub mod dns;
mod probe;

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    Status,
    acme::{CertificateProgress, SITE_PATH, SiteCertificate, SiteReport},
    percent_encoding::encode,
};
use copepod_project::manifest::ObjectManifest;
use copepod_transport::tls::ServerTrust;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::{
    connection::Client,
    deploy::gather::IN_FLIGHT_MAX,
    error::{CliError, CliResult, ErrorContext},
    follow::Wait,
    output::{abridged, plain},
};

/// How long an apply waits for all orders together.
const ORDER_WAIT_MAX: Duration = Duration::from_secs(60);

/// How long the cluster gets to give new Ingresses an address and to start on their certificates.
const SETTLE_MAX: Duration = Duration::from_secs(2);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How many hosts with the same verdict get a line each.
const HOSTS_LISTED_MAX: usize = 10;

/// What is said of a host's certificate.
#[derive(PartialEq)]
enum CertificateVerdict {
    Trusted,
    /// It is trusted, but the order of its replacement has failed.
    NotRenewed(String),
    Untrusted(String),
    /// It is not trusted, and its order has failed.
    Failed(String),
}

pub async fn retry_orders(client: &Client, manifests: &[ObjectManifest]) {
    let retry = async |manifest| call(client.post(&path(manifest), &json!({}))).await;
    let retries = stream::iter(manifests.iter().filter(|manifest| is_ingress(manifest))).map(retry);
    if let Err(error) = retries.buffered(IN_FLIGHT_MAX).try_collect::<Vec<_>>().await {
        eprintln!("warning: cannot retry certificate orders: {}", plain(&error.message));
    }
}

/// Reports on certificates and DNS records, after waiting at most `wait` for orders that are in progress.
pub async fn report(client: &Client, manifests: &[ObjectManifest], wait: Duration) {
    let began = Instant::now();
    let mut sites = Vec::new();
    let ingresses = stream::iter(manifests.iter().filter(|manifest| is_ingress(manifest)));
    let observations = ingresses.map(|manifest| observe(client, manifest, began, wait.min(ORDER_WAIT_MAX)));
    let mut observations = std::pin::pin!(observations.buffered(IN_FLIGHT_MAX));
    while let Some(observation) = observations.next().await {
        match observation {
            Ok(site) => sites.push(site),
            Err(error) => {
                eprintln!("warning: cannot check the certificates: {}", plain(&error.message));
                break;
            }
        }
    }

    let mut verdicts = Vec::new();
    for certificate in sites.iter().flat_map(|site| &site.certificates) {
        for host in &certificate.hosts {
            verdicts.push((host.as_str(), CertificateVerdict::of(certificate, verify(host, certificate))));
        }
    }
    verdict_lines(&verdicts).iter().for_each(|line| eprintln!("{}", plain(line)));
    dns::report(&sites).await;
}

/// Describes each host of an Ingress whose visitors are in a redirect loop. Without the Ingress, there are none.
pub async fn redirect_loops(client: &Client, namespace: &str, name: &str) -> Vec<String> {
    let path = format!("{SITE_PATH}?namespace={}&name={}", encode(namespace), encode(name));
    let Ok(Some(answer)) = call(client.get(&path)).await else { return Vec::new() };
    let Ok(site) = serde_json::from_value::<SiteReport>(answer) else { return Vec::new() };
    dns::redirect_loops(&[site]).await
}

fn is_ingress(manifest: &ObjectManifest) -> bool {
    &*manifest.kind.group == "networking.k8s.io" && &*manifest.kind.name == "Ingress"
}

fn path(manifest: &ObjectManifest) -> String {
    format!("{SITE_PATH}?namespace={}&name={}", manifest.namespace, manifest.name)
}

/// Returns `None` if the server does not offer the call, or if the Ingress still waits for a migration.
async fn call(request: impl Future<Output = CliResult<Result<Value, Status>>>) -> CliResult<Option<Value>> {
    match timeout(REQUEST_TIMEOUT, request).await.map_err(|_| CliError::new("the server did not respond"))?? {
        Ok(answer) => Ok(Some(answer)),
        Err(status) if matches!(status.code(), 403..=405) => Ok(None),
        Err(status) => Err(status.into()),
    }
}

async fn observe(client: &Client, manifest: &ObjectManifest, began: Instant, wait: Duration) -> CliResult<SiteReport> {
    let mut has_announced = false;
    let mut requests = Wait::retrying(client, wait.saturating_sub(began.elapsed()));
    loop {
        let answer = requests.poll(async |server| call(server.get(&path(manifest))).await).await?;
        let Some(answer) = answer else { return Ok(SiteReport::default()) };
        let site: SiteReport = serde_json::from_value(answer).context("the response")?;

        let is_settling = is_new(&site) && began.elapsed() < SETTLE_MAX;
        let is_waiting = began.elapsed() < wait && site.certificates.iter().any(is_awaited);
        if !is_settling && !is_waiting {
            return Ok(site);
        }

        if !is_settling && !has_announced {
            eprintln!("waiting for the certificate of {}", manifest.label());
            has_announced = true;
        }
    }
}

fn is_new(site: &SiteReport) -> bool {
    let needs_address = !site.hosts.is_empty() && site.addresses.is_empty();
    needs_address || site.certificates.iter().any(|certificate| certificate.progress == CertificateProgress::Preparing)
}

/// Returns whether a better certificate is on its way. The renewal of a trusted one is not worth a wait.
fn is_awaited(certificate: &SiteCertificate) -> bool {
    matches!(certificate.progress, CertificateProgress::Preparing | CertificateProgress::Ordering)
        && certificate.hosts.iter().any(|host| verify(host, certificate).is_err())
}

fn verify(host: &str, certificate: &SiteCertificate) -> Result<(), String> {
    if certificate.chain.is_empty() {
        return Err("its Secret is missing or invalid".to_owned());
    }
    let chain: Vec<Vec<u8>> = certificate.chain.iter().map(|der| der.0.clone()).collect();
    let verified = ServerTrust::system().verify_chain(&chain, &dns::concrete_name(host));
    verified.map_err(|failure| format!("this machine rejects it: {failure}"))
}

/// Returns a line for each host, or one line for many hosts with the same verdict.
fn verdict_lines(verdicts: &[(&str, CertificateVerdict)]) -> Vec<String> {
    let mut groups: Vec<(&CertificateVerdict, BTreeSet<&str>)> = Vec::new();
    for (host, verdict) in verdicts {
        match groups.iter_mut().find(|(known, _)| *known == verdict) {
            Some((_, hosts)) => hosts.extend([*host]),
            None => groups.push((verdict, [*host].into())),
        }
    }
    groups.retain(|(_, hosts)| hosts.len() > HOSTS_LISTED_MAX);

    let single = verdicts.iter().filter(|(_, verdict)| groups.iter().all(|(grouped, _)| *grouped != verdict));
    let mut lines: Vec<String> = single.map(|(host, verdict)| verdict.line(&format!("{host} has"))).collect();

    // Several Ingresses may share a host and its certificate.
    let mut seen = BTreeSet::new();
    lines.retain(|line| seen.insert(line.clone()));

    lines.extend(groups.iter().map(|(verdict, hosts)| verdict.line(&format!("{} have", abridged(hosts, 3)))));
    lines
}

impl CertificateVerdict {
    fn of(certificate: &SiteCertificate, verified: Result<(), String>) -> CertificateVerdict {
        let has_failed = certificate.progress == CertificateProgress::Failed;
        match (verified, certificate.reason.clone()) {
            (Ok(()), Some(reason)) if has_failed => CertificateVerdict::NotRenewed(reason),
            (Ok(()), _) => CertificateVerdict::Trusted,
            (Err(_), Some(reason)) if has_failed => CertificateVerdict::Failed(reason),
            (Err(rejection), reason) => CertificateVerdict::Untrusted(reason.unwrap_or(rejection)),
        }
    }

    /// `start` has the hosts and their verb.
    fn line(&self, start: &str) -> String {
        match self {
            CertificateVerdict::Trusted => format!("{start} a trusted certificate"),
            CertificateVerdict::NotRenewed(reason) => {
                format!("warning: {start} a trusted certificate, but not its replacement: {reason}")
            }
            CertificateVerdict::Untrusted(reason) => format!("{start} no trusted certificate: {reason}"),
            CertificateVerdict::Failed(reason) => {
                format!("warning: {start} no trusted certificate: {reason}\nhint: fix the cause, and apply again")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_hosts_with_one_verdict_share_a_line_that_hides_no_other() {
        let hosts: Vec<String> = (100..400).map(|number| format!("s{number}.test")).collect();
        let mut verdicts: Vec<_> = hosts.iter().map(|host| (host.as_str(), CertificateVerdict::Trusted)).collect();
        for _ in 0..2 {
            verdicts.push(("new.test", CertificateVerdict::Untrusted("it is ordered".to_owned())));
        }

        let expected = [
            "new.test has no trusted certificate: it is ordered",
            "s100.test, s101.test, s102.test and 297 more have a trusted certificate",
        ];
        assert_eq!(verdict_lines(&verdicts), expected);
    }
}
