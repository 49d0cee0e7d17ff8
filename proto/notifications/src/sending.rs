//! Sends a message. Only servers do, so the client is built without this on other systems.

use std::net::SocketAddr;

use copepod_api::{Timestamp, error_chain};
use copepod_base::task;
use copepod_problems::{Alert, AlertReceiver, ReceiverFormat, render};
use copepod_transport::pool::PooledClient;

use crate::{TIMEOUT, http_request, mail, mail_server::MailServer, trust};

/// With `addresses`, it connects to one of these and to nothing else: the host is not resolved again.
pub async fn send(
    name: &str,
    receiver: &AlertReceiver,
    alerts: &[Alert],
    addresses: Option<Vec<SocketAddr>>,
) -> Result<(), String> {
    let message = render(name, receiver, alerts, Timestamp::now());
    if receiver.format == ReceiverFormat::Mail {
        let (server, mail) = mail(receiver, message)?;
        let server = MailServer { addresses, ..server };
        let sent = task::blocking("alert mail", move || server.send(&mail)).await.map_err(|it| it.to_string())?;
        return sent.map_err(|error| format!("SMTP: {error}"));
    }
    let client = match addresses {
        Some(addresses) => PooledClient::pinned(trust(receiver)?.config(), addresses),
        None => PooledClient::external(trust(receiver)?.config(), None),
    };
    let response = client.request(http_request(receiver, message)?);
    match tokio::time::timeout(TIMEOUT, response).await {
        Ok(Ok(response)) if response.status().is_success() => Ok(()),
        Ok(Ok(response)) => Err(format!("it responded with {}", response.status())),
        Ok(Err(error)) => Err(error_chain(&error)),
        Err(_) => Err(format!("it did not respond within {} s", TIMEOUT.as_secs())),
    }
}
