//! Which addresses of this node belong to a pod, and the datagrams in which nodes ask each other about that.
//!
//! They use the port of probes. A request is a kind and an IPv6 or mapped IPv4 address, and an answer is a kind and, for
//! a held address, a number of milliseconds. A node ignores a kind that it does not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    path::PathBuf,
    sync::Mutex,
    time::Duration,
};

use copepod_base::lock;
use tokio::{sync::Notify, time::Instant};

/// Asks who holds an address of the receiver. The answer is `VACANT` or `HELD`.
const QUERY: u8 = b'q';
const VACANT: u8 = b'V';
const HELD: u8 = b'H';

/// Reports that a pod of the sender has exited. The receiver acts only on the answer to its own `QUERY`.
const EXIT: u8 = b'x';
const NOTED: u8 = b'N';

/// An older pod's age is not reported, because the clocks of two machines drift apart, and one may have been paused.
const AGE_MAX: Duration = Duration::from_secs(120);

/// Further exits are dropped until the pending ones were handled. A node has at most 254 pods.
const PENDING_EXITS_MAX: usize = 4096;

/// What a node knows of one of its pod addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressHolder {
    Vacant,
    /// The holder has no connection that was opened longer ago than this.
    Recent(Duration),
    Established,
}

impl AddressHolder {
    pub fn decode(answer: &[u8]) -> Option<AddressHolder> {
        match answer.split_first()? {
            (&VACANT, _) => Some(AddressHolder::Vacant),
            (&HELD, age) => Some(match age.first_chunk() {
                Some(age) => AddressHolder::Recent(Duration::from_millis(u32::from_be_bytes(*age).into())),
                None => AddressHolder::Established,
            }),
            _ => None,
        }
    }

    fn encode(self) -> Vec<u8> {
        match self {
            AddressHolder::Vacant => vec![VACANT],
            AddressHolder::Recent(age) => [&[HELD], &(age.as_millis() as u32).to_be_bytes()[..]].concat(),
            AddressHolder::Established => vec![HELD],
        }
    }
}

pub fn query(address: IpAddr) -> Vec<u8> {
    request(QUERY, address)
}

pub fn exit_notice(address: IpAddr) -> Vec<u8> {
    request(EXIT, address)
}

/// The pods that have a link. No lock is held during disk I/O, so the thread of probes may read this.
#[derive(Default)]
pub struct PodPresence {
    pods: Mutex<BTreeMap<IpAddr, PresentPod>>,
    /// The nodes whose connections this node has aborted, by their probe address, with the start of their silence.
    given_up: Mutex<BTreeMap<IpAddr, Instant>>,
    /// The probe addresses of the other nodes. A pod may reach the port too, but must not cause work.
    nodes: Mutex<BTreeSet<IpAddr>>,
    /// The addresses of pods on any node that may have exited.
    exits: Mutex<BTreeSet<IpAddr>>,
    has_exits: Notify,
}

struct PresentPod {
    /// `None` if an earlier process attached the pod.
    attached_at: Option<Instant>,
    netns: Option<PathBuf>,
}

impl PodPresence {
    /// Records a pod's addresses. A pod that is already present keeps its age.
    pub fn add(&self, addresses: &[IpAddr], netns: Option<PathBuf>, attached_at: Option<Instant>) {
        let mut pods = lock(&self.pods);
        for address in addresses {
            pods.entry(*address).or_insert(PresentPod { attached_at, netns: None }).netns.clone_from(&netns);
        }
    }

    pub fn remove(&self, addresses: &[IpAddr]) {
        for address in addresses {
            lock(&self.pods).remove(address);
            self.note_exit(*address);
        }
    }

    pub fn set_nodes(&self, nodes: BTreeSet<IpAddr>) {
        *lock(&self.nodes) = nodes;
    }

    pub fn netns_of(&self, address: IpAddr) -> Option<PathBuf> {
        lock(&self.pods).get(&address)?.netns.clone()
    }

    /// Records that the connections to a node were aborted. If that node returns before it has aborted its own ends,
    /// it learns from our answers that they are dead.
    pub fn give_up(&self, node: IpAddr, silent_since: Instant) {
        let mut given_up = lock(&self.given_up);
        given_up.retain(|_, since| since.elapsed() < AGE_MAX);
        given_up.insert(node, silent_since);
    }

    /// Returns the state of an address of this node. `asker` is the probe address of another node.
    pub fn holder(&self, address: IpAddr, asker: Option<IpAddr>) -> AddressHolder {
        let Some(attached_at) = lock(&self.pods).get(&address).map(|pod| pod.attached_at) else {
            return AddressHolder::Vacant;
        };
        let given_up_at = asker.and_then(|asker| lock(&self.given_up).get(&asker).copied());

        match attached_at.max(given_up_at).map(|since| since.elapsed()) {
            Some(age) if age < AGE_MAX => AddressHolder::Recent(age),
            _ => AddressHolder::Established,
        }
    }

    /// Waits for addresses whose pods may have exited. It may be cancelled without loss.
    pub async fn next_exits(&self) -> BTreeSet<IpAddr> {
        self.has_exits.notified().await;
        std::mem::take(&mut *lock(&self.exits))
    }

    /// Handles a request of another node.
    pub fn answer(&self, request: &[u8], asker: IpAddr) -> Option<Vec<u8>> {
        let (kind, address) = request.split_first()?;
        let address = Ipv6Addr::from(*address.first_chunk::<16>()?).to_canonical();
        match *kind {
            QUERY => Some(self.holder(address, Some(asker)).encode()),
            EXIT if lock(&self.nodes).contains(&asker) => {
                self.note_exit(address);
                Some(vec![NOTED])
            }
            _ => None,
        }
    }

    fn note_exit(&self, address: IpAddr) {
        let mut exits = lock(&self.exits);
        if exits.len() < PENDING_EXITS_MAX {
            exits.insert(address);
            self.has_exits.notify_one();
        }
    }
}

fn request(kind: u8, address: IpAddr) -> Vec<u8> {
    let address = match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    [&[kind], &address.octets()[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 1, 2));
    const ASKER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 2, 1));

    fn asked(presence: &PodPresence, asker: IpAddr) -> AddressHolder {
        AddressHolder::decode(&presence.answer(&query(POD), asker).unwrap()).unwrap()
    }

    #[test]
    fn an_address_is_vacant_only_without_a_pod_and_only_a_new_pod_has_an_age() {
        let presence = PodPresence::default();
        assert_eq!(asked(&presence, ASKER), AddressHolder::Vacant);

        presence.add(&[POD], None, None);
        presence.add(&[POD], None, Some(Instant::now()));
        assert_eq!(asked(&presence, ASKER), AddressHolder::Established, "a repeated attachment is no new pod");

        presence.remove(&[POD]);
        assert_eq!(asked(&presence, ASKER), AddressHolder::Vacant);

        presence.add(&[POD], None, Some(Instant::now()));
        assert!(matches!(asked(&presence, ASKER), AddressHolder::Recent(_)));
    }

    #[test]
    fn only_the_node_that_was_given_up_learns_that_its_connections_are_dead() {
        let presence = PodPresence::default();
        presence.add(&[POD], None, None);
        let silence = Duration::from_secs(15);
        presence.give_up(ASKER, Instant::now() - silence);

        assert!(matches!(asked(&presence, ASKER), AddressHolder::Recent(age) if age >= silence));
        assert_eq!(asked(&presence, "10.244.3.1".parse().unwrap()), AddressHolder::Established);
    }

    #[test]
    fn only_a_node_may_report_an_exit() {
        let presence = PodPresence::default();
        presence.set_nodes([ASKER].into());
        assert_eq!(presence.answer(&exit_notice(POD), "10.244.2.7".parse().unwrap()), None);
        assert!(lock(&presence.exits).is_empty());

        assert_eq!(presence.answer(&exit_notice(POD), ASKER), Some(vec![NOTED]));
        assert_eq!(*lock(&presence.exits), [POD].into());
    }

    #[test]
    fn answers_and_truncated_requests_get_no_answer() {
        let presence = PodPresence::default();
        for datagram in [&[][..], &query(POD)[..16], &[VACANT; 17], &[NOTED; 17]] {
            assert_eq!(presence.answer(datagram, ASKER), None);
        }
    }
}
