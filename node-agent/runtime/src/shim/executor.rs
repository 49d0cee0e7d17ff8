//! The last steps before a command in a container runs: they confine it like the container's own process.
//!
//! For commands (probes, hooks, `kubectl exec`), libcontainer does not enter a pod's user namespace. That needs
//! capabilities, so it happens here, before they are dropped.

use std::{fs, io, sync::Arc};

use copepod_api::json::set_field;
use libcontainer::{
    capabilities,
    oci_spec::runtime::Spec,
    syscall::syscall::create_syscall,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use nix::{
    sched::{CloneFlags, setns},
    sys::prctl,
    unistd::{Gid, Uid, setgroups, setresgid, setresuid},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{confinement::ProcessConfinement, exec::ExecTarget, program, reaper, stdio};

#[derive(Clone)]
pub struct ConfinedExecutor {
    confinement: ProcessConfinement,
    user: ProcessUser,
    /// The pod's user namespace, with the machine's uid of its root.
    users: Option<(Arc<fs::File>, u32)>,
    has_reaper: bool,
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
    pub fn take(
        process: &mut Value,
        confinement: ProcessConfinement,
        of: ExecTarget<'_>,
        has_timeout: bool,
    ) -> io::Result<ConfinedExecutor> {
        let user = serde_json::from_value(process["user"].clone())?;
        let namespace = || fs::File::open(format!("/proc/{}/ns/user", of.pid)).map(Arc::new);
        let users = of.first_user.map(|first| namespace().map(|namespace| (namespace, first))).transpose()?;
        if users.is_some() {
            // Until it enters the user namespace, it must not be the machine's user that happens to have the same
            // number.
            set_field(process, ["user"], json!({"uid": 0, "gid": 0}));
        }
        let has_reaper = has_timeout && !confinement.has_custom_filter();
        Ok(ConfinedExecutor { confinement, user, users, has_reaper })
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
        self.confinement.apply().map_err(|error| ExecutorError::Other(error.to_string()))?;
        if self.has_reaper {
            reaper::fork_command();
        }

        // libcontainer reads this message three bytes at a time, and would fill its last piece with earlier bytes.
        let failure = program::execute(spec);
        let padding = " ".repeat(failure.len().next_multiple_of(3) - failure.len());
        Err(ExecutorError::Other(failure + &padding))
    }

    /// Only the kernel knows whether the user may run the program. libcontainer's check requires that everybody may.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        Ok(())
    }
}
