//! The types of the runtime's interface: specs of sandboxes and containers, their state, and errors.
//!
//! The agent, the embedded runtime, its shim and the CRI client all use these. Some are written down, in the run
//! directory or as annotations of CRI sandboxes, and newer versions read that: a new field needs `#[serde(default)]`.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use copepod_api::{Timestamp, compose::lifecycle::Ulimits, pod::sysctl::SysctlAllowlist};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Identifies a pod on this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SandboxSpec {
    pub id: String,
    pub pod: PodRef,
    pub attempt: u32,
    pub hostname: String,
    /// `copepod/<node>/<qos>/pod<uid>`, below the root of each cgroup hierarchy.
    pub cgroup_parent: String,
    /// Kernel parameters, set in the pod's own namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// The unsafe sysctls that the node allows.
    #[serde(default)]
    pub allowed_sysctls: SysctlAllowlist,
    pub host_network: bool,
    pub host_pid: bool,
    pub host_ipc: bool,
    /// All containers of the pod share one PID namespace.
    pub share_pid: bool,
    /// The pod gets a user namespace of its own (`hostUsers: false`): its root is an unprivileged user of the machine.
    #[serde(default)]
    pub own_users: bool,
    /// The machine's uid of the pod's root, if it has a user namespace. Only the runtime sets this.
    #[serde(default)]
    pub first_user: Option<u32>,
    /// Requests and limits of the pod as a whole.
    #[serde(default)]
    pub resources: Resources,
    /// The most processes and threads in all containers together.
    #[serde(default)]
    pub pids_limit: Option<u64>,
    /// Some container of the pod is privileged. CRI runtimes need to know that when they create the sandbox.
    #[serde(default)]
    pub privileged: bool,
    /// The directory that contains the logs of all containers.
    #[serde(default)]
    pub log_dir: PathBuf,
    /// The handler of the pod's RuntimeClass; empty for the default one.
    #[serde(default)]
    pub handler: String,
    /// For runtimes that bring their own network; with the embedded one, the agent's network maps them.
    #[serde(default)]
    pub host_ports: Vec<HostPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub host_ip: Option<IpAddr>,
    pub host_port: u16,
    pub container_port: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    pub cpu_shares: Option<u64>,
    /// Microseconds of CPU time per period of 100 ms.
    pub cpu_quota: Option<i64>,
    pub memory_limit_bytes: Option<i64>,
    pub oom_score_adj: Option<i32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub id: String,
    pub sandbox_id: String,
    pub pod: PodRef,
    pub name: String,
    pub attempt: u32,
    pub image: String,
    pub image_id: String,
    /// Empty if the runtime keeps the images, and mounts the root file system itself.
    pub rootfs: PathBuf,
    pub read_only_rootfs: bool,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    pub working_dir: String,
    /// Without meaning if `user_asked` is set.
    pub user: UserIds,
    pub mounts: Vec<Mount>,
    /// Devices of the machine, in addition to those that every container has.
    #[serde(default)]
    pub devices: Vec<DeviceFile>,
    /// Qualified names of CDI devices: files of their vendors say what a container needs to use them.
    #[serde(default)]
    pub described: Vec<String>,
    /// Annotations for the runtime, from device plugins.
    #[serde(default)]
    pub annotations: BTreeMap<String, String>,
    /// Hooks in the form of the OCI runtime specification. The embedded runtime takes them from CDI files.
    #[serde(default)]
    pub hooks: BTreeMap<String, Value>,
    pub privileged: bool,
    pub no_new_privileges: bool,
    pub capabilities: Capabilities,
    pub seccomp: Seccomp,
    #[serde(default)]
    pub app_armor: AppArmor,
    #[serde(default)]
    pub selinux: Option<Selinux>,
    /// No path of `/proc` is masked (`procMount: Unmasked`).
    pub unmasked_proc: bool,
    pub resources: Resources,
    /// Limits of huge pages in bytes, by page size. A size that is not listed has no limit.
    #[serde(default)]
    pub huge_pages: BTreeMap<u64, u64>,
    pub cgroup_parent: String,
    pub log_path: PathBuf,
    /// `SIGTERM` if there is none.
    pub stop_signal: Option<String>,
    #[serde(default)]
    pub stdin: bool,
    #[serde(default)]
    pub stdin_once: bool,
    /// The program starts when the first client attaches, which so gets all output. A CRI runtime cannot do that.
    #[serde(default)]
    pub awaits_attach: bool,
    /// The command runs as the child of an init process. A CRI runtime cannot do that.
    #[serde(default)]
    pub init: bool,
    /// Resource limits of its processes, including commands and probes. A CRI runtime cannot set them.
    #[serde(default)]
    pub ulimits: Ulimits,
    #[serde(default)]
    pub tty: bool,
    /// Set if the agent cannot read the image's files: the runtime then looks up what is missing here.
    #[serde(default)]
    pub user_asked: Option<UserAsked>,
    /// The id of the container of the same pod whose PID namespace this one joins.
    #[serde(default)]
    pub target: Option<String>,
}

/// The user of a container as pod and image specify it, not resolved with the image's `/etc/passwd`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserAsked {
    /// A uid or a name; the image's user if there is none.
    pub user: Option<String>,
    pub group: Option<u32>,
    pub groups: Vec<u32>,
    /// Leaves out the groups of the image's `/etc/group` (`supplementalGroupsPolicy: Strict`).
    pub is_strict: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserIds {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

/// The user of a command that does not run as its container's user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandUser {
    pub ids: UserIds,
    /// The value of `HOME`, unless the pod sets that variable.
    pub home: Option<String>,
}

/// Names without `CAP_`, or `ALL`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    pub add: Vec<String>,
    pub drop: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    #[default]
    RuntimeDefault,
    Unconfined,
    /// The file of a profile in the form of the OCI runtime specification.
    Localhost(PathBuf),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmor {
    /// Neither pod nor container names a profile: the runtime's default applies.
    #[default]
    Unsaid,
    Unconfined,
    RuntimeDefault,
    /// The name of a profile that is loaded into the kernel.
    Localhost(String),
}

/// An SELinux label. The runtime chooses the parts that are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selinux {
    pub user: String,
    pub role: String,
    pub kind: String,
    pub level: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
    /// Mounts below it are read-only, too.
    #[serde(default)]
    pub recursive_read_only: bool,
    pub propagation: Propagation,
}

/// A device of the machine (`source`), and its path in the container (`target`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceFile {
    pub source: PathBuf,
    pub target: PathBuf,
    /// Any of the letters `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    #[default]
    Private,
    HostToContainer,
    Bidirectional,
}

/// A sandbox that exists, as the runtime reports it.
#[derive(Clone, Debug)]
pub struct SandboxState {
    pub spec: SandboxSpec,
    /// Containers can run in it. With the embedded runtime: its shim is alive and holds the namespaces.
    pub ready: bool,
    pub containers: Vec<ContainerState>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerState {
    pub id: String,
    pub name: String,
    pub attempt: u32,
    pub image: String,
    pub image_id: String,
    pub cgroup: String,
    pub stop_signal: Option<String>,
    pub state: State,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Running { pid: i32, since: Timestamp },
    Exited(Exit),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// 128 plus the signal, if a signal ended the process.
    pub code: i32,
    pub signal: Option<i32>,
    pub oom_killed: bool,
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StartError {
    /// The container could not be created.
    #[error("{0}")]
    Create(String),
    /// It was created, but its command cannot be run: there is no such file, or it is not executable.
    #[error("{0}")]
    Run(String),
}

/// A message for people. It does not say what the caller was doing: the caller adds that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RuntimeError(pub String);

impl<T: Into<String>> From<T> for RuntimeError {
    fn from(text: T) -> RuntimeError {
        RuntimeError(text.into())
    }
}

/// The result of a command in a container. `output` is stdout and stderr in the order they came, up to a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecOutput {
    pub exit_code: i32,
    pub output: String,
}

/// What a running container uses. The CPU time is the total since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub pod_uid: String,
    pub container: String,
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that eviction does not count. It is 0 if the runtime cannot tell.
    pub cache_bytes: u64,
    pub cpu_nanoseconds: u64,
}

/// The cgroup of a running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    pub pod_uid: String,
    pub container: String,
    /// Relative to the root of each hierarchy.
    pub path: String,
}
