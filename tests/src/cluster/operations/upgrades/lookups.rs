//! DNS look-ups from the networks of pods, which must not notice an upgrade either.

use std::{
    fs::File,
    io,
    net::{Ipv4Addr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, setns};

use crate::cluster::harness::{LabCluster, string};

const SERVER: &str = "10.96.0.10:53";

/// Id 1, recursion desired, and one question for the A record of the Service `hello`.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x05hello\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";

/// As in the C library, which then asks once more.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Shorter than any restart.
const PAUSE: Duration = Duration::from_millis(10);

pub struct Lookups {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<LookupReport>>,
}

#[derive(Default)]
struct LookupReport {
    n_lookups: usize,
    n_asked_twice: usize,
    /// With its second query, if it needed one.
    slowest: Duration,
    failures: Vec<String>,
}

impl Lookups {
    /// Begins to look up the Service `hello` from each of its pods on these nodes.
    pub fn start(cluster: &LabCluster, nodes: &[&'static str]) -> Lookups {
        let address = string(&cluster.get(&["service", "hello"])["spec"]["clusterIP"]).parse().expect("an address");
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for &node in nodes {
            for pid in cluster.running_pids(node) {
                let network = File::open(format!("/proc/{pid}/ns/net")).expect("the pod runs");
                let stop = stop.clone();
                threads.push(thread::spawn(move || {
                    setns(network, CloneFlags::CLONE_NEWNET).expect("entered");
                    repeat(node, address, &stop)
                }));
            }
        }
        Lookups { stop, threads }
    }

    /// Asserts that no look-up has failed. Returns the counts.
    #[track_caller]
    pub fn end(self) -> String {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = LookupReport::default();
        for thread in self.threads {
            let report = thread.join().expect("no panic");
            all.n_lookups += report.n_lookups;
            all.n_asked_twice += report.n_asked_twice;
            all.slowest = all.slowest.max(report.slowest);
            all.failures.extend(report.failures);
        }
        let LookupReport { n_lookups, n_asked_twice, slowest, failures } = all;
        let counts = format!(
            "{n_lookups} look-ups, {n_asked_twice} asked twice, {} failed, the slowest took {slowest:.1?}",
            failures.len()
        );
        assert!(n_lookups > 0 && failures.is_empty(), "{counts}: {:?}", &failures[..failures.len().min(5)]);
        counts
    }
}

fn repeat(node: &str, address: Ipv4Addr, stop: &AtomicBool) -> LookupReport {
    let mut report = LookupReport::default();
    while !stop.load(Ordering::Relaxed) {
        report.n_lookups += 1;
        let began = Instant::now();
        let outcome = look_up(address).or_else(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                report.n_asked_twice += 1;
                look_up(address)
            }
            _ => Err(error),
        });
        report.slowest = report.slowest.max(began.elapsed());
        report.failures.extend(outcome.err().map(|error| format!("{node}: {error}")));
        thread::sleep(PAUSE);
    }
    report
}

/// Each look-up has a socket of its own, as with the C library.
fn look_up(expected: Ipv4Addr) -> io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(SERVER)?;
    socket.set_read_timeout(Some(ANSWER_MAX))?;
    socket.send(QUERY)?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer)?;
    let answer = &answer[..length];
    // The data of the only record ends the message.
    match answer.ends_with(&expected.octets()) {
        true => Ok(()),
        false => Err(io::Error::other(format!("a wrong answer: {answer:02x?}"))),
    }
}
