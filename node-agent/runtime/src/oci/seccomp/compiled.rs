//! The default seccomp profile as a BPF program.
//!
//! libcontainer would compile the allow list for every container and every exec probe, which is slow. So the agent
//! compiles it once, and puts the program into each bundle for the shim to load.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read, Seek},
    sync::{Arc, Mutex},
};

use copepod_base::lock;
use libseccomp::{
    ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall, ScmpVersion, error::SeccompError,
};
use nix::{
    libc::{ENOSYS, EPERM},
    sys::memfd::{MFdFlags, memfd_create},
};

use super::{Argument, Rule, architectures, rules};

/// The name of the program's file in a bundle.
pub const PROGRAM_FILE: &str = "seccomp.bpf";

/// The file in a sandbox's directory with which its shim declares that it loads programs. A shim of an earlier release
/// creates no such file, and needs the whole profile in each container's config.
pub const SUPPORT_FILE: &str = "loads-seccomp-bpf";

/// How many programs are kept. Containers need different ones only if certain capabilities differ.
const PROGRAMS_MAX: usize = 16;

/// The optimization level at which libseccomp arranges calls as a binary tree instead of a list.
const BINARY_TREE: u32 = 2;

/// The programs that this process has compiled, oldest first.
static CACHE: Mutex<VecDeque<CachedProgram>> = Mutex::new(VecDeque::new());

struct CachedProgram {
    rules: Vec<Rule>,
    program: Arc<[u8]>,
}

/// Returns the program for a container with these capabilities, and compiles it if necessary.
pub fn program(capabilities: &[String]) -> io::Result<Arc<[u8]>> {
    let rules = rules(capabilities);
    let mut cache = lock(&CACHE);
    if let Some(cached) = cache.iter().find(|cached| cached.rules == rules) {
        return Ok(cached.program.clone());
    }

    let program = compile(&rules)?;
    if cache.len() == PROGRAMS_MAX {
        cache.pop_front();
    }
    cache.push_back(CachedProgram { rules, program: program.clone() });
    Ok(program)
}

fn compile(rules: &[Rule]) -> io::Result<Arc<[u8]>> {
    // libseccomp 2.5 can export only to a descriptor.
    let mut file = File::from(memfd_create(c"seccomp", MFdFlags::MFD_CLOEXEC)?);
    filter(rules).and_then(|filter| filter.export_bpf(&file)).map_err(io::Error::other)?;

    // libseccomp has freed its working memory to glibc's allocator, where Rust's allocations cannot reuse it.
    // SAFETY: `malloc_trim` is thread-safe, and releases only free memory.
    #[cfg(target_env = "gnu")]
    unsafe {
        nix::libc::malloc_trim(0);
    }

    let mut program = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut program)?;
    Ok(program.into())
}

fn filter(rules: &[Rule]) -> Result<ScmpFilterContext, SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Errno(ENOSYS))?;
    for architecture in architectures() {
        filter.add_arch(architecture.parse()?)?;
    }

    // When the kernel loads a filter, it evaluates the filter for every call, which is several times faster with a tree.
    // Earlier versions of libseccomp have bugs in their trees.
    let version = ScmpVersion::current()?;
    if (version.major, version.minor, version.micro) >= (2, 5, 4) {
        filter.set_ctl_optimize(BINARY_TREE)?;
    }

    for rule in rules {
        let action = if rule.is_allowed { ScmpAction::Allow } else { ScmpAction::Errno(EPERM) };
        let condition = match rule.first_argument {
            Argument::Any => None,
            Argument::Equal(value) => Some(ScmpArgCompare::new(0, ScmpCompareOp::Equal, value)),
            Argument::Masked { mask, expected } => {
                Some(ScmpArgCompare::new(0, ScmpCompareOp::MaskedEqual(mask), expected))
            }
        };

        // A call that is newer than the machine's libseccomp fails with ENOSYS.
        for call in rule.names().filter_map(|name| ScmpSyscall::from_name(name).ok()) {
            filter.add_rule_conditional(action, call, condition.as_slice())?;
        }
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_with_the_same_rules_share_a_program() {
        let usual = program(&[]).unwrap();

        assert_ne!(usual, program(&["CAP_SYS_ADMIN".to_owned()]).unwrap());
        assert!(Arc::ptr_eq(&usual, &program(&["CAP_CHOWN".to_owned()]).unwrap()));
    }
}
