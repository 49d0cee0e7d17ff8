//! Sends a message. Only servers do, so the client is built without this on other systems.

use std::net::SocketAddr;

use copepod_api::error_chain;
use copepod_base::task;
use copepod_problems::{AlertMessage, AlertReceiver, ReceiverFormat};
use copepod_transport::pool::PooledClient;
use http_body_util::{BodyExt, Limited};

use crate::{
    TIMEOUT,
    failure::{NotificationFailure, quote},
    http_request, mail,
    mail_server::MailServer,
    trust,
};

/// The longest body of an error response that is read.
const ERROR_BODY_BYTES_MAX: usize = 8192;

const ERROR_CODE_BYTES_MAX: usize = 64;

/// With `addresses`, it connects to one of these and to nothing else: the host is not resolved again. Such a
/// receiver belongs to a namespace, whose users must not read pages through a server, so only an error code is quoted.
pub async fn send(
    receiver: &AlertReceiver,
    message: AlertMessage,
    addresses: Option<Vec<SocketAddr>>,
) -> Result<(), NotificationFailure> {
    if receiver.format == ReceiverFormat::Mail {
        let (server, mail) = mail(receiver, message)?;
        let server = MailServer { addresses, ..server };
        let sent = task::blocking("alert mail", move || server.send(&mail)).await.map_err(|it| it.to_string())?;
        return sent.map_err(|failure| NotificationFailure { reason: format!("SMTP: {}", failure.reason), ..failure });
    }

    let may_quote_text = addresses.is_none();
    let client = match addresses {
        Some(addresses) => PooledClient::pinned(trust(receiver)?.config(), addresses),
        None => PooledClient::external(trust(receiver)?.config(), None),
    };
    let response = client.request(http_request(receiver, message)?);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let response = match tokio::time::timeout_at(deadline, response).await {
        Ok(Ok(response)) if response.status().is_success() => return Ok(()),
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(error_chain(&error).into()),
        Err(_) => return Err(format!("it did not respond within {} s", TIMEOUT.as_secs()).into()),
    };

    let mut reason = format!("it responded with {}", response.status());
    let body = Limited::new(response.into_body(), ERROR_BODY_BYTES_MAX).collect();
    if let Ok(Ok(body)) = tokio::time::timeout_at(deadline, body).await {
        let text = String::from_utf8_lossy(&body.to_bytes()).trim().to_owned();
        if !text.is_empty() && (may_quote_text || is_error_code(&text)) {
            reason = format!("{reason}: {}", quote(&text, receiver));
        }
    }
    Err(reason.into())
}

/// Returns whether a body is only a code such as Slack's `channel_is_archived`.
fn is_error_code(text: &str) -> bool {
    text.len() <= ERROR_CODE_BYTES_MAX && text.chars().all(|it| it.is_ascii_lowercase() || it == '_')
}
