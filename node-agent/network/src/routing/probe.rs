//! Probes between nodes that use pod addresses at both ends.
//!
//! Some networks drop packets between pods of different nodes: clouds, for example, know the address of each machine
//! and drop packets with any other. No error reports that. So each node answers probes at an address of its pod range,
//! and its neighbours send probes of the largest size that a pod may use.

use std::{
    io::{self, ErrorKind},
    net::Ipv4Addr,
    time::Duration,
};

use copepod_base::task;
use copepod_primitives::cidr::Ipv4Net;
use tokio::net::UdpSocket;

/// The port next to that of the tunnel.
pub const PORT: u16 = 8471;

/// The MTU if that of the uplink is unknown.
pub const DEFAULT_MTU: u32 = 1500;

/// The size of the IP and UDP headers.
const HEADERS: u32 = 28;

/// The largest probe that is answered: no known link carries more.
const PACKET: usize = 65_535;

const QUESTION: u8 = b'?';
/// Answers differ from questions, or two nodes could answer each other forever.
const ANSWER: u8 = b'!';

/// How often a probe is sent, and how long to wait for an answer. New links lose the first packet.
const TRIES: usize = 3;
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// The pause after an error of the socket.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The address at which a node answers: the one of its pod range that is reserved for that.
pub fn address(pods: Ipv4Net) -> Ipv4Addr {
    (u32::from(pods.network()) + 1).into()
}

pub async fn answer(address: Ipv4Addr) -> io::Result<()> {
    let socket = UdpSocket::bind((address, PORT)).await?;
    task::essential("probe responder", async move {
        let mut packet = vec![0; PACKET];
        loop {
            match socket.recv_from(&mut packet).await {
                Ok((length, from)) if packet[..length].first() == Some(&QUESTION) => {
                    packet[0] = ANSWER;
                    let _ = socket.send_to(&packet[..length], from).await;
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
            }
        }
    })
    .detach();
    Ok(())
}

/// Whether one of these nodes answers packets of this size.
pub async fn any_answers(from: Ipv4Addr, to: Vec<Ipv4Addr>, mtu: u32) -> bool {
    let probes = to.into_iter().map(|to| answers(from, to, mtu));
    futures::future::join_all(probes).await.contains(&true)
}

async fn answers(from: Ipv4Addr, to: Ipv4Addr, mtu: u32) -> bool {
    let exchange = async {
        let socket = UdpSocket::bind((from, 0)).await?;
        socket.connect((to, PORT)).await?;
        let question = vec![QUESTION; mtu.saturating_sub(HEADERS) as usize];
        let mut answer = vec![0; question.len() + 1];
        for _ in 0..TRIES {
            socket.send(&question).await?;
            if let Ok(length) = tokio::time::timeout(ANSWER_MAX, socket.recv(&mut answer)).await {
                return length.map(|length| length == question.len());
            }
        }
        Ok(false)
    };
    match exchange.await {
        Ok(is_whole) => is_whole,
        // The agent is not running, and the node's kernel says so from the same address: packets arrive.
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    }
}
