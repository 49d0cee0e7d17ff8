//! Orders certificates from an authority by ACME (RFC 8555), while this server leads.
//!
//! What is to be ordered stands in the cluster, and so does how far each order has come (`copepod_controllers`' `CertificateOrder`).
//! Here is only what talks to the authority.

mod account;
mod challenges;
mod dns;
pub(crate) mod http_client;
mod order;
mod proofs;
mod renewal_information;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Key, Timestamp, resource::SECRETS};
use copepod_controllers::services::certificates::{AcmeDirectory, CertificateOrder};
use copepod_nodes::NodeService;
use copepod_store::ClusterStore;
use futures::{StreamExt, stream::FuturesUnordered};

use self::account::AcmeAccount;
pub use self::dns::{DnsProvider, DnsSolver};

/// How many orders are under way at once. Each waits for the authority most of the time.
const ORDERS_AT_ONCE: usize = 16;

/// How many orders are placed in a while. Let's Encrypt takes three hundred in three hours, and some are for people.
const ORDERS_MAX: usize = 250;
const ORDERS_PERIOD: Duration = Duration::from_secs(3 * 3600);

/// The longest pause: clocks may be corrected.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Which authority certificates are ordered from.
#[derive(Clone, Debug)]
pub struct AcmeSettings {
    pub directory: AcmeDirectory,
    /// Writes the proofs for the directory's `dns_domains`.
    pub dns: Option<DnsSolver>,
    /// Where it writes to about certificates.
    pub email: Option<String>,
    /// Who certifies its own server, as PEM. Without it, those that the machine trusts.
    pub authority_pem: Option<String>,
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
}

/// Places orders and fetches certificates until dropped.
pub async fn run(store: Arc<dyn ClusterStore>, nodes: NodeService, settings: AcmeSettings) {
    let account = AcmeAccount::new(store.clone(), settings);
    let client = AcmeClient { store, nodes, account };
    tokio::join!(place_orders(&client), renewal_information::keep(&client));
}

async fn place_orders(client: &AcmeClient) {
    let mut cursor = client.store.watch(Some(SECRETS), client.store.view().revision());
    let mut under_way = FuturesUnordered::new();
    let mut busy: BTreeSet<Key> = BTreeSet::new();
    let mut placed: VecDeque<Instant> = VecDeque::new();
    loop {
        let mut pause = PAUSE_MAX;
        let now = Timestamp::now();
        while placed.front().is_some_and(|at| at.elapsed() > ORDERS_PERIOD) {
            placed.pop_front();
        }
        for (key, order) in CertificateOrder::all(&client.store.view()) {
            let rest = order.next_try().map(|at| at.duration_since(now)).filter(|rest| rest.is_positive());
            if busy.contains(&key) || busy.len() >= ORDERS_AT_ONCE || placed.len() >= ORDERS_MAX {
                continue;
            }
            if let Some(rest) = rest {
                pause = pause.min(rest.unsigned_abs());
                continue;
            }
            placed.push_back(Instant::now());
            busy.insert(key.clone());
            under_way.push(async move {
                order::process(client, &order).await;
                key
            });
        }
        if busy.is_empty()
            && let Some(clearance) = challenges::clearance(&client.store.view())
            && let Err(status) = client.store.submit(vec![clearance]).await
        {
            tracing::debug!(%status, "old proofs could not be taken back");
        }
        tokio::select! {
            Some(key) = under_way.next(), if !under_way.is_empty() => drop(busy.remove(&key)),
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
