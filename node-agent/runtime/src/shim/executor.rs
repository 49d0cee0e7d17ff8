//! The last steps before a command in a container runs: they confine it like the container's own process.
//!
//! For commands (probes, hooks, `kubectl exec`), libcontainer sets no seccomp filter, and does not enter a pod's user
//! namespace. The shim cannot load the filter before, because it needs the calls that the filter denies; and when
//! libcontainer is about to execute the command, the capability to load one is gone. So libcontainer gets a process
//! without capability settings, which keeps all of them, and this code does the rest, in the order in which
//! libcontainer does it for containers.

use std::{fs, io, sync::Arc};

use copepod_api::json::{self, set_field};
use libcontainer::{
    capabilities,
    oci_spec::runtime::{LinuxCapabilities, LinuxSeccomp, Spec},
    seccomp,
    syscall::syscall::create_syscall,
    workload::{Executor, ExecutorError, ExecutorValidationError, default::DefaultExecutor},
};
use nix::{
    sched::{CloneFlags, setns},
    sys::prctl,
    unistd::{Gid, Uid, setgroups, setresgid, setresuid},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{exec::ExecTarget, program, stdio};

#[derive(Clone)]
pub struct ConfinedExecutor {
    /// `None` for a container without a filter.
    filter: Option<LinuxSeccomp>,
    capabilities: Option<LinuxCapabilities>,
    no_new_privileges: bool,
    user: ProcessUser,
    /// The pod's user namespace, with the machine's uid of its root.
    users: Option<(Arc<fs::File>, u32)>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ProcessUser {
    uid: u32,
    gid: u32,
    additional_gids: Vec<u32>,
}

impl ConfinedExecutor {
    /// Removes from the OCI process what is done here.
    pub fn take(process: &mut Value, filter: Value, of: ExecTarget<'_>) -> io::Result<ConfinedExecutor> {
        let user = serde_json::from_value(process["user"].clone())?;
        let namespace = || fs::File::open(format!("/proc/{}/ns/user", of.pid)).map(Arc::new);
        let users = of.first_user.map(|first| namespace().map(|namespace| (namespace, first))).transpose()?;
        if users.is_some() {
            // Until it enters the user namespace, it must not be the machine's user that happens to have the same
            // number.
            set_field(process, ["user"], json!({"uid": 0, "gid": 0}));
        }
        Ok(ConfinedExecutor {
            filter: serde_json::from_value(filter)?,
            capabilities: serde_json::from_value(json::take(process, "capabilities"))?,
            no_new_privileges: process["noNewPrivileges"] == true,
            user,
            users,
        })
    }

    fn load_filter(&self) -> Result<(), ExecutorError> {
        let Some(filter) = &self.filter else { return Ok(()) };
        seccomp::initialize_seccomp(filter).map(drop).map_err(|error| failed("loading the seccomp filter", &error))
    }

    /// Becomes the container's user in the pod's user namespace, and keeps all capabilities there.
    fn be_own(&self, namespace: &fs::File) -> nix::Result<()> {
        setns(namespace, CloneFlags::CLONE_NEWUSER)?;
        prctl::set_keepcaps(true)?;
        let groups: Vec<Gid> = self.user.additional_gids.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        let (user, group) = (Uid::from_raw(self.user.uid), Gid::from_raw(self.user.gid));
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;
        prctl::set_keepcaps(false)
    }
}

fn failed(what: &str, error: &dyn std::fmt::Display) -> ExecutorError {
    ExecutorError::Other(format!("{what}: {error}"))
}

impl Executor for ConfinedExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let first = self.users.as_ref().map_or(0, |(_, first)| *first);
        stdio::chown_own_stdio(first + self.user.uid)
            .map_err(|error| failed("setting the owner of the container's output", &error))?;
        if let Some((namespace, _)) = &self.users {
            self.be_own(namespace).map_err(|error| failed("switching to the pod's user", &error))?;
            let all = capabilities::reset_effective(create_syscall().as_ref());
            all.map_err(|error| failed("switching to the pod's user", &error))?;
        }
        // Unless `no_new_privs` is set, loading a filter needs a capability.
        if !self.no_new_privileges {
            self.load_filter()?;
        }
        if let Some(own) = &self.capabilities {
            let dropped = capabilities::drop_privileges(own, create_syscall().as_ref());
            dropped.map_err(|error| failed("dropping capabilities", &error))?;
        }
        if self.no_new_privileges {
            self.load_filter()?;
        }
        Err(ExecutorError::Other(program::execute(spec)))
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        DefaultExecutor {}.validate(spec)
    }
}
