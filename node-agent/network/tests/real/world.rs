//! Nodes, pods and machines as network namespaces of the test's own process. A namespace has no name and goes with the
//! last descriptor of it, so nothing is left behind, and no two tests meet.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_network::{
    DataPathChanges, DnsPlacement, DnsSearchPath, NetworkCondition, NetworkLayout, NodeNetwork, NodeNetworkConfig,
    PodLink, PodNetworkSettings, Service, TunnelMode, WatchedMachine,
};
use copepod_primitives::cidr::Ipv4Net;
use nix::sched::{CloneFlags, setns, unshare};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Long enough on a busy machine; only what is broken takes so long.
pub const PATIENCE: Duration = Duration::from_secs(5);

const IMPATIENCE: Duration = Duration::from_millis(300);

/// A network namespace. It also keeps the namespaces of its links' other ends open, since a link is removed with either
/// end.
pub struct TestNetns {
    file: Arc<File>,
    _wires: Vec<Arc<File>>,
}

impl TestNetns {
    pub fn new() -> TestNetns {
        let made = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("tests of the network need root");
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        let space = TestNetns { file: Arc::new(made.join().unwrap()), _wires: Vec::new() };
        space.sh("ip link set lo up");
        space
    }

    /// Keeps the other while this one is there.
    fn wire_of(&mut self, other: &TestNetns) {
        self._wires.extend([other.file.clone()].into_iter().chain(other._wires.iter().cloned()));
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd()).into()
    }

    /// Runs something inside.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.spawn(work).join().unwrap()
    }

    fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> std::thread::JoinHandle<T> {
        let file = self.file.clone();
        std::thread::spawn(move || {
            setns(&*file, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        })
    }

    /// Starts a program inside that runs until its stdin ends, and writes a line to it.
    pub fn told(&self, program: &str, arguments: &[&str], line: &str) -> Child {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = self.run(move || command.spawn().unwrap());
        writeln!(child.stdin.as_mut().unwrap(), "{line}").unwrap();
        child
    }

    /// What a command line prints.
    pub fn sh(&self, line: &str) -> String {
        let line = line.to_owned();
        self.run(move || {
            let output = Command::new("sh").args(["-c", &line]).output().unwrap();
            assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8(output.stdout).unwrap()
        })
    }

    /// Starts a server that answers with this name and the client's address.
    pub fn serve(&self, name: &'static str, port: u16) {
        let (tcp, udp) = self.run(move || {
            let everywhere = (Ipv4Addr::UNSPECIFIED, port);
            (TcpListener::bind(everywhere).unwrap(), UdpSocket::bind(everywhere).unwrap())
        });
        std::thread::spawn(move || {
            while let Ok((mut stream, from)) = tcp.accept() {
                std::thread::spawn(move || {
                    let mut word = [0; 1];
                    while stream.read_exact(&mut word).is_ok() {
                        let _ = stream.write_all(format!("{name} to {}\n", from.ip()).as_bytes());
                    }
                });
            }
        });
        std::thread::spawn(move || {
            let mut word = [0; 16];
            while let Ok((_, from)) = udp.recv_from(&mut word) {
                let _ = udp.send_to(format!("{name} to {}\n", from.ip()).as_bytes(), from);
            }
        });
    }

    pub fn connect(&self, to: &str) -> Result<TcpStream, ErrorKind> {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || TcpStream::connect_timeout(&to, PATIENCE).map_err(|error| error.kind()))
    }

    /// `web to 10.244.1.2`, or why not.
    pub fn tcp(&self, to: &str) -> String {
        match self.connect(to) {
            Ok(mut stream) => again(&mut stream),
            Err(kind) => format!("{kind:?}"),
        }
    }

    /// As `tcp`, where no answer is expected.
    pub fn tcp_soon(&self, to: &str) -> String {
        let to: SocketAddr = to.parse().unwrap();
        self.run(move || match TcpStream::connect_timeout(&to, IMPATIENCE) {
            Ok(mut stream) => again(&mut stream),
            Err(error) => format!("{:?}", error.kind()),
        })
    }

    pub fn udp(&self, to: &str) -> String {
        self.asker(to)()
    }

    /// Returns a client that sends each request from the same UDP port.
    pub fn asker(&self, to: &str) -> impl FnMut() -> String + use<> {
        let to: SocketAddr = to.parse().unwrap();
        let socket = self.run(move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket.connect(to).map(|()| socket)
        });
        let mut answer = [0; 64];
        move || {
            let got = socket.as_ref().map_err(std::io::Error::kind).and_then(|socket| {
                socket.send(b"?").and_then(|_| socket.recv(&mut answer)).map_err(|error| error.kind())
            });
            match got {
                Ok(length) => String::from_utf8_lossy(&answer[..length]).trim().to_owned(),
                Err(kind) => format!("{kind:?}"),
            }
        }
    }
}

/// Asks once more on a connection that is open.
pub fn again(stream: &mut TcpStream) -> String {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut answer = [0; 64];
    match stream.write_all(b"?").and_then(|()| stream.read(&mut answer)) {
        Ok(length) => String::from_utf8_lossy(&answer[..length]).trim().to_owned(),
        Err(error) => format!("{:?}", error.kind()),
    }
}

/// Sends this many requests at once, and returns the total length of the answers.
pub fn answers(stream: &mut TcpStream, number: usize) -> usize {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut writing = stream.try_clone().unwrap();
    let asking = std::thread::spawn(move || writing.write_all(&vec![b'?'; number]));
    let (mut length, mut answer) = (0, [0; 4096]);
    while let Ok(more @ 1..) = stream.read(&mut answer) {
        length += more;
        if length >= number * "b to 10.244.1.2\n".len() {
            break;
        }
    }
    asking.join().unwrap().unwrap();
    length
}

/// Machines on one wire: 192.0.2.1 and so on.
pub struct NetnsLan {
    switch: TestNetns,
    machines: u8,
}

impl NetnsLan {
    pub fn new() -> NetnsLan {
        let switch = TestNetns::new();
        switch.sh("ip link add br0 type bridge && ip link set br0 up");
        NetnsLan { switch, machines: 0 }
    }

    /// Drops packets with addresses other than the machines' own, as the networks of clouds do.
    pub fn drop_what_pods_send(&self, drops: bool) {
        self.switch.sh("nft 'add table bridge cloud; delete table bridge cloud'");
        if drops {
            let rules = "ip saddr 10.244.0.0/16 drop; ip daddr 10.244.0.0/16 drop;";
            self.switch.sh(&format!(
                "nft 'table bridge cloud {{ chain f {{ type filter hook forward priority 0; {rules} }}; }}'"
            ));
        }
    }

    pub fn machine(&mut self) -> TestNetns {
        self.machines += 1;
        let (number, mut machine) = (self.machines, TestNetns::new());
        machine.wire_of(&self.switch);
        machine.sh(&format!(
            "ip link add eth0 type veth peer name port && ip link set port netns {switch} name port{number} && \
             ip addr add 192.0.2.{number}/24 dev eth0 && ip link set eth0 up && ip route add default via 192.0.2.254",
            switch = self.switch.path().display(),
        ));
        self.switch.sh(&format!("ip link set port{number} master br0 && ip link set port{number} up"));
        machine
    }

    pub fn node(&mut self) -> NetnsNode {
        let space = self.machine();
        let address = Ipv4Addr::new(192, 0, 2, self.machines);
        NetnsNode::start(space, address, self.machines, tempfile::tempdir().unwrap(), TunnelMode::Auto)
    }
}

/// A node alone on its wire, 198.51.100.<number>, and a router on the wire of others, to which it is connected.
pub fn node_far_away(wire: &mut NetnsLan, number: u8) -> NetnsNode {
    let (router, mut machine) = (wire.machine(), TestNetns::new());
    machine.wire_of(&router);
    let address = Ipv4Addr::new(198, 51, 100, number);
    machine.sh(&format!(
        "ip link add eth0 type veth peer name far && ip link set far netns {} && ip addr add {address}/24 dev eth0 && \
         ip link set eth0 up && ip route add default via 198.51.100.254",
        router.path().display(),
    ));
    router.sh(
        "ip addr add 198.51.100.254/24 dev far && ip link set far up && echo 1 > /proc/sys/net/ipv4/ip_forward && \
               ip addr add 192.0.2.254/24 dev eth0",
    );
    NetnsNode::start(machine, address, number, tempfile::tempdir().unwrap(), TunnelMode::Auto)
}

/// A machine with the network of pods 10.244.<number>.0/24.
pub struct NetnsNode {
    pub space: TestNetns,
    address: Ipv4Addr,
    number: u8,
    state: TempDir,
    /// Its threads are inside.
    runtime: Runtime,
    network: Arc<NodeNetwork>,
    tunnel: TunnelMode,
    /// What takes away everything that it was told last.
    undo: Mutex<DataPathChanges>,
}

impl NetnsNode {
    fn start(space: TestNetns, address: Ipv4Addr, number: u8, state: TempDir, tunnel: TunnelMode) -> NetnsNode {
        let file = space.file.clone();
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || setns(&*file, CloneFlags::CLONE_NEWNET).unwrap())
            .build()
            .unwrap();
        let dns = DnsPlacement::InProcess { resolv_conf: state.path().join("resolv.conf") };
        let (state_dir, layout) = (state.path().to_owned(), NetworkLayout::default());
        let config = NodeNetworkConfig { state_dir, dns, layout, tunnel, connects_pods: true };
        let opened = runtime.spawn(NodeNetwork::open(config));
        let network = Arc::new(runtime.block_on(opened).unwrap().unwrap());
        NetnsNode { space, address, number, state, runtime, network, tunnel, undo: Mutex::default() }
    }

    /// Simulates a restart of the agent's process.
    pub fn restart(self) -> NetnsNode {
        let tunnel = self.tunnel;
        self.restart_with(tunnel)
    }

    pub fn restart_with(self, tunnel: TunnelMode) -> NetnsNode {
        drop(self.network);
        drop(self.runtime);
        NetnsNode::start(self.space, self.address, self.number, self.state, tunnel)
    }

    /// The machine gets another address, and the agent begins again.
    pub fn restart_at(self, address: Ipv4Addr) -> NetnsNode {
        drop(self.network);
        drop(self.runtime);
        self.space.sh(&format!(
            "ip addr flush dev eth0 && ip addr add {address}/24 dev eth0 && ip route add default via 192.0.2.254"
        ));
        NetnsNode::start(self.space, address, self.number, self.state, self.tunnel)
    }

    /// Has it look after itself from now on.
    pub fn keep(&self) {
        let network = self.network.clone();
        self.runtime.spawn(async move { network.keep().await });
    }

    /// Has it abort the connections to pods that exit, and to these nodes when they are silent.
    pub fn abort_dead_connections(&self, others: &[&NetnsNode]) {
        let machine =
            |(pods, address): (Ipv4Net, Ipv4Addr)| WatchedMachine::Node { pods, addresses: vec![address.into()] };
        let machines: Vec<WatchedMachine> = others.iter().map(|node| machine(node.as_peer())).collect();
        let network = self.network.clone();
        self.runtime.spawn(async move { network.abort_dead_connections(&|| machines.clone()).await });
    }

    /// Runs one periodic check, and returns the condition.
    pub fn check_now(&self) -> NetworkCondition {
        self.with(async |network| {
            network.check_now().await;
            network.condition().borrow().clone()
        })
    }

    /// Does something with the network, inside.
    pub fn with<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<NodeNetwork>) -> F,
    ) -> T {
        self.runtime.block_on(self.runtime.spawn(work(self.network.clone()))).unwrap()
    }

    pub fn peers(&self, others: &[&NetnsNode]) {
        let peers: BTreeMap<Ipv4Net, Ipv4Addr> = others.iter().map(|node| node.as_peer()).collect();
        let own = self.as_peer();
        self.with(async move |network| network.set_nodes(Some(own), &peers).await).unwrap();
    }

    pub fn as_peer(&self) -> (Ipv4Net, Ipv4Addr) {
        (Ipv4Net::new_assert(Ipv4Addr::new(10, 244, self.number, 0), 24), self.address)
    }

    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    pub fn services(&self, services: &[Service]) {
        self.services_and_policies(services, DataPathChanges::default());
    }

    /// Replaces all services and policies.
    pub fn services_and_policies(&self, services: &[Service], mut new: DataPathChanges) {
        let keyed = |service: &Service| (service.name.as_str().into(), Some(Arc::new(service.clone())));
        new.services = services.iter().map(keyed).collect();
        let undo = DataPathChanges {
            services: new.services.keys().map(|key| (key.clone(), None)).collect(),
            isolated: new.isolated.keys().map(|pod| (*pod, None)).collect(),
            ..DataPathChanges::default()
        };
        let mut changes = std::mem::replace(&mut *self.undo.lock().unwrap(), undo);
        changes.services.extend(new.services);
        changes.isolated.extend(new.isolated);
        self.change(DataPathChanges { peers: new.peers, ..changes });
    }

    /// An empty change still has it look at the kernel, as the agent does now and then.
    pub fn change(&self, changes: DataPathChanges) {
        self.with(async move |network| network.change(changes).await.and(network.repair().await)).unwrap();
    }

    pub fn pod(&self, uid: &str) -> NetnsPod {
        self.pod_with(uid, PodNetworkSettings::default())
    }

    pub fn pod_with(&self, uid: &str, settings: PodNetworkSettings) -> NetnsPod {
        let space = TestNetns::new();
        let (link, netns) = (PodLink { uid: uid.to_owned(), settings }, space.path());
        let address = self.with(async move |network| network.attach(&link, &netns).await).unwrap();
        NetnsPod { space, address, node: self.number }
    }
}

pub struct NetnsPod {
    pub space: TestNetns,
    pub address: Ipv4Addr,
    pub node: u8,
}

/// The search path of a pod of the namespace `d`.
pub fn search() -> DnsSearchPath {
    DnsSearchPath::of("search d.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n")
}
