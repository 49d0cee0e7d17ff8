//! The network interfaces of pods, managed over netlink.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::{AsRawFd, RawFd},
    path::Path,
    time::Duration,
};

use copepod_base::task;
use copepod_primitives::{CollectMap, cidr::IpNet};
use futures::TryStreamExt;
use nix::sched::{CloneFlags, setns};
use rtnetlink::{
    Handle, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder, new_connection,
    packet_route::{
        AddressFamily,
        address::{AddressAttribute, AddressMessage, AddressScope},
        link::{InfoData, InfoVeth, LinkAttribute, LinkMessage, State},
        neighbour::{NeighbourFlags, NeighbourState},
        route::RouteScope,
    },
    sys::AsyncSocket,
};

use crate::{DNS_ADDRESS, error::NetworkError, routing::ipv6};

/// The gateway of pods. No interface has this address: its neighbour entry is created with the link.
const NEXT_HOP: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// The index that the kernel gives the loopback interface in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The label that marks our addresses on the loopback interface.
const ADDRESS_LABEL: &str = "lo:cpd";

/// The hardware address of the host's end of every link. It is the same for all, so that a pod's neighbour entry can be
/// written in advance.
const HOST_MAC: [u8; 6] = [0xee, 0xee, 0xee, 0xee, 0xee, 0xee];

/// How long the kernel may take to activate a link, and how often that is checked.
const ACTIVATION_MAX: Duration = Duration::from_secs(10);
const ACTIVATION_POLL: Duration = Duration::from_millis(1);

/// The IPv4 settings of the links to pods and of WireGuard. The rules check source addresses, so `rp_filter` is loose. The last
/// lets packets for a node port at 127.0.0.1 be sent to the link; the rules drop those from the link to the loopback.
pub const LINK_SETTINGS: [(&str, &str); 3] = [("rp_filter", "2"), ("forwarding", "1"), ("route_localnet", "1")];

pub fn connect() -> Result<Handle, NetworkError> {
    connect_with_port().map(|(handle, _)| handle)
}

/// Opens a netlink socket, and also returns its port, which the kernel's reports about its requests carry.
pub fn connect_with_port() -> Result<(Handle, u32), NetworkError> {
    let (mut connection, handle, _) = new_connection().map_err(|error| NetworkError::io("netlink", error))?;
    let bound = connection.socket_mut().socket_mut().bind_auto();
    let address = bound.map_err(|error| NetworkError::io("netlink", error))?;

    task::essential_until_done("netlink", connection);
    Ok((handle, address.port_number()))
}

/// The name of the host's end of a pod's link: at most 15 characters, and always the same for a pod.
pub fn name_of(pod: &str) -> String {
    let hash =
        pod.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    format!("cpd{:012x}", hash & 0xffff_ffff_ffff)
}

/// Attaches a network namespace: a veth pair with one end in it, called eth0, and a route to it. When it returns, both
/// ends carry packets. Repeating it changes nothing. Returns whether the link is new.
pub async fn attach(
    handle: &Handle,
    pod: &str,
    netns: &Path,
    (address, ipv6_address): (Ipv4Addr, Option<Ipv6Addr>),
    mtu: Option<u32>,
) -> Result<bool, NetworkError> {
    let name = name_of(pod);
    let failed = |what: &'static str| move |error: rtnetlink::Error| NetworkError::netlink(what, error);
    let namespace = File::open(netns).map_err(|error| NetworkError::io(netns.display(), error))?;
    let set_ipv6 = || if ipv6_address.is_some() { ipv6::enable_at(&name) } else { ipv6::disable_at(&name) };
    let mut is_whole = index_of(handle, &name).await?.is_some();
    if is_whole && !inside(&namespace, address, ipv6_address).await? {
        // The other end is in a former namespace, which may be about to be removed together with the link.
        detach(handle, pod).await?;
        is_whole = false;
    }
    if !is_whole {
        let made = handle.link().add(pair(&name, namespace.as_raw_fd(), mtu)).execute().await;
        made.map_err(failed("creating the pod's veth pair"))?;
        // Before the link has a carrier, which starts the detection of duplicate addresses.
        set_ipv6()?;
        if !inside(&namespace, address, ipv6_address).await? {
            return Err(NetworkError::Other(format!("the peer of veth {name} is missing")));
        }
    }
    set_ipv6()?;

    // A new link is up and has its address, but an existing one may have been changed.
    if is_whole {
        let index = expect(handle, &name).await?;
        let up = LinkUnspec::new_with_index(index).address(HOST_MAC.to_vec()).up().build();
        handle.link().set(up).execute().await.map_err(failed("bringing a link up"))?;
    }

    let index = until_active(handle, &name).await?;
    for (setting, value) in LINK_SETTINGS {
        sysctl(&format!("conf/{name}/{setting}"), value)?;
    }
    route_to_pod(handle, index, (address, ipv6_address)).await?;
    Ok(!is_whole)
}

pub async fn route_to_pod(
    handle: &Handle,
    index: u32,
    (address, ipv6_address): (Ipv4Addr, Option<Ipv6Addr>),
) -> Result<(), NetworkError> {
    let failed = |what: &'static str| move |error: rtnetlink::Error| NetworkError::netlink(what, error);
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(address, 32)
        .output_interface(index)
        .scope(RouteScope::Link)
        .build();
    let to_ipv6 = |address| RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(address, 128);
    for route in [route].into_iter().chain(ipv6_address.map(|it| to_ipv6(it).output_interface(index).build())) {
        handle.route().add(route).replace().execute().await.map_err(failed("adding the route to the pod"))?;
    }
    Ok(())
}

pub async fn bring_up(handle: &Handle, index: u32) -> Result<(), NetworkError> {
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.map_err(|error| NetworkError::netlink("bringing a link up", error))
}

/// The end of a veth pair that was up first drops what it should send, until the kernel's link watch has noticed the
/// carrier and made its state `UP`. Newer kernels do that when the link is queried. Returns the link's index.
async fn until_active(handle: &Handle, name: &str) -> Result<u32, NetworkError> {
    let waiting = async {
        loop {
            let link = find(handle, name).await?.ok_or_else(|| not_found(name))?;
            if link.attributes.contains(&LinkAttribute::OperState(State::Up)) {
                return Ok(link.header.index);
            }
            tokio::time::sleep(ACTIVATION_POLL).await;
        }
    };
    let timed_out = |_| NetworkError::Other(format!("network interface {name} has no carrier"));
    tokio::time::timeout(ACTIVATION_MAX, waiting).await.map_err(timed_out)?
}

/// Creates both ends in one step, the pod's end in its namespace, so there is never half a link. The host's end is up
/// first, so it is the one to wait for.
fn pair(name: &str, namespace: RawFd, mtu: Option<u32>) -> LinkMessage {
    let inner = LinkMessageBuilder::<LinkUnspec>::new().name("eth0").setns_by_fd(namespace);
    // udev replaces an address that the kernel has chosen, and may do so after ours was set.
    let outer = LinkVeth::new(name, "eth0").address(HOST_MAC.to_vec()).up();
    let (inner, outer) = match mtu {
        Some(mtu) => (inner.mtu(mtu), outer.mtu(mtu)),
        None => (inner, outer),
    };
    outer.set_info_data(InfoData::Veth(InfoVeth::Peer(inner.build()))).build()
}

/// Configures the end inside the namespace, in a thread of its own, since a namespace belongs to a thread. Returns
/// false if there is no eth0.
async fn inside(namespace: &File, address: Ipv4Addr, ipv6_address: Option<Ipv6Addr>) -> Result<bool, NetworkError> {
    let namespace =
        namespace.try_clone().map_err(|error| NetworkError::io("opening the pod's network namespace", error))?;
    let (done, outcome) = tokio::sync::oneshot::channel();
    let work = move || -> Result<bool, NetworkError> {
        setns(&namespace, CloneFlags::CLONE_NEWNET)
            .map_err(|error| NetworkError::io("entering a pod's namespace", error.into()))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| NetworkError::io("starting the setup of the pod's network namespace", error))?;
        runtime.block_on(async {
            let handle = connect()?;
            let failed = |what: &'static str| move |error: rtnetlink::Error| NetworkError::netlink(what, error);
            let Some(index) = index_of(&handle, "eth0").await? else { return Ok(false) };
            if ipv6_address.is_some() {
                ipv6::enable_at("eth0")?;
            }
            for index in [LOOPBACK_INDEX, index] {
                let up = LinkUnspec::new_with_index(index).up().build();
                handle.link().set(up).execute().await.map_err(failed("bringing eth0 up"))?;
            }
            let added = handle.address().add(index, IpAddr::V4(address), 32).replace().execute().await;
            added.map_err(failed("adding the address of eth0"))?;
            let neighbour = handle
                .neighbours()
                .add(index, IpAddr::V4(NEXT_HOP))
                .link_layer_address(&HOST_MAC)
                .state(NeighbourState::Permanent)
                .flags(NeighbourFlags::empty())
                .replace();
            neighbour.execute().await.map_err(failed("adding the ARP entry of eth0"))?;
            let hop = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(NEXT_HOP, 32)
                .output_interface(index)
                .scope(RouteScope::Link)
                .build();
            handle.route().add(hop).replace().execute().await.map_err(failed("adding the route to the next hop"))?;
            let out = RouteMessageBuilder::<Ipv4Addr>::new().gateway(NEXT_HOP).output_interface(index).build();
            handle.route().add(out).replace().execute().await.map_err(failed("adding the pod's default route"))?;
            if let Some(address) = ipv6_address {
                ipv6::add_address(&handle, index, address).await?;
                let everywhere = IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0);
                ipv6::add_route(&handle, index, everywhere, NEXT_HOP, &HOST_MAC).await?;
            }
            Ok(true)
        })
    };
    // Without a thread, `done` is dropped, which is an error below.
    let _ = task::isolated_thread("pod network", move || {
        let _ = done.send(work());
    });
    outcome.await.unwrap_or_else(|_| {
        Err(NetworkError::Other("the thread that sets up the pod's network namespace exited early".into()))
    })
}

pub async fn detach(handle: &Handle, pod: &str) -> Result<(), NetworkError> {
    match index_of(handle, &name_of(pod)).await? {
        Some(index) => match handle.link().del(index).execute().await {
            // The pod's namespace was removed in the meantime, and its link with it.
            Err(error) if is_absent(&error) => Ok(()),
            removed => removed.map_err(|error| NetworkError::netlink("removing a pod's link", error)),
        },
        None => Ok(()),
    }
}

/// Adds an address of the node to the loopback interface, such as that of the DNS service. Its scope is `host`:
/// otherwise the kernel might use it as the source of packets to pods.
pub async fn add_loopback_address(handle: &Handle, address: Ipv4Addr) -> Result<(), NetworkError> {
    let index = expect(handle, "lo").await?;
    let failed = |what: &'static str| move |error: rtnetlink::Error| NetworkError::netlink(what, error);
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.map_err(failed("bringing the loopback up"))?;
    let held = find_address(handle, address).await?;
    if held.iter().any(|held| held.header.scope == AddressScope::Host) {
        return Ok(());
    }
    for other in held {
        handle.address().del(other).execute().await.map_err(failed("changing the loopback addresses"))?;
    }
    let mut adding = handle.address().add(index, IpAddr::V4(address), 32);
    adding.message_mut().header.scope = AddressScope::Host;
    adding.message_mut().attributes.push(AddressAttribute::Label(ADDRESS_LABEL.to_owned()));
    adding.execute().await.map_err(failed("changing the loopback addresses"))
}

/// As [`add_loopback_address`], unless an interface has the address already: a bridge of another program may.
pub async fn add_loopback_address_if_free(handle: &Handle, address: Ipv4Addr) -> Result<(), NetworkError> {
    match find_address(handle, address).await?.is_empty() {
        true => add_loopback_address(handle, address).await,
        false => Ok(()),
    }
}

/// Removes all addresses that were added in this way, except `kept`. Older versions added the address of the DNS
/// service without a label.
pub async fn remove_loopback_addresses(handle: &Handle, kept: &[Ipv4Addr]) -> Result<(), NetworkError> {
    let all = handle.address().get().execute().try_collect::<Vec<_>>().await;
    for held in all.map_err(|error| NetworkError::netlink("listing addresses", error))? {
        let is_own = |attribute: &AddressAttribute| match attribute {
            AddressAttribute::Label(label) => label == ADDRESS_LABEL,
            AddressAttribute::Local(address) => *address == IpAddr::V4(DNS_ADDRESS),
            _ => false,
        };
        let is_kept = |attribute: &AddressAttribute| {
            kept.iter().any(|kept| *attribute == AddressAttribute::Local(IpAddr::V4(*kept)))
        };
        if held.attributes.iter().any(is_own) && !held.attributes.iter().any(is_kept) {
            let _ = handle.address().del(held).execute().await;
        }
    }
    Ok(())
}

async fn find_address(handle: &Handle, address: Ipv4Addr) -> Result<Vec<AddressMessage>, NetworkError> {
    let all = handle.address().get().set_address_filter(IpAddr::V4(address)).execute().try_collect::<Vec<_>>().await;
    let mut all = all.map_err(|error| NetworkError::netlink("listing addresses", error))?;
    all.retain(|found| found.header.family == AddressFamily::Inet);
    Ok(all)
}

/// The addresses at which other machines can reach this one, each with the index of its link. Loopback and link-local
/// addresses are left out.
pub async fn addresses(handle: &Handle) -> Result<Vec<(u32, IpAddr)>, NetworkError> {
    let all = handle.address().get().execute().try_collect::<Vec<_>>().await;
    let mut addresses = Vec::new();
    for held in all.map_err(|error| NetworkError::netlink("listing addresses", error))? {
        // On a point-to-point link, `Address` is that of the peer. IPv6 has no `Local` on other links.
        let (mut local, mut other) = (None, None);
        for attribute in &held.attributes {
            match attribute {
                AddressAttribute::Local(address) => local = Some(*address),
                AddressAttribute::Address(address) => other = Some(*address),
                _ => (),
            }
        }
        let is_routed = |address: &IpAddr| match address {
            IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
            IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
        };
        addresses.extend(local.or(other).filter(is_routed).map(|address| (held.header.index, address)));
    }
    Ok(addresses)
}

/// The indexes of all links, by name.
pub async fn indexes(handle: &Handle) -> Result<BTreeMap<String, u32>, NetworkError> {
    let all = handle.link().get().execute().try_collect::<Vec<_>>().await;
    let named = |link: LinkMessage| {
        link.attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some((name, link.header.index)),
            _ => None,
        })
    };
    Ok(all.map_err(|error| NetworkError::netlink("listing links", error))?.into_iter().filter_map(named).collect_map())
}

/// Removes all links of pods.
pub async fn remove_all(handle: &Handle) -> Result<(), NetworkError> {
    let all = handle.link().get().execute().try_collect::<Vec<_>>().await;
    for link in all.map_err(|error| NetworkError::netlink("listing links", error))? {
        let is_own = |name: &str| {
            name.len() == 15 && name.starts_with("cpd") && name[3..].bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        if link.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::IfName(name) if is_own(name))) {
            let _ = handle.link().del(link.header.index).execute().await;
        }
    }
    Ok(())
}

/// Lets packets with a loopback source leave through a link. That is needed where a node port at 127.0.0.1 leads to
/// another node, because the kernel checks the address before the rules translate it. The rules also drop packets from
/// outside to the loopback, so call this only when they exist.
pub async fn enable_route_localnet(handle: &Handle, index: u32) -> Result<(), NetworkError> {
    let link = handle.link().get().match_index(index).execute().try_next().await;
    let link = link.map_err(|error| NetworkError::netlink("looking for a link", error))?;
    let name = link.and_then(|link| {
        link.attributes.into_iter().find_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name),
            _ => None,
        })
    });
    name.map_or(Ok(()), |name| sysctl(&format!("conf/{name}/route_localnet"), "1"))
}

/// The MTU of the uplink; `None` if it has none.
pub async fn mtu(handle: &Handle, uplink: u32) -> Option<u32> {
    let link = handle.link().get().match_index(uplink).execute().try_next().await.ok()??;
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

pub async fn expect(handle: &Handle, name: &str) -> Result<u32, NetworkError> {
    index_of(handle, name).await?.ok_or_else(|| not_found(name))
}

fn not_found(name: &str) -> NetworkError {
    NetworkError::Other(format!("network interface {name} not found"))
}

pub async fn index_of(handle: &Handle, name: &str) -> Result<Option<u32>, NetworkError> {
    Ok(find(handle, name).await?.map(|link| link.header.index))
}

pub async fn hardware_address(handle: &Handle, name: &str) -> Result<Option<Vec<u8>>, NetworkError> {
    let mut attributes = find(handle, name).await?.into_iter().flat_map(|link| link.attributes);
    Ok(attributes.find_map(|attribute| match attribute {
        LinkAttribute::Address(address) => Some(address),
        _ => None,
    }))
}

pub async fn find(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, NetworkError> {
    match handle.link().get().match_name(name.to_owned()).execute().try_next().await {
        Ok(link) => Ok(link),
        Err(error) if is_absent(&error) => Ok(None),
        Err(error) => Err(NetworkError::netlink("looking for a link", error)),
    }
}

/// Whether the error says that the link does not exist.
fn is_absent(error: &rtnetlink::Error) -> bool {
    const ENODEV: i32 = 19;
    matches!(error, rtnetlink::Error::NetlinkError(error) if error.raw_code() == -ENODEV)
}

pub fn sysctl(name: &str, value: &str) -> Result<(), NetworkError> {
    set(&format!("/proc/sys/net/ipv4/{name}"), value)
}

pub fn set(path: &str, value: &str) -> Result<(), NetworkError> {
    if fs::read_to_string(path).is_ok_and(|held| held.trim() == value) {
        return Ok(());
    }
    fs::write(path, value).map_err(|error| NetworkError::io(path, error))
}
