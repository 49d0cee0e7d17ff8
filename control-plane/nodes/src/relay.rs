//! Passes WireGuard datagrams between nodes that cannot reach each other. The server cannot read them.
//!
//! Any server relays, also without a quorum. A node opens a connection of its own for this, so that heartbeats never
//! queue behind pod traffic. Like a router, the relay drops what the receiver does not take in time.

use std::sync::Arc;

use bytes::Bytes;
use copepod_base::task;
use copepod_proto::nodes::RelayedDatagram;
use dashmap::DashMap;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tonic::Status;

/// The datagrams that may wait for one node: about 25 ms at 100 Mbit/s.
const QUEUE: usize = 256;

/// No UDP datagram is longer.
const DATAGRAM_BYTES_MAX: usize = 65_535;

type Outbox = mpsc::Sender<Result<RelayedDatagram, Status>>;

#[derive(Default)]
pub struct Relay {
    nodes: DashMap<String, Outbox>,
}

impl Relay {
    /// Relays what a node sends while `is_member` holds for it, and returns what others send to it. A newer stream of the
    /// node replaces this one.
    pub fn open(
        self: &Arc<Relay>,
        node: String,
        mut inbound: impl Stream<Item = Result<RelayedDatagram, Status>> + Send + Unpin + 'static,
        is_member: impl Fn(&str) -> bool + Send + 'static,
    ) -> mpsc::Receiver<Result<RelayedDatagram, Status>> {
        let (outbox, outbound) = mpsc::channel(QUEUE);
        if let Some(former) = self.nodes.insert(node.clone(), outbox.clone()) {
            // An attempt that the node has given up may arrive last. The node must then connect again.
            let _ = former.try_send(Err(Status::aborted("a newer connection of this node replaces this one")));
        }
        let relay = self.clone();
        task::isolated("relay connection", async move {
            let mut n_datagrams = 0_usize;
            while let Some(Ok(RelayedDatagram { node: to, data })) = inbound.next().await {
                if data.len() > DATAGRAM_BYTES_MAX || n_datagrams.is_multiple_of(QUEUE) && !is_member(&node) {
                    break;
                }
                n_datagrams += 1;
                let receiver = relay.nodes.get(&to).map(|receiver| receiver.clone());
                let _ = match receiver {
                    Some(receiver) => receiver.try_send(Ok(RelayedDatagram { node: node.clone(), data })),
                    None => outbox.try_send(Ok(RelayedDatagram { node: to, data: Bytes::new() })),
                };
                // Otherwise a burst fills the queue before the receiver's connection has had a turn.
                if n_datagrams.is_multiple_of(QUEUE / 8) {
                    tokio::task::yield_now().await;
                }
            }
            relay.nodes.remove_if(&node, |_, current| current.same_channel(&outbox));
        });
        outbound
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    fn datagram(node: &str, data: &'static str) -> RelayedDatagram {
        RelayedDatagram { node: node.into(), data: data.into() }
    }

    #[tokio::test]
    async fn datagrams_name_their_sender_and_a_slow_receiver_delays_nobody() {
        let relay = Arc::new(Relay::default());
        let mut slow = relay.open("b".into(), stream::pending(), |_| true);
        let sent = std::iter::repeat_n(datagram("b", "x"), 2 * QUEUE).chain([datagram("absent", "x")]);
        let mut answers = relay.open("a".into(), stream::iter(sent.map(Ok)), |_| true);
        assert_eq!(answers.recv().await.unwrap().unwrap(), datagram("absent", ""));
        assert_eq!(slow.len(), QUEUE);
        assert_eq!(slow.recv().await.unwrap().unwrap(), datagram("a", "x"));

        let mut removed = relay.open("c".into(), stream::iter([Ok(datagram("b", "x"))]), |_| false);
        assert!(removed.recv().await.is_none());
        assert_eq!(slow.len(), QUEUE - 1);
    }

    #[tokio::test]
    async fn a_replaced_stream_is_told() {
        let relay = Arc::new(Relay::default());
        let [mut former, newer] = [(); 2].map(|()| relay.open("a".into(), stream::pending(), |_| true));
        assert!(former.try_recv().unwrap().is_err());
        assert!(newer.is_empty());
    }
}
