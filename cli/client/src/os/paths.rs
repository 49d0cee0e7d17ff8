//! Where Copepod keeps its files on a machine, unless settings say otherwise.

use std::path::{Path, PathBuf};

use crate::error::{CliError, CliResult};

pub const ETC: &str = "/etc/copepod";
pub const SERVER_DIR: &str = "/var/lib/copepod/server";
pub const AGENT_DIR: &str = "/var/lib/copepod/agent";
pub const IMAGES_DIR: &str = "/var/lib/copepod/images";
pub const RUN_DIR: &str = "/run/copepod";
pub const LOG_DIR: &str = "/var/log";

/// Where device plugins register with the kubelet of a machine.
pub const DEVICE_PLUGINS: &str = "/var/lib/kubelet/device-plugins";

/// Each local cluster has a directory of its name in here.
pub const LABS_DIR: &str = "/var/lib/copepod";

/// The file in that directory that lists what the cluster consists of. Every user of the cluster can read it.
pub const LAB_LEDGER: &str = "ledger.json";

/// Servers of a local cluster, in `s1` and so on. More than seven make writes slower and nothing safer.
pub const LAB_SERVERS_MAX: u8 = 7;

/// The local cluster that `COPEPOD_LAB` names, or the default one.
pub fn lab_name() -> String {
    std::env::var("COPEPOD_LAB").ok().filter(|name| !name.is_empty()).unwrap_or_else(|| "lab".to_owned())
}

/// The directory of the local cluster: that of the user's simulated cluster if there is one, or else the machine's.
///
/// Root may have another user's HOME, as under `sudo -E`. That user's simulated cluster does not count: root would kill
/// the processes that its ledger lists, and leave files that the user cannot remove.
pub fn lab_dir() -> PathBuf {
    let simulated = simulated_lab_dir(crate::os::home_directory());
    let own = simulated.filter(|it| it.join(LAB_LEDGER).exists() && !crate::os::is_foreign_to_root(it));

    own.unwrap_or_else(|| Path::new(LABS_DIR).join(lab_name()))
}

/// The directory that a simulated local cluster has, or would have, for the user with this home directory.
pub fn simulated_lab_dir(home: Option<PathBuf>) -> Option<PathBuf> {
    Some(state_directory(home)?.join("copepod").join(lab_name()))
}

/// The directory for a user's state, according to the XDG Base Directory Specification.
pub fn state_directory(home: Option<PathBuf>) -> Option<PathBuf> {
    let chosen = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|it| it.is_absolute());
    chosen.or_else(|| Some(home?.join(".local/state")))
}

/// A copy of a server's admin kubeconfig, which only the user who ran `copepod up` can read.
pub fn lab_kubeconfig() -> PathBuf {
    lab_dir().join("kubeconfig")
}

/// Where kubectl keeps the user's files.
pub fn kube_directory() -> CliResult<PathBuf> {
    crate::os::home_directory().map(|home| home.join(".kube")).ok_or_else(|| CliError::new("HOME is not set"))
}
