//! Proofs in the DNS (DNS-01): the only ones for names with `*`, and for clusters that an authority cannot reach.

mod dynamic_update;
mod webhook;

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use self::{dynamic_update::UpdateServer, webhook::DnsWebhook};

/// For one record. A webhook may call a provider's API, and some of those take long.
const CHANGE_MAX: Duration = Duration::from_secs(120);

/// Who changes records.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DnsProvider {
    /// `host:port` of a name server that takes updates.
    Server(String),
    /// The URL of a program.
    Webhook(String),
}

/// Writes proofs into the DNS.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct DnsSolver {
    provider: DnsProvider,
    key: Option<String>,
    /// Until all name servers of a zone have a new record.
    propagation: Duration,
}

enum RecordWriter {
    Server(UpdateServer),
    Webhook(Box<DnsWebhook>),
}

pub struct TxtRecord {
    /// With a dot at its end.
    name: String,
    value: String,
}

#[derive(Clone, Copy)]
enum RecordChange {
    Add,
    Remove,
}

impl TxtRecord {
    pub fn proving(host: &str, value: String) -> TxtRecord {
        TxtRecord { name: format!("_acme-challenge.{}.", host.trim_start_matches("*.")), value }
    }
}

/// Without its key.
impl fmt::Debug for DnsSolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DnsSolver")
    }
}

impl DnsSolver {
    /// `key` is a TSIG key for a server, and `USER:PASSWORD` for a webhook.
    pub fn new(provider: DnsProvider, key: Option<&str>, propagation: Duration) -> Result<DnsSolver, String> {
        let key = key.map(|key| key.trim().to_owned());
        let solver = DnsSolver { provider, key, propagation };
        solver.writer()?;
        Ok(solver)
    }

    /// Adds records beside those that their names have, and waits until they have spread.
    pub(super) async fn publish(&self, records: &[TxtRecord]) -> Result<(), String> {
        for record in records {
            let added = self.change(RecordChange::Add, record).await;
            added.map_err(|why| format!("failed to write the TXT record {}: {why}", record.name))?;
        }
        tokio::time::sleep(self.propagation).await;
        Ok(())
    }

    pub(super) async fn withdraw(&self, records: &[TxtRecord]) {
        for record in records {
            if let Err(why) = self.change(RecordChange::Remove, record).await {
                tracing::warn!(record = record.name, why, "failed to remove the TXT record of a DNS-01 challenge");
            }
        }
    }

    fn writer(&self) -> Result<RecordWriter, String> {
        let key = self.key.as_deref();
        Ok(match &self.provider {
            DnsProvider::Server(address) => RecordWriter::Server(UpdateServer::new(address, key)?),
            DnsProvider::Webhook(url) => RecordWriter::Webhook(Box::new(DnsWebhook::new(url, key)?)),
        })
    }

    async fn change(&self, change: RecordChange, record: &TxtRecord) -> Result<(), String> {
        let changed = async {
            match self.writer()? {
                RecordWriter::Server(server) => server.change(change, record).await,
                RecordWriter::Webhook(webhook) => webhook.change(change, record).await,
            }
        };
        tokio::time::timeout(CHANGE_MAX, changed).await.unwrap_or_else(|_| Err("timed out".to_owned()))
    }
}
