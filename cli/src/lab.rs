//! A multi-node cluster on one machine.
//!
//! Every server and node is a process in a network namespace of its own, on a private bridge, with its own data
//! directory. So the lab runs what real machines run, and links can be cut. Everything that is created is entered in a
//! ledger first, so that `down` finds all of it, and nothing outside the ledger is touched.
//!
//! A simulated lab needs no privileges: the same processes share the host's loopback, its nodes run no containers, and its
//! directory is the user's own.

mod container;
mod down;
mod faults;
mod firewall;
mod ledger;
mod network;
mod preflight;
mod process;
mod resolver;
mod up;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand, ValueEnum};
use copepod_client::{
    connection::local_context,
    error::{CliError, CliResult, ErrorContext},
    os::{home_directory, is_foreign_to_root, paths},
};
use nix::unistd::{Uid, User};
use serde::{Deserialize, Serialize};

pub use down::{DownArgs, down};
use ledger::Ledger;
pub use up::up;

use crate::os::privileges;

/// Maximum number of nodes; bounded by the addresses of the lab's network.
const NODES_MAX: u8 = 100;

pub const PORT: u16 = 6443;

/// The directories of an installed server or node that are beside those of labs. `down` would delete them.
const RESERVED_NAMES: [&str; 4] = ["agent", "images", "memory", "server"];

#[derive(Args, Default, PartialEq)]
pub struct UpArgs {
    /// Number of control plane servers. An odd number is recommended [default: 3, or the current number in an existing
    /// cluster]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=paths::LAB_SERVERS_MAX as i64))]
    servers: Option<u8>,
    /// Number of nodes [default: 3, or the current number in an existing cluster]
    #[arg(long, value_parser = clap::value_parser!(u8).range(0..=NODES_MAX as i64))]
    nodes: Option<u8>,
    /// Run real servers and agents, but simulate the containers. Does not require root
    #[arg(long)]
    simulated: bool,
    /// Registry mirror for all nodes, such as docker.io=http://198.18.0.1:5000; can be repeated
    #[arg(long = "mirror", value_name = "REGISTRY=URL")]
    mirrors: Vec<String>,
    /// Configuration file for all servers and nodes. A local cluster does not read /etc/copepod/config.yaml
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Give each node its own image store, like separate machines. Use `copepod image push` to distribute images
    #[arg(long)]
    separate_images: bool,
    /// Place each of the last COUNT new nodes behind its own NAT router, to simulate home networks
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    nat: u8,
    /// Create a dual-stack cluster whose machines have IPv6 addresses
    #[arg(long, value_name = "MODE", num_args = 0..=1, default_missing_value = "dual")]
    ipv6: Option<LabIpv6>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum LabIpv6 {
    /// Machines have both IPv4 and IPv6 addresses
    Dual,
    /// Machines have only IPv6 addresses
    Only,
}

/// The IPv6 address that a machine of a lab has beside this one, or in its place. They are unique local addresses.
fn ipv6_of(address: Ipv4Addr) -> Ipv6Addr {
    let [.., lab, host] = address.octets();
    Ipv6Addr::new(0xfd00, 0x198, 0x18, lab.into(), 0, 0, 0, host.into())
}

#[derive(Subcommand)]
pub enum LabCommand {
    /// Simulate a power failure by killing and disconnecting servers or nodes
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
    /// Restart and reconnect servers or nodes (all by default)
    #[command(after_help = "Examples:\n  copepod lab heal\n  copepod lab heal n2")]
    Heal {
        /// Names of servers and nodes, as shown by `copepod lab status`
        names: Vec<String>,
    },
    /// Show the state of each server and node
    #[command(after_help = "Examples:\n  copepod lab status")]
    Status,
    /// Relay the DNS queries of servers and nodes; `copepod up` starts this
    #[command(hide = true)]
    Resolver,
}

pub async fn fault(fault: LabCommand) -> CliResult {
    let lab = Lab::checked_for_use()?;
    if !lab.may_exist() {
        return Err(ledger::no_cluster());
    }

    match fault {
        LabCommand::Stop { names } => {
            faults::require_names(&names)?;
            lab.with_privileges("stop the local cluster's processes", async { faults::stop(&lab, &names) }).await
        }
        LabCommand::Partition { names } => {
            faults::require_names(&names)?;
            lab.with_privileges("change the local cluster's network", async { faults::partition(&lab, &names) }).await
        }
        LabCommand::Heal { names } => {
            lab.with_privileges("start the local cluster's processes", faults::heal(&lab, &names)).await
        }
        LabCommand::Status if !privileges::is_elevated() && std::fs::File::open(lab.ledger()).is_ok() => {
            faults::status(&lab)
        }
        // An existing ledger may be readable only by root.
        LabCommand::Status => {
            lab.with_privileges("read the local cluster's state", async { faults::status(&lab) }).await
        }
        LabCommand::Resolver => resolver::run(&lab).await,
    }
}

/// A local cluster. Several can run side by side under different names, each with a network of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lab {
    pub name: String,
    directory: PathBuf,
    is_simulated: bool,
}

impl Lab {
    /// The lab that `COPEPOD_LAB` names, or the default one.
    pub fn current() -> Lab {
        let real = Lab::named(&paths::lab_name());
        let directory = paths::lab_dir();

        Lab { is_simulated: directory != real.directory, directory, ..real }
    }

    /// The lab with this name that runs containers.
    pub fn named(name: &str) -> Lab {
        Lab { name: name.to_owned(), directory: PathBuf::from(paths::LABS_DIR).join(name), is_simulated: false }
    }

    /// Returns the current lab, if its name is valid. A simulated lab is its user's, so under sudo the command starts again
    /// as that user.
    pub fn checked() -> CliResult<Lab> {
        let lab = Lab::current();
        let fits =
            lab.name.len() <= 6 && lab.name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        if !fits {
            let message = format!("invalid COPEPOD_LAB {:?}: use at most 6 lowercase letters and digits", lab.name);
            return Err(CliError::new(message));
        }
        if RESERVED_NAMES.contains(&lab.name.as_str()) {
            let message = format!("invalid COPEPOD_LAB {:?}: an installed node has a directory of this name", lab.name);
            return Err(CliError::new(message).hint("choose another name"));
        }

        if let Some(user) = privileges::user_who_typed_sudo()
            && paths::simulated_lab_dir(Some(user.dir.clone())).is_some_and(|it| it.join(paths::LAB_LEDGER).exists())
        {
            privileges::run_again_as(&user)?;
        }

        Ok(lab)
    }

    /// Returns the current lab for a command that does not create one. Fails if the only lab of this name is another
    /// user's simulated one, so that the command does not report that there is no cluster.
    fn checked_for_use() -> CliResult<Lab> {
        let lab = Lab::checked()?;
        if !lab.may_exist()
            && let Some(simulated) = paths::simulated_lab_dir(home_directory())
            && simulated.join(paths::LAB_LEDGER).exists()
        {
            refuse_foreign_directory(&simulated)?;
        }

        Ok(lab)
    }

    /// Returns the simulated lab with this name, which need not exist.
    fn simulated(self) -> CliResult<Lab> {
        if let Some(user) = privileges::user_who_typed_sudo() {
            privileges::run_again_as(&user)?;
        }
        if !self.is_simulated && self.ledger().exists() && self.other_owner().is_none() {
            let failure = CliError::new(format!("the local cluster {} exists, and is not simulated", self.name));
            return Err(failure.hint("delete it with `copepod down`, or choose another name in COPEPOD_LAB"));
        }

        let directory = paths::simulated_lab_dir(home_directory()).ok_or_else(|| {
            CliError::new("a simulated cluster needs a directory for its state").hint("set HOME or XDG_STATE_HOME")
        })?;
        let directory = std::path::absolute(&directory).context(directory.display())?;
        refuse_foreign_directory(&directory)?;

        Ok(Lab { directory, is_simulated: true, ..self })
    }

    /// Runs `work` as root, unless the lab is simulated. See `privileges::as_root`.
    async fn with_privileges(&self, purpose: &str, work: impl Future<Output = CliResult>) -> CliResult {
        if self.is_simulated {
            return work.await;
        }

        self.check_owner()?;
        privileges::as_root(purpose, work).await
    }

    /// Fails if another user has created the lab, so that a command does not call sudo on somebody else's cluster.
    fn check_owner(&self) -> CliResult {
        let Some(owner) = self.other_owner() else { return Ok(()) };
        let name = User::from_uid(owner).ok().flatten().map_or_else(|| owner.to_string(), |user| user.name);

        Err(CliError::new(format!("the local cluster {} belongs to the user {name}", self.name))
            .hint("choose another name for your own in COPEPOD_LAB; to change this one, run the command as root"))
    }

    /// Returns the ordinary user who has created the lab, if another ordinary user runs this command.
    fn other_owner(&self) -> Option<Uid> {
        let owner = Uid::from_raw(self.kubeconfig().metadata().ok()?.uid());
        let caller = Uid::effective();

        (owner != caller && !owner.is_root() && !caller.is_root()).then_some(owner)
    }

    /// Returns whether the lab has a ledger, or may have one in a directory that this user cannot enter. The process
    /// that sudo runs for us gives its parent's answer, because it must reach `privileges::as_root` too.
    fn may_exist(&self) -> bool {
        privileges::is_elevated() || self.ledger().try_exists().unwrap_or(true)
    }

    pub fn directory(&self) -> PathBuf {
        self.directory.clone()
    }

    fn ledger(&self) -> PathBuf {
        self.directory.join(paths::LAB_LEDGER)
    }

    /// The path of `paths::lab_kubeconfig`.
    fn kubeconfig(&self) -> PathBuf {
        self.directory.join("kubeconfig")
    }

    fn log(&self, process: &str) -> PathBuf {
        self.directory.join("log").join(format!("{process}.log"))
    }

    pub fn run_directory(&self) -> PathBuf {
        if self.is_simulated { self.directory.join("run") } else { PathBuf::from(paths::RUN_DIR).join(&self.name) }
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
        let address = match role {
            _ if !self.is_simulated => Ipv4Addr::new(198, 18, self.network_byte(), base + number),
            LabRole::Server => Ipv4Addr::LOCALHOST,
            LabRole::Node => Ipv4Addr::new(127, 0, 0, base + number),
        };
        LabMember {
            role,
            is_ipv6_only: false,
            address,
            port: PORT,
            namespace: format!("copepod-{}-{name}", self.name),
            link: format!("cpd{}-{name}", self.name),
            cgroup: format!("{}-{name}", self.name),
            directory: self.directory().join(&name),
            run_directory: self.run_directory().join(&name),
            log: self.log(&name),
            name,
        }
    }
}

/// Fails if root would keep a simulated lab in another user's directory.
fn refuse_foreign_directory(directory: &Path) -> CliResult {
    if !is_foreign_to_root(directory) {
        return Ok(());
    }

    let message = format!("root cannot use a simulated cluster in {}, which is another user's", directory.display());
    Err(CliError::new(message).hint("run this command as that user, or set XDG_STATE_HOME to a directory of root"))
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
    /// The port of a server.
    pub port: u16,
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
        SocketAddr::new(self.ip(), self.port).to_string()
    }

    pub fn namespace_path(&self) -> String {
        format!("/run/netns/{}", self.namespace)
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
    let lab = Lab::checked_for_use()?;
    if local_context::is_only_access() {
        // An existing ledger may be readable only by root.
        let ledger = Ledger::read(&lab).ok().flatten().unwrap_or_default();
        let servers = ledger.servers(&lab).iter().map(LabMember::endpoint).collect();

        println!("{}", local_context::export(&lab.name, servers).await?.display());
        return Ok(());
    }

    Ledger::expected(&lab)?;
    local_context::renew().await?;
    println!("{}", paths::lab_kubeconfig().display());
    Ok(())
}
