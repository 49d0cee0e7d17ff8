//! Orders certificates from an authority by ACME (RFC 8555), while this server leads.
//!
//! What is to be ordered stands in the cluster, and so does how far each order has come (`copepod_controllers`' `CertificateOrder`).
//! Here is only what talks to the authority.

mod account;
mod budget;
mod challenges;
mod dns;
mod http_client;
mod order;
mod proofs;
mod renewal_information;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, acme::AcmeSetting, resource::SECRETS, time::SignedDuration};
use copepod_controllers::{
    server_flags::{FlagValue, ServerFlag},
    services::certificates::{self, AcmeDirectory, CertificateOrder},
};
use copepod_nodes::NodeService;
use copepod_store::ClusterStore;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use self::{
    account::AcmeAccount,
    budget::{DueOrder, OrderBudget},
};
pub use self::{
    account::ExternalAccount,
    dns::{DnsProvider, DnsSolver},
};

/// Let's Encrypt's rate limits last up to a week. A later attempt was planned by a clock that was ahead.
const BACKOFF_MAX: SignedDuration = SignedDuration::from_hours(8 * 24);

/// The longest pause: clocks may be corrected.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// So many delayed orders are reported in one transaction.
const DELAYS_AT_ONCE: usize = 32;

/// Which authority certificates are ordered from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AcmeSettings {
    pub directory: AcmeDirectory,
    /// Writes the proofs for the directory's `dns_domains`.
    pub dns: Option<DnsSolver>,
    /// Where it writes to about certificates.
    pub email: Option<String>,
    /// Who certifies its own server, as PEM. Without it, those that the machine trusts.
    pub authority_pem: Option<String>,
    pub external_account: Option<ExternalAccount>,
    /// The kind of certificates to order, by the name that the CA gives it.
    pub profile: Option<String>,
}

impl From<AcmeSetting> for AcmeSettings {
    fn from(stored: AcmeSetting) -> AcmeSettings {
        AcmeSettings {
            directory: AcmeDirectory { url: stored.directory, dns_domains: Vec::new() },
            dns: None,
            email: Some(stored.email).filter(|email| !email.is_empty()),
            authority_pem: stored.ca_pem,
            external_account: None,
            profile: None,
        }
    }
}

impl AcmeSettings {
    /// Whether orders could be placed at all.
    pub fn check(&self) -> Result<(), String> {
        http_client::AcmeHttpClient::new(self.authority_pem.as_deref()).map(drop)
    }
}

/// What all orders share.
pub(crate) struct AcmeClient {
    store: Arc<dyn ClusterStore>,
    nodes: NodeService,
    account: AcmeAccount,
    /// A certificate has arrived.
    issued: Notify,
}

/// Places orders and fetches certificates until dropped, and starts over whenever the cluster's setting changes.
pub fn run(
    store: Arc<dyn ClusterStore>,
    nodes: NodeService,
    flags: ServerFlag<AcmeSettings>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            let settings = AcmeSettings::in_effect(&store.view(), &flags);
            let changed = until_changed(&*store, &flags, settings.clone());

            match settings {
                Some(settings) => tokio::select! {
                    () = changed => (),
                    () = run_with(store.clone(), nodes.clone(), settings) => return,
                },
                None => changed.await,
            }
        }
    })
}

/// Waits until other settings than `known` are in effect.
async fn until_changed(store: &dyn ClusterStore, flags: &ServerFlag<AcmeSettings>, known: Option<AcmeSettings>) {
    let key = AcmeSettings::key();
    loop {
        let view = store.view();
        if AcmeSettings::in_effect(&view, flags) != known {
            return;
        }

        let mut cursor = store.watch(Some(SECRETS), view.revision());
        drop(view);
        while let Ok(events) = cursor.next().await {
            if events.iter().any(|event| event.object.key == key) {
                break;
            }
        }
    }
}

async fn run_with(store: Arc<dyn ClusterStore>, nodes: NodeService, settings: AcmeSettings) {
    let account = AcmeAccount::new(store.clone(), settings);
    let client = AcmeClient { store, nodes, account, issued: Notify::new() };
    tokio::join!(place_orders(&client), renewal_information::keep(&client));
}

async fn place_orders(client: &AcmeClient) {
    let mut cursor = client.store.watch(Some(SECRETS), client.store.view().revision());
    let mut under_way = FuturesUnordered::new();
    let mut budget = OrderBudget::default();
    loop {
        let (view, now, mut pause) = (client.store.view(), Timestamp::now(), PAUSE_MAX);
        let mut due = Vec::new();
        let is_backoff = |rest: &SignedDuration| rest.is_positive() && *rest <= BACKOFF_MAX;
        for (_, order) in CertificateOrder::all(&view) {
            // The controller is about to replace an order that is for another CA.
            if order.directory != client.account.settings.directory.url {
                continue;
            }
            match order.next_try().map(|at| at.duration_since(now)).filter(is_backoff) {
                Some(rest) => pause = pause.min(rest.unsigned_abs()),
                None => due.push(DueOrder { is_renewal: certificates::replaced_chain(&view, &order).is_some(), order }),
            }
        }
        for order in budget.start(&mut due, Instant::now()) {
            under_way.push(async move {
                let processing = order::process(client, &order);
                let outcome = copepod_base::task::contain_async("ACME order", order.target(), processing).await.ok();
                if outcome.is_none() {
                    // No failure is recorded, so the order is still due.
                    tokio::time::sleep(copepod_controllers::work_queue::PANIC_RETRY.max).await;
                }
                (order.target(), outcome.unwrap_or(true))
            });
        }
        // The write wakes this loop, which then reports the next ones.
        let delayed = due.iter().filter(|due| !due.order.is_delayed && !budget.has_room_for(due)).take(DELAYS_AT_ONCE);
        let requests: Vec<_> = delayed.flat_map(|due| certificates::delay(&view, &due.order, now).requests).collect();
        drop(view);
        if !requests.is_empty()
            && let Err(status) = client.store.submit(requests).await
        {
            tracing::warn!(%status, "failed to report ACME orders that wait for their namespace's share");
        }
        if under_way.is_empty()
            && let Some(clearance) = challenges::clearance(&client.store.view())
            && let Err(status) = client.store.submit(vec![clearance]).await
        {
            tracing::debug!(%status, "failed to remove stale ACME challenges");
        }
        tokio::select! {
            Some((key, is_counted)) = under_way.next(), if !under_way.is_empty() => budget.finish(&key, is_counted),
            () = until_order_changes(client, &mut cursor) => (),
            () = tokio::time::sleep(pause) => (),
        }
    }
}

/// Waits until there may be something new to order.
async fn until_order_changes(client: &AcmeClient, cursor: &mut Box<dyn copepod_store::Cursor>) {
    loop {
        match cursor.next().await {
            Ok(events) if events.iter().any(|event| CertificateOrder::read(&event.object).is_some()) => return,
            Ok(_) => (),
            Err(_) => {
                *cursor = client.store.watch(Some(SECRETS), client.store.view().revision());
                return;
            }
        }
    }
}
