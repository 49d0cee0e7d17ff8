//! The machine's own name servers, according to the current content of its `resolv.conf`.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_base::lock;

/// The interval at which the file is checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// How long a server that did not answer is used only if no other is left. After that it gets a test query for which no
/// client waits.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

const PORT: u16 = 53;

pub struct HostNameservers {
    file: PathBuf,
    /// The address of our own server, which must not forward to itself.
    own: Ipv4Addr,
    read: Mutex<NameserverList>,
}

#[derive(Default)]
struct NameserverList {
    /// Inode, modification time and size, by which a change of the file is detected.
    stamp: Option<(u64, i64, i64, u64)>,
    servers: Vec<SocketAddr>,
    /// The servers that did not answer, and when they are tested again.
    silent: BTreeMap<SocketAddr, Instant>,
}

impl HostNameservers {
    pub fn new(file: PathBuf, own: Ipv4Addr) -> HostNameservers {
        HostNameservers { file, own, read: Mutex::default() }
    }

    /// A fixed list of servers.
    #[cfg(test)]
    pub fn with(servers: Vec<SocketAddr>) -> HostNameservers {
        let read = NameserverList { servers, ..NameserverList::default() };
        HostNameservers { file: PathBuf::new(), own: Ipv4Addr::UNSPECIFIED, read: Mutex::new(read) }
    }

    /// Reads the file if it has changed. Only this uses the disk, and it holds no lock meanwhile.
    pub fn reload(&self) {
        let stamp = fs::metadata(&self.file).ok();
        let stamp = stamp.map(|file| (file.ino(), file.mtime(), file.mtime_nsec(), file.size()));
        if lock(&self.read).stamp != stamp {
            let servers = name_servers(&fs::read_to_string(&self.file).unwrap_or_default(), self.own);
            *lock(&self.read) = NameserverList { stamp, servers, silent: BTreeMap::new() };
        }
    }

    /// The servers, in the order in which they are tried.
    pub fn servers(&self) -> Vec<SocketAddr> {
        let read = lock(&self.read);
        let is_silent = |server: &SocketAddr| read.silent.contains_key(server);
        let (silent, well): (Vec<SocketAddr>, Vec<SocketAddr>) = read.servers.iter().copied().partition(is_silent);
        well.into_iter().chain(silent).collect()
    }

    pub fn answers(&self, server: SocketAddr) {
        lock(&self.read).silent.remove(&server);
    }

    /// Returns whether that is new.
    pub fn does_not_answer(&self, server: SocketAddr, now: Instant) -> bool {
        lock(&self.read).silent.insert(server, now + RETRY_INTERVAL).is_none()
    }

    /// The silent servers that are due for a test, which the caller has to make.
    pub fn to_try(&self, now: Instant) -> Vec<SocketAddr> {
        let mut read = lock(&self.read);
        let due = read.silent.iter_mut().filter(|(_, again)| **again <= now);
        due.map(|(server, again)| {
            *again = now + RETRY_INTERVAL;
            *server
        })
        .collect()
    }
}

fn name_servers(resolv_conf: &str, own: Ipv4Addr) -> Vec<SocketAddr> {
    let named = resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse::<IpAddr>().ok());
    named.filter(|address| *address != IpAddr::V4(own)).map(|address| SocketAddr::new(address, PORT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_read_again_when_it_has_changed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("resolv.conf");
        let machine = HostNameservers::new(file.clone(), Ipv4Addr::new(10, 96, 0, 10));
        let reloaded = || {
            machine.reload();
            machine.servers().iter().map(|server| server.ip().to_string()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(reloaded(), "", "started before the network");
        fs::write(&file, "nameserver 10.96.0.10\nnameserver 192.0.2.1\nsearch example.org\nnameserver ::1\n").unwrap();
        assert_eq!(machine.servers(), [], "a query does not read the file");
        assert_eq!(reloaded(), "192.0.2.1 ::1");
        fs::write(&file, "nameserver 192.0.2.33\n").unwrap();
        assert_eq!(reloaded(), "192.0.2.33");
    }

    #[test]
    fn who_does_not_answer_is_asked_last_and_tried_again_aside() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("resolv.conf");
        fs::write(&file, "nameserver 192.0.2.1\nnameserver 192.0.2.2\n").unwrap();
        let (machine, start) = (HostNameservers::new(file, Ipv4Addr::LOCALHOST), Instant::now());
        machine.reload();
        let [one, two] = machine.servers()[..] else { panic!("two are named") };
        machine.does_not_answer(one, start);
        assert_eq!(machine.servers(), [two, one]);
        assert_eq!([machine.to_try(start).len(), machine.to_try(start + RETRY_INTERVAL).len()], [0, 1]);
        assert_eq!(machine.to_try(start + RETRY_INTERVAL).len(), 0, "one question is enough");
        assert_eq!(machine.servers(), [two, one]);
        machine.answers(one);
        assert_eq!(machine.servers(), [one, two]);
    }
}
