//! The addresses of pods: one file per pod, so that a restarted agent gives no address twice, and a pod keeps its
//! address across a reboot.

use std::{
    collections::BTreeMap,
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use copepod_primitives::cidr::Ipv4Net;

use crate::pod_state::files;

/// The addresses in use. The search for a free one starts after the last one given, so that a released address is not
/// reused soon, while clients may still send to its former owner.
pub struct Ipam {
    directory: PathBuf,
    taken: BTreeMap<String, Ipv4Addr>,
    last: u32,
}

impl Ipam {
    pub fn open(directory: &Path) -> io::Result<Ipam> {
        let mut taken = BTreeMap::new();
        for (pod, bytes) in files::read(directory)? {
            if let Some(address) = str::from_utf8(&bytes).ok().and_then(|text| text.trim().parse().ok()) {
                taken.insert(pod, address);
            }
        }
        let last = taken.values().map(|address| u32::from(*address)).max().unwrap_or(0);
        Ok(Ipam { directory: directory.to_owned(), taken, last })
    }

    pub fn of(&self, pod: &str) -> Option<Ipv4Addr> {
        self.taken.get(pod).copied()
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        self.taken.iter().map(|(pod, address)| (pod.as_str(), *address))
    }

    /// The pod's address, or a new one if it has none. `None` if all are taken.
    pub fn take(&mut self, pod: &str, range: Ipv4Net) -> io::Result<Option<Ipv4Addr>> {
        if let Some(address) = self.of(pod).filter(|address| range.contains(address)) {
            return Ok(Some(address));
        }
        let base = u32::from(range.network());
        // The first address is the tunnel's, the second one answers probes, and the last one is the broadcast address.
        let usable = 2..range.hostmask().to_bits();
        let start = if range.contains(&Ipv4Addr::from(self.last)) { self.last - base + 1 } else { usable.start };
        let candidates = (start..usable.end).chain(usable.start..start.min(usable.end));
        let free = candidates.filter(|offset| usable.contains(offset)).map(|offset| Ipv4Addr::from(base + offset));
        let Some(address) = free.into_iter().find(|address| !self.taken.values().any(|other| other == address)) else {
            return Ok(None);
        };
        self.keep(pod, address)?;
        self.last = address.into();
        Ok(Some(address))
    }

    pub fn keep(&mut self, pod: &str, address: Ipv4Addr) -> io::Result<()> {
        // Written atomically: half an address would free one that is in use.
        files::write(&self.directory, pod, address.to_string().as_bytes())?;
        self.taken.insert(pod.to_owned(), address);
        Ok(())
    }

    pub fn release(&mut self, pod: &str) -> io::Result<Option<Ipv4Addr>> {
        let address = self.taken.remove(pod);
        files::remove(&self.directory, pod)?;
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use copepod_primitives::cidr;

    use super::*;

    #[test]
    fn addresses_are_given_once_and_not_again_at_once() {
        let directory = tempfile::tempdir().unwrap();
        let range = cidr::parse_ipv4("10.244.1.0/29").unwrap();
        let mut addresses = Ipam::open(directory.path()).unwrap();
        let mut take = |pod: &str| addresses.take(pod, range).unwrap().map(|address| address.octets()[3]);
        assert_eq!([take("a"), take("b"), take("a")], [Some(2), Some(3), Some(2)]);
        addresses.release("a").unwrap();
        let mut addresses = Ipam::open(directory.path()).unwrap();
        let mut take = |pod: &str| addresses.take(pod, range).unwrap().map(|address| address.octets()[3]);
        assert_eq!([take("c"), take("d"), take("e"), take("f"), take("g")], [Some(4), Some(5), Some(6), Some(2), None]);
        assert_eq!(take("b"), Some(3));
    }
}
