//! A multi-node cluster on one machine.
//!
//! Every server and node is a process in a network namespace of its own, on a private bridge, with its own data
//! directory. So the lab runs what real machines run, and links can be cut. Everything that is created is entered in a
//! ledger first, so that `down` finds all of it, and nothing outside the ledger is touched.

mod down;
mod faults;
mod firewall;
mod ledger;
mod network;
mod process;
mod up;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
};

use clap::{Args, Subcommand, ValueEnum};
use copepod_client::{
    client,
    error::{CliError, CliResult},
    paths,
};
use serde::{Deserialize, Serialize};

pub use down::{DownArgs, down};
use ledger::Ledger;
pub use up::up;

/// Maximum number of nodes; bounded by the addresses of the lab's network.
const NODES_MAX: u8 = 100;

pub const PORT: u16 = 6443;

#[derive(Args)]
pub struct UpArgs {
    /// Number of control plane servers; use an odd number
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=paths::LAB_SERVERS_MAX as i64))]
    servers: u8,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(0..=NODES_MAX as i64))]
    nodes: u8,
    /// Registry mirror for all nodes, such as docker.io=http://198.18.0.1:5000; can be repeated
    #[arg(long = "mirror", value_name = "REGISTRY=URL")]
    mirrors: Vec<String>,
    /// Configuration file for all servers and nodes; a local cluster ignores /etc/copepod/config.yaml
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Give each node its own image store, as on separate machines; distribute images with `copepod image push`
    #[arg(long)]
    separate_images: bool,
    /// Put each of the last COUNT new nodes behind a NAT router of its own, as in a home network
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    nat: u8,
    /// Give the machines of a new cluster IPv6 addresses, and make it dual-stack
    #[arg(long, value_name = "MODE", num_args = 0..=1, default_missing_value = "dual")]
    ipv6: Option<LabIpv6>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum LabIpv6 {
    /// Machines have both families
    Dual,
    /// Machines have no IPv4 address
    Only,
}

/// The IPv6 address that a machine of a lab has beside this one, or in its place. They are unique local addresses.
fn ipv6_of(address: Ipv4Addr) -> Ipv6Addr {
    let [.., lab, host] = address.octets();
    Ipv6Addr::new(0xfd00, 0x198, 0x18, lab.into(), 0, 0, 0, host.into())
}

#[derive(Subcommand)]
pub enum LabCommand {
    /// Power off servers or nodes: kill their processes and disconnect them
    #[command(after_help = "Examples:\n  copepod lab stop s1 n2")]
    Stop {
        /// Names of servers and nodes, as shown by `copepod lab status`
        names: Vec<String>,
    },
    /// Isolate servers or nodes from the network while they keep running
    #[command(after_help = "Examples:\n  copepod lab partition n2")]
    Partition {
        /// Names of servers and nodes, as shown by `copepod lab status`
        names: Vec<String>,
    },
    /// Restart and reconnect servers or nodes [default: all of them]
    #[command(after_help = "Examples:\n  copepod lab heal\n  copepod lab heal n2")]
    Heal {
        /// Names of servers and nodes, as shown by `copepod lab status`
        names: Vec<String>,
    },
    /// Show the state of each server and node
    #[command(after_help = "Examples:\n  copepod lab status")]
    Status,
}

pub async fn fault(fault: LabCommand) -> CliResult {
    match fault {
        LabCommand::Stop { names } => faults::stop(&names),
        LabCommand::Partition { names } => faults::partition(&names),
        LabCommand::Heal { names } => faults::heal(&names).await,
        LabCommand::Status => faults::status(),
    }
}

/// A local cluster. Several can run side by side under different names, each with a network of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lab {
    pub name: String,
}

impl Lab {
    /// The lab that `COPEPOD_LAB` names, or the default one.
    pub fn current() -> Lab {
        Lab { name: paths::lab_name() }
    }

    pub fn named(name: &str) -> Lab {
        Lab { name: name.to_owned() }
    }

    pub fn checked() -> CliResult<Lab> {
        let lab = Lab::current();
        let fits =
            lab.name.len() <= 6 && lab.name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        if fits {
            return Ok(lab);
        }
        Err(CliError::new(format!("invalid COPEPOD_LAB {:?}: use at most 6 lowercase letters and digits", lab.name)))
    }

    pub fn directory(&self) -> PathBuf {
        PathBuf::from(paths::LABS_DIR).join(&self.name)
    }

    pub fn run_directory(&self) -> PathBuf {
        PathBuf::from(paths::RUN_DIR).join(&self.name)
    }

    pub fn images(&self) -> PathBuf {
        self.directory().join("images")
    }

    pub fn bridge(&self) -> String {
        format!("cpd-{}", self.name)
    }

    /// The third byte of the lab's network in 198.18.0.0/15, the range reserved for network benchmarks (RFC 2544).
    fn network_byte(&self) -> u8 {
        if self.name == "lab" {
            return 0;
        }
        let sum = self.name.bytes().fold(7u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        (sum % 254 + 1) as u8
    }

    /// The host's address on the bridge.
    pub fn host_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.network_byte(), 1)
    }

    pub fn network(&self) -> String {
        format!("198.18.{}.0/24", self.network_byte())
    }

    pub fn member(&self, role: LabRole, number: u8) -> LabMember {
        let (letter, base) = match role {
            LabRole::Server => ('s', 10),
            LabRole::Node => ('n', 100),
        };
        let name = format!("{letter}{number}");
        LabMember {
            role,
            is_ipv6_only: false,
            address: Ipv4Addr::new(198, 18, self.network_byte(), base + number),
            namespace: format!("copepod-{}-{name}", self.name),
            link: format!("cpd{}-{name}", self.name),
            cgroup: format!("{}-{name}", self.name),
            directory: self.directory().join(&name),
            run_directory: self.run_directory().join(&name),
            log: self.directory().join("log").join(format!("{name}.log")),
            name,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabRole {
    Server,
    Node,
}

/// A server or node of the lab, and what belongs to it on this machine.
#[derive(Clone, Debug)]
pub struct LabMember {
    pub name: String,
    pub role: LabRole,
    pub address: Ipv4Addr,
    pub is_ipv6_only: bool,
    /// Its network namespace, in `/run/netns`.
    pub namespace: String,
    /// The host's end of its veth link, on the bridge.
    pub link: String,
    /// Its cgroup below `copepod/`. The lab's name is part of it, as other local clusters have nodes of the same names.
    pub cgroup: String,
    pub directory: PathBuf,
    pub run_directory: PathBuf,
    pub log: PathBuf,
}

impl LabMember {
    /// Its address on the bridge.
    pub fn ip(&self) -> IpAddr {
        if self.is_ipv6_only { ipv6_of(self.address).into() } else { self.address.into() }
    }

    pub fn endpoint(&self) -> String {
        SocketAddr::new(self.ip(), PORT).to_string()
    }

    /// The namespace of its NAT router, if it has one.
    pub fn router(&self) -> String {
        format!("{}-nat", self.namespace)
    }

    /// An address behind that router. Each home has its own subnet.
    pub fn home_address(&self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, 19, self.address.octets()[3], host)
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("admin.kubeconfig")
    }
}

/// `copepod kubeconfig`: prints the path of the kubeconfig of a server that answers.
pub async fn kubeconfig() -> CliResult {
    Ledger::expected(&Lab::checked()?)?;
    client::choose_lab_server().await?;
    println!("{}", paths::lab_kubeconfig().display());
    Ok(())
}
