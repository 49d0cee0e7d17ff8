//! Takes the shim's privileges from a process that is about to run a program in a container.
//!
//! libcontainer cannot load a compiled seccomp filter, and loads no filter at all for commands. When it calls our
//! executor, the capability to load one would already be gone. So libcontainer gets a process without capability
//! settings, which keeps all of them, and this module loads the filter and drops the capabilities.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use copepod_api::{error_chain, json};
use libcontainer::{
    capabilities,
    oci_spec::runtime::{LinuxCapabilities, LinuxSeccomp},
    seccomp,
    syscall::syscall::create_syscall,
};
use nix::{errno::Errno, libc};
use serde_json::Value;

use super::inheritance;
use crate::oci::seccomp::compiled::PROGRAM_FILE;

/// The seccomp filter and the capabilities of a container.
#[derive(Clone)]
pub struct ProcessConfinement {
    filter: Option<Filter>,
    capabilities: LinuxCapabilities,
    no_new_privileges: bool,
}

#[derive(Clone)]
enum Filter {
    Compiled(Vec<u8>),
    Profile(LinuxSeccomp),
}

impl ProcessConfinement {
    /// Returns the confinement of a container's first process, and a bundle with the rest of the config for
    /// libcontainer. Commands that start later read the original bundle.
    pub fn split_bundle(bundle: &Path) -> io::Result<(ProcessConfinement, PathBuf)> {
        let mut config: Value = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
        let mut confinement = ProcessConfinement::take(bundle, &mut config)?;

        // Only libcontainer can hand a filter's notifications to a seccomp agent.
        if let Some(Filter::Profile(profile)) = &confinement.filter
            && seccomp::is_notify(profile)
        {
            json::set_field(&mut config, ["linux", "seccomp"], serde_json::to_value(profile)?);
            confinement.filter = None;
        }

        let rest = bundle.join("libcontainer");
        fs::create_dir_all(&rest)?;
        fs::write(rest.join("config.json"), config.to_string())?;
        Ok((confinement, rest))
    }

    /// Removes the filter and the capabilities from the config of a bundle.
    pub fn take(bundle: &Path, config: &mut Value) -> io::Result<ProcessConfinement> {
        let profile = json::take(config, "linux.seccomp");
        let filter = match fs::read(bundle.join(PROGRAM_FILE)) {
            Ok(program) => Some(Filter::Compiled(program)),
            Err(error) if error.kind() == ErrorKind::NotFound && !profile.is_string() => {
                serde_json::from_value::<Option<LinuxSeccomp>>(profile)?.map(Filter::Profile)
            }
            Err(error) => return Err(failed("reading the seccomp filter", &error)),
        };

        Ok(ProcessConfinement {
            filter,
            capabilities: serde_json::from_value(json::take(config, "process.capabilities"))?,
            no_new_privileges: config["process"]["noNewPrivileges"] == true,
        })
    }

    /// Returns whether the filter may come from the user. Such a profile can kill a process for an unexpected call.
    pub fn has_custom_filter(&self) -> bool {
        matches!(self.filter, Some(Filter::Profile(_)))
    }

    /// Confines the calling process.
    pub fn apply(&self) -> io::Result<()> {
        inheritance::revoke_files().map_err(|error| failed("closing the shim's files", &error))?;

        // Without `no_new_privs`, loading a filter needs a capability. With it, the filter comes last, so that a profile
        // does not have to allow the calls that drop capabilities.
        if !self.no_new_privileges {
            self.load_filter()?;
        }
        capabilities::drop_privileges(&self.capabilities, create_syscall().as_ref())
            .map_err(|error| failed("dropping capabilities", &error))?;
        if self.no_new_privileges {
            self.load_filter()?;
        }
        Ok(())
    }

    fn load_filter(&self) -> io::Result<()> {
        let loaded = match &self.filter {
            None => Ok(()),
            Some(Filter::Compiled(program)) => load_program(program),
            Some(Filter::Profile(profile)) => seccomp::initialize_seccomp(profile).map(drop).map_err(io::Error::other),
        };
        loaded.map_err(|error| failed("loading the seccomp filter", &error))
    }
}

fn load_program(program: &[u8]) -> io::Result<()> {
    let len = u16::try_from(program.len() / size_of::<libc::sock_filter>()).map_err(io::Error::other)?;
    let header = libc::sock_fprog { len, filter: program.as_ptr().cast_mut().cast() };

    // SAFETY: the kernel only copies `len` instructions from `program`, which needs no alignment.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, 0, &raw const header) };
    Errno::result(result)?;
    Ok(())
}

fn failed(step: &str, error: &dyn std::error::Error) -> io::Error {
    io::Error::other(format!("{step}: {}", error_chain(error)))
}
