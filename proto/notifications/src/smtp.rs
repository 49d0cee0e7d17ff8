//! A session with a mail server.
//!
//! lettre takes no verifier of certificates. So it checks only that the server holds the certificate's key, and
//! `ServerTrust` checks the certificate before the password or the mail is sent.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
};

use copepod_transport::tls::{self, TlsFailure};
use lettre::{
    Address, Message,
    address::Envelope,
    transport::smtp::{
        Error,
        authentication::DEFAULT_MECHANISMS,
        client::{CertificateStore, SmtpConnection, TlsParameters},
        extension::ClientId,
    },
};

use crate::{
    failure::NotificationFailure,
    mail_server::{MailServer, SmtpEncryption},
};

impl MailServer {
    /// Sends the mail to each recipient separately, so that one refusal does not affect the others. Blocks.
    pub fn send(&self, mail: &Message) -> Result<(), NotificationFailure> {
        let recipients = mail.envelope().to();
        let mut missed: Vec<String> = Vec::new();
        let mut reasons = Vec::new();
        let mut session = None;
        for (index, recipient) in recipients.iter().enumerate() {
            let mut connection = match session.take().map_or_else(|| self.log_in(), Ok) {
                Ok(connection) => connection,
                Err(reason) => {
                    missed.extend(recipients[index..].iter().map(Address::to_string));
                    reasons.push(reason);
                    break;
                }
            };

            // lettre closes the connection after a refusal.
            match send_to(&mut connection, recipient, mail) {
                Ok(()) => session = Some(connection),
                Err(reason) => {
                    missed.push(recipient.to_string());
                    reasons.push(format!("{recipient}: {reason}"));
                }
            }
        }

        if let Some(mut connection) = session {
            // The server has accepted the mail, however the session ends.
            let _ = connection.quit();
        }
        if missed.is_empty() {
            return Ok(());
        }
        let remaining = (missed.len() < recipients.len()).then(|| missed.join(","));
        Err(NotificationFailure { reason: reasons.join("; "), remaining })
    }

    fn log_in(&self) -> Result<SmtpConnection, String> {
        let addresses = self.resolve().map_err(|error| format!("its host cannot be resolved: {error}"))?;
        let mut connection = self.connect(&addresses).map_err(describe)?;
        if self.encryption != SmtpEncryption::None {
            let chain = connection.certificate_chain().map_err(describe)?;
            self.trust.verify_chain(&chain, &self.host).map_err(|refusal| refusal.to_string())?;
        }
        if let Some(login) = &self.login {
            connection.auth(DEFAULT_MECHANISMS, login).map_err(describe)?;
        }
        Ok(connection)
    }

    fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        match &self.addresses {
            Some(addresses) => Ok(addresses.clone()),
            None => Ok((self.host.as_str(), self.port).to_socket_addrs()?.collect()),
        }
    }

    fn connect(&self, addresses: &[SocketAddr]) -> Result<SmtpConnection, Error> {
        tls::install_default_provider();
        let unverified = TlsParameters::builder(self.host.clone())
            .certificate_store(CertificateStore::None)
            .dangerous_accept_invalid_certs(true)
            .build_rustls()?;
        let own_name = hello_name(ClientId::default(), addresses);
        let from_start = (self.encryption == SmtpEncryption::Tls).then_some(&unverified);
        let timeout = Some(self.timeout);
        let mut connection = SmtpConnection::connect(addresses, timeout, &own_name, from_start, None)?;
        if self.encryption == SmtpEncryption::StartTls {
            connection.starttls(&unverified, &own_name)?;
        }
        Ok(connection)
    }
}

fn send_to(connection: &mut SmtpConnection, recipient: &Address, mail: &Message) -> Result<(), String> {
    let sender = mail.envelope().from().cloned();
    let envelope = Envelope::new(sender, vec![recipient.clone()]).map_err(|error| error.to_string())?;
    connection.send(&envelope, &mail.formatted()).map(drop).map_err(describe)
}

/// Returns the name for EHLO, which must be a fully qualified name or an address (RFC 5321, section 2.3.5).
fn hello_name(host_name: ClientId, servers: &[SocketAddr]) -> ClientId {
    if matches!(&host_name, ClientId::Domain(name) if name.contains('.')) {
        return host_name;
    }

    match servers.iter().find_map(|server| source_address(*server).ok()) {
        Some(IpAddr::V4(address)) => ClientId::Ipv4(address),
        Some(IpAddr::V6(address)) => ClientId::Ipv6(address),
        None => ClientId::Ipv4(Ipv4Addr::LOCALHOST),
    }
}

/// Returns the address from which this machine reaches a server. Connecting a UDP socket sends nothing.
fn source_address(server: SocketAddr) -> io::Result<IpAddr> {
    let any = if server.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    Ok(socket.local_addr()?.ip())
}

fn describe(error: Error) -> String {
    TlsFailure::within(&error).map_or_else(|| error.to_string(), |refusal| refusal.to_string())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::{TcpListener, TcpStream},
        sync::mpsc,
    };

    use copepod_api::Timestamp;
    use copepod_problems::{AlertReceiver, render};

    use super::*;

    /// Serves one session, refuses the mailbox `left`, and reports the recipient of each accepted mail.
    fn serve(mut stream: &TcpStream, accepted: &mpsc::Sender<String>) -> io::Result<()> {
        stream.write_all(b"220 mail.test\r\n")?;
        let mut recipient = String::new();
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        while let Some(line) = lines.next() {
            if let Some(address) = line.strip_prefix("RCPT TO:") {
                address.clone_into(&mut recipient);
            } else if line == "DATA" {
                stream.write_all(b"354 continue\r\n")?;
                assert!(lines.any(|line| line == "."));
                accepted.send(recipient.clone()).unwrap();
            }
            let reply = if line.contains("<left@") { "550 no such mailbox\r\n" } else { "250 ok\r\n" };
            stream.write_all(reply.as_bytes())?;
        }
        Ok(())
    }

    #[test]
    fn a_closed_mailbox_does_not_affect_other_recipients() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = AlertReceiver {
            url: format!("smtp://{}?tls=none", listener.local_addr().unwrap()),
            from: "cluster@shop.test".to_owned(),
            to: "ada@shop.test,left@shop.test,bob@shop.test".to_owned(),
            ..AlertReceiver::default()
        };
        let (sender, accepted) = mpsc::channel();
        std::thread::spawn(move || {
            for stream in listener.incoming().take(2) {
                let _ = serve(&stream.unwrap(), &sender);
            }
        });

        let (server, mail) = crate::mail(&receiver, render("", &receiver, &[], Timestamp::now())).unwrap();
        let failure = server.send(&mail).unwrap_err();
        assert_eq!(accepted.try_iter().collect::<Vec<_>>(), ["<ada@shop.test>", "<bob@shop.test>"]);
        assert_eq!(failure.remaining.as_deref(), Some("left@shop.test"));
        assert!(failure.reason.contains("no such mailbox"), "{failure:?}");
    }

    #[test]
    fn a_short_host_name_is_replaced_by_an_address() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (host, expected) in [("s1", "[127.0.0.1]"), ("s1.shop.test", "s1.shop.test")] {
            let name = hello_name(ClientId::Domain(host.to_owned()), &[server.local_addr().unwrap()]);
            assert_eq!(name.to_string(), expected);
        }
    }
}
