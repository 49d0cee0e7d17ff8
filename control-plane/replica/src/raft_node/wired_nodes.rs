//! A fixture: three Raft nodes without threads, which reach each other by their addresses.

use std::{any::Any, cell::RefCell, collections::BTreeMap, io::Read, rc::Rc, sync::atomic::AtomicBool};

use bytes::Bytes;

use super::{IncomingSnapshot, RaftNode};
use crate::{
    OpenError, RaftEffects, RaftInput, RaftMember, ReplicaConfig, ReplicaStart, SnapshotWork, snapshot::SnapshotState,
    tests::disk::FakeDisk,
};

enum Sent {
    Messages(Vec<Bytes>),
    Snapshot(Bytes, Box<dyn Read + Send>),
    Work(SnapshotWork),
}

/// Queues everything with the address that it is for.
struct Wire(String, Rc<RefCell<Vec<(String, Sent)>>>);

impl RaftEffects for Wire {
    fn send(&mut self, to: &RaftMember, messages: Vec<Bytes>) {
        self.1.borrow_mut().push((to.address.clone(), Sent::Messages(messages)));
    }
    fn send_snapshot(&mut self, to: &RaftMember, message: Bytes, data: Box<dyn Read + Send>) {
        self.1.borrow_mut().push((to.address.clone(), Sent::Snapshot(message, data)));
    }
    fn write_snapshot(&mut self, work: SnapshotWork) {
        self.1.borrow_mut().push((self.0.clone(), Sent::Work(work)));
    }
    fn drop_in_background(&mut self, _: Box<dyn Any + Send>) {}
}

/// Servers by their addresses.
#[derive(Default)]
pub struct WiredNodes {
    pub nodes: BTreeMap<String, RaftNode<FakeDisk>>,
    sent: Rc<RefCell<Vec<(String, Sent)>>>,
    pub disks: [FakeDisk; 3],
}

impl WiredNodes {
    pub fn of_three() -> WiredNodes {
        let mut machines = WiredNodes::default();
        machines.start(1, "a1");
        machines.add_two();
        machines
    }

    /// To the first.
    pub fn add_two(&mut self) {
        for id in [2, 3] {
            self.run(40);
            let (name, address, answer) = (format!("s{id}"), format!("a{id}"), tokio::sync::oneshot::channel().0);
            self.at("a1").take(RaftInput::AddMember { name, address, answer });
            self.start(id, &format!("a{id}"));
        }
        self.run(40);
        assert_eq!(self.recorded("a3"), "a1 a2 a3");
    }

    /// On a copy of the disk that this id was last started with.
    pub fn start(&mut self, id: u64, address: &str) {
        let disk = &mut self.disks[id as usize - 1];
        *disk = disk.tear(1 << 20);
        let disk = disk.clone();
        self.start_on(disk, id, &format!("s{id}"), address).unwrap();
    }

    pub fn start_on(&mut self, disk: FakeDisk, id: u64, name: &str, address: &str) -> Result<(), OpenError> {
        let config = ReplicaConfig {
            id,
            data_dir: "/fake".into(),
            name: name.to_owned(),
            address: address.to_owned(),
            start: if id == 1 { ReplicaStart::Found } else { ReplicaStart::Join },
            contacts: Vec::new(),
        };
        let wire = Box::new(Wire(address.to_owned(), self.sent.clone()));
        let (node, _) = RaftNode::open(config, disk, wire, Box::new(move || 2 * id))?;
        self.nodes.insert(address.to_owned(), node);
        Ok(())
    }

    pub fn at(&mut self, address: &str) -> &mut RaftNode<FakeDisk> {
        self.nodes.get_mut(address).unwrap()
    }

    pub fn recorded(&mut self, address: &str) -> String {
        self.at(address).membership.members.values().map(|it| &*it.address).collect::<Vec<_>>().join(" ")
    }

    pub fn run(&mut self, n_ticks: u32) {
        for round in 0..5 * n_ticks {
            for node in self.nodes.values_mut() {
                if round.is_multiple_of(5) {
                    node.tick();
                }
                node.process_ready().unwrap();
            }
            for (address, sent) in self.sent.take() {
                let Some(node) = self.nodes.get_mut(&address) else { continue };
                let input = match sent {
                    Sent::Messages(messages) => RaftInput::Messages(messages),
                    Sent::Work(work) => work.carry_out(&AtomicBool::new(false)),
                    Sent::Snapshot(message, mut data) => {
                        let (mut bytes, mut draft) = (Vec::new(), node.snapshot_store.draft().unwrap());
                        data.read_to_end(&mut bytes).unwrap();
                        draft.write(&bytes).unwrap();
                        let (state, n_bytes) = (SnapshotState::read(&mut &bytes[..]).unwrap(), bytes.len() as u64);
                        RaftInput::Snapshot { message, incoming: Box::new(IncomingSnapshot { state, draft, n_bytes }) }
                    }
                };
                node.take(input);
            }
        }
    }
}
