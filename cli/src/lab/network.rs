//! The lab's private network: a bridge, and for every member a namespace with one veth link to it. A simulated lab has
//! only ports on the host's loopback.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    path::{Path, PathBuf},
};

use copepod_client::error::{CliError, CliResult, ErrorContext};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

use super::{Lab, LabMember, Ledger, firewall, ipv6_of};
use crate::os::{IP_FORWARD, process::system};

/// The subnets behind NAT routers. Nodes try these addresses, and that must not leave the machine.
const HOMES: &str = "198.19.0.0/16";

/// The ports of simulated servers. They are below those of outgoing connections, one of which could take the port of a
/// server that is stopped.
const LOOPBACK_PORTS: Range<u16> = 20000..30000;

/// Gives each server of a simulated lab a free port, unless it has one.
pub fn choose_ports(lab: &Lab, ledger: &mut Ledger) -> CliResult {
    // Labs begin at different ports, so that they rarely take those of a lab that is stopped or just starting.
    let mut hasher = DefaultHasher::new();
    lab.directory().hash(&mut hasher);
    let first = hasher.finish() as usize % LOOPBACK_PORTS.len();
    let mut candidates = LOOPBACK_PORTS.cycle().skip(first).take(LOOPBACK_PORTS.len());

    for server in ledger.servers(lab) {
        if ledger.ports.contains_key(&server.name) {
            continue;
        }

        let is_unassigned = |port: &u16| ledger.ports.values().all(|assigned| assigned != port);
        let free =
            candidates.find(|port| is_unassigned(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
        let port = free.ok_or_else(|| {
            CliError::new(format!("cannot listen on any port of 127.0.0.1 for {}", server.name))
                .hint("check that the loopback interface is up")
        })?;
        ledger.ports.insert(server.name, port);
    }

    Ok(())
}

/// Creates the bridge, and masquerades what members send to the outside.
pub fn open(lab: &Lab, ledger: &mut Ledger) -> CliResult {
    let bridge = lab.bridge();
    if !exists(&bridge) {
        let mut commands = format!(
            "link add {bridge} type bridge\naddr add {}/24 dev {bridge}\nlink set {bridge} up\n",
            lab.host_address()
        );
        if ledger.ipv6.is_some() {
            commands += &format!("addr add {}/64 dev {bridge} nodad\n", ipv6_of(lab.host_address()));
        }
        system("ip", &["-batch", "-"], &commands)?;
    }
    if let Some(before) = disabled_forwarding()? {
        ledger.ip_forward_before.get_or_insert(before);
        ledger.write(lab)?;
        fs::write(IP_FORWARD, "1").context(IP_FORWARD)?;
    }
    let (table, network) = (table(lab), lab.network());
    let rules = format!(
        "table ip {table} {{}}\ndelete table ip {table}\ntable ip {table} {{\n\
         chain to_outside {{ type nat hook postrouting priority srcnat; ip saddr {network} oifname != \"{bridge}\" masquerade; }}\n\
         chain to_homes {{ type filter hook forward priority 0; iifname \"{bridge}\" ip daddr {HOMES} drop; }}\n}}\n"
    );
    system("nft", &["-f", "-"], &rules)?;
    let passage = firewall::accept_rules(&bridge);
    for gate in passage.closed() {
        if !ledger.gates.contains(&gate) {
            ledger.gates.push(gate.clone());
            ledger.write(lab)?;
        }
        // The chain's owner may forbid changes by others, and may accept the lab's traffic already.
        if let Err(why) = passage.open(&gate) {
            eprintln!("warning: {gate} may drop traffic on {bridge}, and adding a rule to allow it failed: {why}");
        }
    }
    Ok(())
}

/// Fails if the bridge of a new lab exists, because `down` would remove it.
pub fn refuse_foreign_bridge(lab: &Lab) -> CliResult {
    let bridge = lab.bridge();
    if !exists(&bridge) {
        return Ok(());
    }

    Err(CliError::new(format!("the network interface {bridge} already exists and was not created by `copepod up`"))
        .hint(format!("remove it with `ip link del {bridge}`, or choose another name with COPEPOD_LAB")))
}

/// The network follows from the name, so two names may give the same. The host would reach only one of the clusters.
pub fn refuse_taken_network(lab: &Lab) -> CliResult {
    if exists(&lab.bridge()) {
        return Ok(());
    }

    let links = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let mut others = links.filter_map(|link| Some(Lab::named(link.file_name().to_str()?.strip_prefix("cpd-")?)));
    let Some(other) = others.find(|other| other.network() == lab.network()) else { return Ok(()) };
    let message = format!("the local cluster {} has the network {}, which this one needs", other.name, lab.network());
    Err(CliError::new(message).hint("choose another name in COPEPOD_LAB"))
}

pub fn close(lab: &Lab, ledger: &Ledger) -> CliResult {
    for gate in &ledger.gates {
        firewall::accept_rules(&lab.bridge()).close(gate);
    }
    if exists(&lab.bridge()) {
        system("ip", &["link", "del", &lab.bridge()], "")?;
    }
    let table = table(lab);
    system("nft", &["-f", "-"], &format!("table ip {table} {{}}\ndelete table ip {table}\n")).map(drop)
}

/// The machine's setting, if it forwards no packets.
pub fn disabled_forwarding() -> CliResult<Option<String>> {
    let setting = fs::read_to_string(IP_FORWARD).context(IP_FORWARD)?.trim().to_owned();
    Ok((setting == "0").then_some(setting))
}

/// Creates a member's namespace and link, unless they exist.
pub fn attach(lab: &Lab, ledger: &Ledger, member: &LabMember) -> CliResult {
    let LabMember { namespace, link, address, .. } = member;
    create_namespace(namespace)?;
    if exists(link) {
        return set_link(member, true);
    }
    let (bridge, router, has_router) = (lab.bridge(), member.router(), ledger.behind_nat.contains(&member.name));
    if has_router {
        create_namespace(&router)?;
    }
    let namespace = if has_router { &router } else { namespace };
    let outside =
        format!("link add {link} type veth peer name eth0 netns {namespace}\nlink set {link} master {bridge} up\n");
    system("ip", &["-batch", "-"], &outside)?;
    let (mut inside, host) = ("link set lo up\nlink set eth0 up\n".to_owned(), lab.host_address());
    if !member.is_ipv6_only {
        inside += &format!("addr add {address}/24 dev eth0\nroute add default via {host}\n");
    }
    if ledger.ipv6.is_some() && !has_router {
        inside += &format!("addr add {}/64 dev eth0 nodad\nroute add ::/0 via {}\n", ipv6_of(*address), ipv6_of(host));
    }
    system("ip", &["-n", namespace, "-batch", "-"], &inside)?;
    if has_router { attach_to_router(member) } else { Ok(()) }
}

/// The router has the member's address on the bridge. Like a home router, it lets in only answers.
fn attach_to_router(member: &LabMember) -> CliResult {
    let (router, home, gateway, address) =
        (member.router(), &member.namespace, member.home_address(1), member.home_address(2));
    let outside =
        format!("link add lan type veth peer name eth0 netns {home}\naddr add {gateway}/24 dev lan\nlink set lan up\n");
    system("ip", &["-n", &router, "-batch", "-"], &outside)?;
    let inside =
        format!("link set lo up\naddr add {address}/24 dev eth0\nlink set eth0 up\nroute add default via {gateway}\n");
    system("ip", &["-n", home, "-batch", "-"], &inside)?;
    let rules = "table ip router {\n\
        chain to_outside { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }\n\
        chain to_router { type filter hook input priority 0; iifname eth0 ct state new drop; }\n\
        chain to_home { type filter hook forward priority 0; iifname eth0 ct state new drop; }\n}\n";
    let script = format!("echo 1 > {IP_FORWARD} && nft -f -");
    system("nsenter", &[&format!("--net=/run/netns/{router}"), "sh", "-c", &script], rules).map(drop)
}

pub fn detach(member: &LabMember) -> CliResult {
    if exists(&member.link) {
        system("ip", &["link", "del", &member.link], "")?;
    }
    for namespace in [&member.namespace, &member.router()].into_iter().filter(|name| namespace_file(name).exists()) {
        system("ip", &["netns", "del", namespace], "")?;
    }
    Ok(())
}

/// Takes a member's link down or up.
pub fn set_link(member: &LabMember, up: bool) -> CliResult {
    system("ip", &["link", "set", &member.link, if up { "up" } else { "down" }], "").map(drop)
}

/// Creates a network namespace, unless it exists.
fn create_namespace(name: &str) -> CliResult {
    let file = namespace_file(name);
    if let Ok(found) = statfs(&file) {
        if found.filesystem_type() == NSFS_MAGIC {
            return Ok(());
        }

        // The restart of a container ends the namespace, but keeps the file on which it was mounted.
        fs::remove_file(&file).context(file.display())?;
    }

    system("ip", &["netns", "add", name], "").map(drop)
}

fn namespace_file(name: &str) -> PathBuf {
    Path::new("/run/netns").join(name)
}

/// `/sys/class/net` would not do: it shows the network namespace of whoever mounted it.
pub fn exists(link: &str) -> bool {
    nix::net::if_::if_nametoindex(link).is_ok()
}

pub fn is_up(link: &str) -> bool {
    let mut addresses = nix::ifaddrs::getifaddrs().into_iter().flatten();
    addresses.any(|it| it.interface_name == link && it.flags.contains(nix::net::if_::InterfaceFlags::IFF_UP))
}

fn table(lab: &Lab) -> String {
    format!("copepod_{}", lab.name)
}
