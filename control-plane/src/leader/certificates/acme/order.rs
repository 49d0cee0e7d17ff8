//! One order: from the proofs that its hosts are the cluster's to the certificate.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{Plan, Timestamp, k8s_openapi::api::core::v1::Secret};
use copepod_controllers::services::certificates::{self, CertificateFiles, CertificateOrder, OrderRefusal};
use copepod_identity::ApplicationKey;
use instant_acme::{Account, Identifier, NewOrder, Order, OrderStatus, Problem, RetryPolicy};
use serde_json::json;

use super::{AcmeClient, proofs::Proofs, renewal_information};

/// Until an authority has decided. Most do in seconds.
const ORDER_TIME_MAX: Duration = Duration::from_secs(600);

/// How often an authority is asked whether it has decided: soon at first, and with growing pauses.
const DECISION: RetryPolicy =
    RetryPolicy::new().initial_delay(Duration::from_millis(100)).backoff(1.5).timeout(Duration::from_secs(240));

/// How often what came of an order is written again on a newer view.
const WRITES_MAX: usize = 10;

/// The account is not there any more: somebody has deactivated it, or the authority has lost it.
const NO_ACCOUNT: &str = "urn:ietf:params:acme:error:accountDoesNotExist";

/// Does what is left to do for an order, and writes down what has come of it.
pub async fn process(client: &AcmeClient, order: &CertificateOrder) {
    let mut proofs = Proofs::default();
    let outcome = tokio::time::timeout(ORDER_TIME_MAX, complete(client, order, &mut proofs)).await;
    let outcome = outcome.unwrap_or_else(|_| Err(interrupted("the CA did not complete the order within 10 minutes")));
    if let Err(OrderRefusal { message, .. }) = &outcome {
        tracing::warn!(secret = %order.target(), message, "failed to obtain a certificate; retrying with backoff");
    }
    for _ in 0..WRITES_MAX {
        let (view, now) = (client.store.view(), Timestamp::now());
        let mut plan: Plan = match &outcome {
            Ok((files, renewal)) => certificates::issued(&view, order, files, *renewal, now),
            Err(refusal) => certificates::refuse(&view, order, refusal, now),
        };
        plan.requests.extend(proofs.withdrawal());
        if plan.requests.is_empty() {
            break;
        }
        match client.store.submit(plan.requests).await {
            Ok(_) => break,
            Err(status) => tracing::debug!(%status, "failed to store the result of an ACME order"),
        }
    }
    proofs.remove_records(client).await;
}

/// Something that says nothing about the order: it goes on from where it is.
fn interrupted(message: impl Into<String>) -> OrderRefusal {
    OrderRefusal { message: message.into(), is_final: false, pause: None }
}

/// The certificate, and when the authority wants it renewed.
async fn complete(
    client: &AcmeClient,
    order: &CertificateOrder,
    proofs: &mut Proofs,
) -> Result<(CertificateFiles, Option<Timestamp>), OrderRefusal> {
    let (account, http) = client.account.open().await.map_err(interrupted)?;
    let refused = |error: instant_acme::Error| match error {
        instant_acme::Error::Api(problem) => {
            OrderRefusal { message: words(&problem), is_final: true, pause: http.rest() }
        }
        error => OrderRefusal { pause: http.rest(), ..interrupted(error.to_string()) },
    };
    let placed = match &order.url {
        Some(url) => match account.order(url.clone()).await {
            // The authority forgets what nobody has asked for in days.
            Err(instant_acme::Error::Api(_)) => None,
            placed => Some(placed.map_err(refused)?),
        },
        None => None,
    };
    let (mut placed, key) = match placed.zip(kept_key(client, order)) {
        Some(both) => both,
        None => {
            let placed = place(client, &account, order).await.map_err(refused)?;
            let key = ApplicationKey::generate().map_err(|error| interrupted(error.to_string()))?;
            keep(client, order, placed.url(), &key).await?;
            (placed, key)
        }
    };
    if placed.state().status == OrderStatus::Pending {
        proofs.gather(client, order, &mut placed).await.map_err(refused)?;
        proofs.publish(client).await.map_err(interrupted)?;
        proofs.submit(&mut placed).await.map_err(refused)?;
        placed.poll_ready(&DECISION).await.map_err(refused)?;
    }
    if placed.state().status == OrderStatus::Invalid {
        let message = refusal(&mut placed).await.unwrap_or_else(|| "the CA rejected the order without a reason".into());
        return Err(OrderRefusal { message, is_final: true, pause: http.rest() });
    }
    if placed.state().status == OrderStatus::Ready {
        let hosts: Vec<String> = order.hosts.iter().cloned().collect();
        let request = key.signing_request(&hosts).map_err(|error| interrupted(error.to_string()))?;
        placed.finalize_csr(&request).await.map_err(refused)?;
    }
    let chain = match placed.certificate().await.map_err(refused)? {
        Some(chain) => chain,
        None => placed.poll_certificate(&DECISION).await.map_err(refused)?,
    };
    let end = copepod_identity::chain_expiry(&chain);
    let end = end.ok_or_else(|| interrupted("the CA returned an invalid certificate chain"))?;
    let renewal = renewal_information::suggested(&account, &chain, None).await;
    Ok((CertificateFiles { chain, key: key.to_pem(), authority: None, end }, renewal))
}

/// Places a new order. One that names the certificate that it replaces is spared the authority's rate limits.
async fn place(client: &AcmeClient, account: &Account, order: &CertificateOrder) -> Result<Order, instant_acme::Error> {
    let hosts: Vec<Identifier> = order.hosts.iter().map(|host| Identifier::Dns(host.clone())).collect();
    let replaced = certificates::replaced_chain(&client.store.view(), order);
    if let Some(replaced) = replaced.and_then(|chain| renewal_information::identifier(&chain)) {
        match account.new_order(&NewOrder::new(&hosts).replaces(replaced)).await {
            Ok(placed) => return Ok(placed),
            // It does not know the field, another account has ordered the certificate, or another order replaces it.
            Err(error) => tracing::debug!(%error, "the CA did not accept the order as a renewal; placing a new order"),
        }
    }
    let placed = account.new_order(&NewOrder::new(&hosts)).await;
    if let Err(instant_acme::Error::Api(Problem { r#type: Some(kind), .. })) = &placed
        && kind == NO_ACCOUNT
    {
        client.account.forget().await;
    }
    placed
}

/// What the authority says of the hosts that it has refused.
async fn refusal(placed: &mut Order) -> Option<String> {
    let mut told = Vec::new();
    let mut authorizations = placed.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let Ok(state) = authorization.refresh().await else { continue };
        let problems = state.challenges.iter().filter_map(|challenge| challenge.error.as_ref());
        told.extend(problems.map(|problem| format!("{}: {}", state.identifier(), words(problem))));
    }
    (!told.is_empty()).then(|| told.join("; "))
}

fn words(problem: &Problem) -> String {
    let own = problem.detail.as_deref().or(problem.r#type.as_deref()).unwrap_or("no reason given");
    let more = problem.subproblems.iter().map(|problem| format!("; {problem}"));
    std::iter::once(own.to_owned()).chain(more).collect()
}

/// The key of an order that was placed before, perhaps by another leader.
fn kept_key(client: &AcmeClient, order: &CertificateOrder) -> Option<ApplicationKey> {
    let view = client.store.view();
    let mut data = view.object(&CertificateOrder::key(&order.target()))?.decoded::<Secret>().ok()?.data?;
    ApplicationKey::from_pem(&String::from_utf8(data.remove("tls.key")?.0).ok()?).ok()
}

/// Writes down where the authority has the order, so that it is not placed again.
async fn keep(
    client: &AcmeClient,
    order: &CertificateOrder,
    url: &str,
    key: &ApplicationKey,
) -> Result<(), OrderRefusal> {
    let view = client.store.view();
    let stands = view.object(&CertificateOrder::key(&order.target()));
    let stands = stands.filter(|stands| CertificateOrder::read(stands).as_ref() == Some(order));
    let stands = stands.ok_or_else(|| interrupted("the order has changed"))?;
    let placed = CertificateOrder { url: Some(url.to_owned()), ..order.clone() };
    let request = placed.write(Some(stands), Some(json!(BASE64_STANDARD.encode(key.to_pem()))));
    let written = client.store.submit(vec![request]).await;
    written.map(drop).map_err(|status| interrupted(format!("failed to store the order: {status}")))
}
