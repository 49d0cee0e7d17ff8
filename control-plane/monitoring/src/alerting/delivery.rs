//! Sends one message. The receiver of a namespace is sent to only at addresses that `ReceiverNetworks` permits.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use copepod_alerts::{Alert, AlertReceiver, ReceiverNetworks, as_routed, namespace_of};
use copepod_api::{Timestamp, cidr::IpNet};
use copepod_base::task;
use copepod_notifications::NotificationFailure;
use copepod_problems::{AlertMessage, render};
use copepod_replica::{RaftMember, Replica};
use copepod_store::View;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};

#[derive(Clone)]
pub struct Courier {
    view: View,
    servers: Vec<RaftMember>,
}

impl Courier {
    pub fn new(view: &View, replica: &Replica) -> Courier {
        Courier { view: view.clone(), servers: replica.members() }
    }

    pub async fn send(&self, id: &str, receiver: &AlertReceiver, alerts: &[Alert]) -> Result<(), NotificationFailure> {
        self.send_message(id, receiver, render(id, receiver, alerts, Timestamp::now())).await
    }

    pub async fn send_message(
        &self,
        id: &str,
        receiver: &AlertReceiver,
        message: AlertMessage,
    ) -> Result<(), NotificationFailure> {
        if self.view.is_rehearsal() {
            return Err("this cluster is a rehearsal, and sends no alerts".to_owned().into());
        }

        let addresses = match namespace_of(id) {
            Some(namespace) => Some(self.permitted(namespace, copepod_notifications::destination(receiver)?).await?),
            None => None,
        };
        copepod_notifications::send(receiver, message, addresses).await
    }

    /// The addresses of a host and port that the receivers of a namespace may reach. Fails if there is none.
    pub async fn permitted(&self, namespace: &str, destination: (String, u16)) -> Result<Vec<SocketAddr>, String> {
        let (courier, namespace) = (self.clone(), namespace.to_owned());
        let resolve = move || courier.resolve(&namespace, &destination);
        task::blocking("alert receiver lookup", resolve).await.map_err(|error| error.to_string())?
    }

    fn resolve(&self, namespace: &str, destination: &(String, u16)) -> Result<Vec<SocketAddr>, String> {
        let found = destination.to_socket_addrs().map_err(|error| format!("its host cannot be resolved: {error}"))?;
        let networks = ReceiverNetworks::new(&self.view, namespace, self.networks_of_servers()?);
        let mut permitted = Vec::new();
        let mut refusal = "its host has no address".to_owned();
        for address in found {
            match networks.refusal(address.ip()) {
                None => permitted.push(address),
                Some(why) => {
                    let address = as_routed(address.ip());
                    refusal = format!(
                        "{address} {why}, which the receivers of a namespace may not reach; an administrator can allow \
                         it with `copepod alerts allow {address} -n {namespace}`"
                    );
                }
            }
        }
        if permitted.is_empty() { Err(refusal) } else { Ok(permitted) }
    }

    fn networks_of_servers(&self) -> Result<Vec<IpNet>, String> {
        let ip = |socket: SockaddrStorage| {
            let ipv4 = socket.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
            ipv4.or_else(|| socket.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
        };
        let links = getifaddrs().map_err(|error| format!("the server cannot list its own addresses: {error}"))?;
        let subnets = links.filter_map(|link| IpNet::with_netmask(ip(link.address?)?, ip(link.netmask?)?).ok());
        let servers = self.servers.iter().flat_map(|server| server.address.to_socket_addrs().into_iter().flatten());
        Ok(subnets.chain(servers.map(|address| IpNet::from(address.ip()))).collect())
    }
}
