//! Decides whether a backup would survive the machines of its cluster.
//!
//! A directory does only if it is on a network file system. A second disk or partition looks the same whether it is built
//! into the machine or not, so it does not count. An S3 store does unless its address is one of the cluster's.

use std::{
    fs,
    net::{IpAddr, ToSocketAddrs, UdpSocket},
    path::{self, Path, PathBuf},
};

use axum::http::Uri;
use copepod_api::{
    backups::SUGGESTED_DESTINATION,
    cidr::{self, IpNet},
    json::{list_at, text_at},
    resource::{ENDPOINT_SLICES, NODES, SERVICE_CIDRS},
};
use copepod_backup::ObjectSource;
use copepod_base::mounts::{self, MountInfo};

/// The types of file systems that store their files on another machine, as the table of mounts lists them.
const NETWORK_FILE_SYSTEMS: &[&str] = &[
    "9p",
    "afs",
    "beegfs",
    "ceph",
    "cifs",
    "fuse.ceph-fuse",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.rclone",
    "fuse.s3fs",
    "fuse.sshfs",
    "gpfs",
    "lustre",
    "nfs",
    "nfs4",
    "smb3",
    "virtiofs",
];

/// Returns a warning if a backup that this process writes to `place` would be lost with a machine of the cluster.
/// `endpoint` is that of an S3 destination. It blocks.
pub fn backup_site_warning(cluster: &dyn ObjectSource, place: &str, endpoint: Option<&str>) -> Option<String> {
    ClusterMachines::of(cluster).warning(place, endpoint)
}

/// Like `backup_site_warning`, for a process that is a server of the cluster.
pub(crate) fn warning_on_server(cluster: &dyn ObjectSource, place: &str, endpoint: Option<&str>) -> Option<String> {
    let mut machines = ClusterMachines { includes_this_one: true, ..ClusterMachines::of(cluster) };

    // A server may have more addresses than the one that it advertises.
    machines.addresses.extend(endpoint.into_iter().flat_map(resolve).filter(is_own_address).map(IpNet::from));
    machines.warning(place, endpoint)
}

struct ClusterMachines {
    /// The addresses of servers, nodes and Services.
    addresses: Vec<IpNet>,
    includes_this_one: bool,
}

impl ClusterMachines {
    /// A list that cannot be read leaves out its addresses. That can happen only to a client, whose backup is written.
    fn of(cluster: &dyn ObjectSource) -> ClusterMachines {
        let nodes = cluster.objects(&NODES, None).unwrap_or_default();
        let slices = cluster.objects(&ENDPOINT_SLICES, Some("default")).unwrap_or_default();
        let service_cidrs = cluster.objects(&SERVICE_CIDRS, None).unwrap_or_default();

        let of_api = slices.iter().filter(|it| it["metadata"]["labels"]["kubernetes.io/service-name"] == "kubernetes");
        let servers = of_api.flat_map(|slice| list_at(slice, "endpoints")).flat_map(|it| list_at(it, "addresses"));
        let servers: Vec<IpAddr> = servers.filter_map(|address| address.as_str()?.parse().ok()).collect();

        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let is_node =
            boot_id.is_some_and(|id| nodes.iter().any(|it| text_at(it, "status.nodeInfo.bootID") == id.trim()));
        let is_server = servers.iter().any(is_own_address);

        let of_nodes = nodes.iter().flat_map(|node| list_at(node, "status.addresses"));
        let machines = of_nodes.filter_map(|it| text_at(it, "address").parse::<IpAddr>().ok()).chain(servers);
        let services = service_cidrs.iter().flat_map(|it| list_at(it, "spec.cidrs"));
        let services = services.filter_map(|range| cidr::parse_range(range.as_str()?));
        ClusterMachines {
            addresses: machines.map(IpNet::from).chain(services).collect(),
            includes_this_one: is_node || is_server,
        }
    }

    fn warning(&self, place: &str, endpoint: Option<&str>) -> Option<String> {
        let what = match endpoint {
            Some(endpoint) if resolve(endpoint).into_iter().any(|address| self.has(address)) => "its S3 store runs",
            Some(_) => return None,
            None if !self.includes_this_one => return None,
            None => {
                if self.is_remote(&real_path(Path::new(place)), &mounts::read().unwrap_or_default()) {
                    return None;
                }
                "it is on a local disk"
            }
        };
        Some(format!(
            "the backup does not count as protection: {what} on the same machine as the cluster, and would be lost with \
             it; back up to {SUGGESTED_DESTINATION}, or to a network file system"
        ))
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_loopback() && self.includes_this_one || self.addresses.iter().any(|range| range.contains(&address))
    }

    /// Whether a path is on a share of a machine outside the cluster.
    fn is_remote(&self, path: &Path, table: &[MountInfo]) -> bool {
        let Some(mount) = mounts::containing(table, path) else { return false };
        let server = mount.super_options.get("addr").and_then(|address| address.as_ref()?.parse().ok());
        NETWORK_FILE_SYSTEMS.contains(&mount.fs_type.as_str()) && !server.is_some_and(|server| self.has(server))
    }
}

/// Whether this machine has an address. Binding alone proves nothing with `ip_nonlocal_bind`, but connecting needs a route
/// from the address. Neither sends a packet.
fn is_own_address(address: &IpAddr) -> bool {
    UdpSocket::bind((*address, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}

/// Resolves symbolic links in the part of a path that exists.
fn real_path(path: &Path) -> PathBuf {
    let absolute = path::absolute(path).unwrap_or_default();
    absolute.ancestors().find_map(|ancestor| ancestor.canonicalize().ok()).unwrap_or_default()
}

/// Returns the addresses of an endpoint. There are none if only a proxy can resolve its name.
fn resolve(endpoint: &str) -> Vec<IpAddr> {
    let Ok(uri) = endpoint.parse::<Uri>() else { return Vec::new() };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(includes_this_one: bool) -> ClusterMachines {
        ClusterMachines { addresses: vec!["192.0.2.1/32".parse().unwrap()], includes_this_one }
    }

    #[test]
    fn only_a_share_of_another_machine_is_remote() {
        let table = "1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 8:17 / /second rw - xfs /dev/sdb1 rw
3 1 0:3 / /nas rw - autofs systemd-1 rw
4 3 0:4 / /nas rw - nfs4 nas:/b rw,clientaddr=192.0.2.1,addr=192.0.2.9
5 4 0:5 / /nas/tmp rw - tmpfs tmpfs rw
6 1 0:6 / /my\\040box rw - cifs //box/b rw,addr=192.0.2.9
7 1 0:7 / /own rw - nfs4 n1:/b rw,addr=192.0.2.1";
        let table = mounts::parse(table.as_bytes()).unwrap();

        for path in ["/nas", "/nas/prod", "/my box/prod"] {
            assert!(machines(true).is_remote(Path::new(path), &table), "{path}");
        }
        for path in ["/backups", "/second/prod", "/nasty", "/nas/tmp/prod", "/own/prod"] {
            assert!(!machines(true).is_remote(Path::new(path), &table), "{path}");
        }
    }

    #[test]
    fn a_laptop_and_a_store_outside_the_cluster_are_protection() {
        for (is_in_cluster, endpoint, is_lost) in [
            (true, None, true),
            (false, None, false),
            (true, Some("http://[::1]:9000"), true),
            (false, Some("http://127.0.0.1:9000"), false),
            (false, Some("https://192.0.2.1"), true),
            (true, Some("https://192.0.2.9"), false),
        ] {
            let warning = machines(is_in_cluster).warning("/proc/backups", endpoint);
            assert_eq!(warning.is_some(), is_lost, "{is_in_cluster} {endpoint:?}");
        }
    }
}
