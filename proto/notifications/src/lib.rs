//! Sends one message to one receiver, by HTTP or SMTP. No error quotes the URL, which is often a credential.
//!
//! Servers send alerts with it, and the client checks the settings of a new receiver.

#[cfg(target_os = "linux")]
mod failure;
mod mail_server;
#[cfg(target_os = "linux")]
mod sending;
#[cfg(target_os = "linux")]
mod smtp;

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{Timestamp, percent_encoding};
use copepod_problems::{AlertMessage, AlertReceiver, ReceiverFormat, render};
use copepod_transport::{proxy::is_loopback, tls::ServerTrust};
use http::{Method, Request, header::AUTHORIZATION};
use http_body_util::Full;
use lettre::{
    Message,
    message::{Mailbox, Mailboxes, header::ContentType},
    transport::smtp::authentication::Credentials,
};
use url::{Position, Url};

use crate::mail_server::{MailServer, SmtpEncryption};
#[cfg(target_os = "linux")]
pub use crate::{failure::NotificationFailure, sending::send};

/// For a whole HTTP request, and for each step of SMTP.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Each of these characters ends the host of a URL, and generated passwords often contain one.
const LOGIN_ADVICE: &str = "in a user name or password, write / as %2F, ? as %3F and # as %23";

/// Says what is wrong with the settings of a receiver, without sending anything.
pub fn check_receiver(receiver: &AlertReceiver) -> Result<(), String> {
    let message = render("", receiver, &[], Timestamp::now());
    receiver.check_releases()?;
    trust(receiver)?;
    match receiver.format {
        ReceiverFormat::Mail => mail(receiver, message).map(drop),
        _ => http_request(receiver, message).map(drop),
    }
}

/// The host that a receiver is sent to, without the brackets of an IPv6 address, and its port.
pub fn destination(receiver: &AlertReceiver) -> Result<(String, u16), String> {
    if receiver.format == ReceiverFormat::Mail {
        let (server, _) = mail(receiver, render("", receiver, &[], Timestamp::now()))?;
        return Ok((server.host, server.port));
    }
    let (url, _) = parse_url(receiver, ["https", "http"])?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    Ok((host.to_owned(), url.port_or_known_default().unwrap_or_default()))
}

fn trust(receiver: &AlertReceiver) -> Result<ServerTrust, String> {
    let ca = Some(receiver.ca.as_str()).filter(|ca| !ca.is_empty());
    ServerTrust::bundle_or_system(ca).map_err(|error| format!("invalid CA: {error}"))
}

/// The URL without its user and password, and those two.
fn parse_url(receiver: &AlertReceiver, schemes: [&str; 2]) -> Result<(Url, Option<(String, String)>), String> {
    let mut url = Url::parse(&receiver.url).map_err(|error| match receiver.url.contains('@') {
        true => format!("invalid URL: {error}; {LOGIN_ADVICE}"),
        false => format!("invalid URL: {error}"),
    })?;
    if !schemes.contains(&url.scheme()) || url.host_str().is_none_or(str::is_empty) {
        return Err(format!("invalid URL: this format needs {}://HOST or {}://HOST", schemes[0], schemes[1]));
    }
    let decode = |text: &str| percent_encoding::decode(text).unwrap_or_else(|| text.to_owned());
    let login = (decode(url.username()), decode(url.password().unwrap_or_default()));
    let _ = (url.set_username(""), url.set_password(None));
    Ok((url, Some(login).filter(|(user, password)| !user.is_empty() || !password.is_empty())))
}

fn http_request(receiver: &AlertReceiver, message: AlertMessage) -> Result<Request<Full<bytes::Bytes>>, String> {
    let (mut url, login) = parse_url(receiver, ["https", "http"])?;
    if receiver.format == ReceiverFormat::Alertmanager && !url.path().ends_with("/api/v2/alerts") {
        url.set_path(&format!("{}/api/v2/alerts", url.path().trim_end_matches('/')));
    }
    let method = if receiver.format == ReceiverFormat::Heartbeat { Method::GET } else { Method::POST };
    let body = if method == Method::GET { String::new() } else { message.body };
    let mut request = Request::builder().method(method).uri(url.as_str()).header("user-agent", "Copepod");
    for (name, value) in message.headers {
        request = request.header(name, value);
    }
    let authorization = match (login, receiver.token.as_str()) {
        (None, "") => None,
        (None, token) => Some(format!("Bearer {token}")),
        (Some((user, password)), "") => Some(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))),
        _ => return Err("give either a token or a user in the URL, not both".to_owned()),
    };
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    request.body(Full::from(body)).map_err(|error| format!("invalid URL or token: {error}"))
}

fn mail(receiver: &AlertReceiver, message: AlertMessage) -> Result<(MailServer, Message), String> {
    let (url, login) = parse_url(receiver, ["smtp", "smtps"])?;
    if url[Position::BeforePath..].contains('@') {
        return Err(format!("invalid URL: {LOGIN_ADVICE}"));
    }

    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let (encryption, port) = match (url.scheme(), url.query()) {
        ("smtps", None) => (SmtpEncryption::Tls, 465),
        ("smtp", None) => (SmtpEncryption::StartTls, 587),
        ("smtp", Some("tls=none")) if login.is_none() || is_loopback(host) => (SmtpEncryption::None, 25),
        ("smtp", Some("tls=none")) => return Err("a password is not sent without TLS; remove ?tls=none".to_owned()),
        _ => return Err("invalid URL: the only parameter is ?tls=none, for smtp://".to_owned()),
    };
    let server = MailServer {
        host: host.to_owned(),
        port: url.port().unwrap_or(port),
        addresses: None,
        encryption,
        trust: trust(receiver)?,
        login: login.map(|(user, password)| Credentials::new(user, password)),
        timeout: TIMEOUT,
    };
    let from: Mailbox =
        receiver.from.parse().map_err(|error| format!("invalid sender {:?}: {error}", receiver.from))?;
    let to: Mailboxes =
        receiver.to.parse().map_err(|error| format!("invalid recipients {:?}: {error}", receiver.to))?;
    let id = format!("<{:032x}@{}>", rand::random::<u128>(), from.email.domain());
    let mail =
        Message::builder().from(from).message_id(Some(id)).subject(message.title).header(ContentType::TEXT_PLAIN);
    let mail = to.into_iter().fold(mail, |mail, to| mail.to(to)).body(message.body);
    Ok((server, mail.map_err(|error| format!("invalid mail: {error}"))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_that_ends_the_host_is_explained_without_being_quoted() {
        for url in ["smtp://KEY:Bab/cd@mail.test:587", "smtp://KEY:123/cd@mail.test", "smtps://KEY:#cd@mail.test"] {
            let receiver = AlertReceiver { url: url.into(), format: ReceiverFormat::Mail, ..AlertReceiver::default() };
            let error = destination(&receiver).unwrap_err();
            assert!(error.contains("%2F") && !error.contains("cd"), "{url}: {error}");
        }
    }
}
