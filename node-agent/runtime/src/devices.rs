//! The devices of the machine that a container can use.
//!
//! Version 1 of cgroups has a controller for devices, which libcontainer configures. With version 2, the kernel runs a
//! BPF program whenever a process of the cgroup opens a device or creates a device file (cgroup-v2.rst, "Device
//! controller"). Without such a program, a container's root, who may create device files, could access the machine's
//! disks.

use std::{
    fs, io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::Path,
};

use nix::{
    libc,
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        stat::{major, minor},
    },
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{ContainerSpec, DeviceFile};

/// Access to a device, or to all devices of one driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRule {
    pub kind: DeviceType,
    pub major: u32,
    pub minor: Option<u32>,
    /// A sum of `MAKE`, `READ` and `WRITE`.
    pub access: u32,
}

/// With the numbers of the kernel (`BPF_DEVCG_DEV_*`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceType {
    Block = 1,
    Character = 2,
}

/// The kinds of access: the kernel's bit, and the letter.
const MAKE: (u32, char) = (1, 'm');
const READ: (u32, char) = (2, 'r');
const WRITE: (u32, char) = (4, 'w');
const ALL: u32 = MAKE.0 + READ.0 + WRITE.0;

const fn device(major: u32, minor: u32) -> DeviceRule {
    DeviceRule { kind: DeviceType::Character, major, minor: Some(minor), access: ALL }
}

/// The devices that every program expects and that cannot harm others: null, zero, full, random, urandom, tty, console,
/// ptmx and pseudo-terminals. Also tun, which belongs to the container's network namespace anyway.
pub const DEFAULT_DEVICES: [DeviceRule; 10] = [
    device(1, 3),
    device(1, 5),
    device(1, 7),
    device(1, 8),
    device(1, 9),
    device(5, 0),
    device(5, 1),
    device(5, 2),
    DeviceRule { kind: DeviceType::Character, major: 136, minor: None, access: ALL },
    device(10, 200),
];

/// The devices that a container can use; `None` if it can use all.
pub fn allowed(spec: &ContainerSpec) -> Result<Option<Vec<DeviceRule>>, String> {
    if spec.privileged {
        return Ok(None);
    }
    let mut allowed = DEFAULT_DEVICES.to_vec();
    for DeviceFile { source, access, .. } in &spec.devices {
        let letter = |(bit, letter): &(u32, char)| if access.contains(*letter) { *bit } else { 0 };
        let access = [MAKE, READ, WRITE].iter().map(letter).sum();
        let found = of_file(source, access, &mut allowed).map_err(|error| format!("{}: {error}", source.display()))?;
        if !found {
            return Err(format!("{} is not a device", source.display()));
        }
    }
    Ok(Some(allowed))
}

/// Adds a device, or all devices in a directory. Returns whether the path is either of these.
fn of_file(path: &Path, access: u32, allowed: &mut Vec<DeviceRule>) -> io::Result<bool> {
    let found = fs::metadata(path)?;
    let kind = match found.file_type() {
        kind if kind.is_block_device() => DeviceType::Block,
        kind if kind.is_char_device() => DeviceType::Character,
        kind if kind.is_dir() => {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if !entry.file_type()?.is_symlink() {
                    of_file(&entry.path(), access, allowed)?;
                }
            }
            return Ok(true);
        }
        _ => return Ok(false),
    };
    allowed.push(DeviceRule {
        kind,
        major: major(found.rdev()) as u32,
        minor: Some(minor(found.rdev()) as u32),
        access,
    });
    Ok(true)
}

/// The rules in the form of the OCI runtime specification. Everything is allowed if `allowed` is `None`.
pub fn rules(allowed: Option<&[DeviceRule]>) -> Value {
    let Some(allowed) = allowed else { return json!([{"allow": true, "access": "rwm"}]) };
    let refused = json!({"allow": false, "access": "rwm"});
    let allowed = allowed.iter().map(|DeviceRule { kind, major, minor, access }| {
        let kind = if *kind == DeviceType::Block { "b" } else { "c" };
        let letters = [READ, WRITE, MAKE].into_iter().filter(|(bit, _)| access & bit != 0).map(|(_, letter)| letter);
        let access: String = letters.collect();
        json!({"allow": true, "type": kind, "major": major, "minor": minor, "access": access})
    });
    std::iter::once(refused).chain(allowed).collect()
}

/// Directories of `/dev` that are file systems of their own. Containers have their own.
const NOT_DEVICES: [&str; 6] = ["pts", "shm", "mqueue", "hugepages", "fd", ".udev"];

/// These are created for each container.
const OWN: [&str; 2] = ["console", "ptmx"];

/// All devices of the machine below `directory`, its `/dev`, in the form of the OCI runtime specification.
pub fn host_devices(directory: &Path) -> Vec<Value> {
    let mut found = Vec::new();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries {
        // A file that disappears meanwhile is skipped.
        let Ok(metadata) = entry.metadata() else { continue };
        let (name, path, kind) = (entry.file_name(), entry.path(), metadata.file_type());
        let is = |names: &[&str]| names.iter().any(|other| name == *other);
        if kind.is_dir() && !is(&NOT_DEVICES) {
            found.extend(host_devices(&path));
        } else if (kind.is_char_device() || kind.is_block_device()) && !is(&OWN) {
            found.push(json!({
                "path": path,
                "type": if kind.is_char_device() { "c" } else { "b" },
                "major": major(metadata.rdev()),
                "minor": minor(metadata.rdev()),
                "fileMode": metadata.mode() & 0o777,
                "uid": metadata.uid(),
                "gid": metadata.gid(),
            }));
        }
    }
    found
}

/// Restricts a cgroup of version 2 to these devices. The kernel removes the program with the cgroup.
pub fn restrict(cgroup: &Path, allowed: &[DeviceRule]) -> io::Result<()> {
    const ATTACH: libc::c_int = 8;
    const CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;
    #[repr(C)]
    struct Attach {
        cgroup: i32,
        program: i32,
        kind: u32,
        flags: u32,
    }
    let program = load(&program(allowed))?;
    let cgroup = fs::File::open(cgroup)?;
    let (cgroup, program) = (cgroup.as_raw_fd(), program.as_raw_fd());
    bpf(ATTACH, &Attach { cgroup, program, kind: CGROUP_DEVICE, flags: ALLOW_MULTI }).map(drop)
}

/// A BPF instruction (bpf/standardization/instruction-set.rst).
#[repr(C)]
#[derive(Clone, Copy)]
struct BpfInstruction {
    code: u8,
    /// The number of the source register in the upper half, that of the destination in the lower half.
    registers: u8,
    jump: i16,
    number: i32,
}

/// A program that returns 1 for allowed access and 0 otherwise. Its argument is a `struct bpf_cgroup_dev_ctx`: one word
/// with the access in the upper half and the type of the device in the lower half, then major and minor number.
fn program(allowed: &[DeviceRule]) -> Vec<BpfInstruction> {
    // Registers: the first holds the result, the second the argument.
    let (answer, given, kind, major, minor, access, rest) = (0, 1, 2, 3, 4, 5, 6);
    let step = |code: u8, registers: u8, number: u32, jump: usize| BpfInstruction {
        code,
        registers,
        jump: jump as i16,
        number: number as i32,
    };
    let load = |into: u8, from: usize| step(0x61, given << 4 | into, 0, from);
    let copy = |into: u8, from: u8| step(0xbf, from << 4 | into, 0, 0);
    let and = |register: u8, number: u32| step(0x54, register, number, 0);
    let shift_right = |register: u8, number: u32| step(0x74, register, number, 0);
    let unless = |register: u8, number: u32, jump: usize| step(0x55, register, number, jump);
    let end = |said: u32| [step(0xb7, answer, said, 0), step(0x95, 0, 0, 0)];

    let mut program = vec![load(kind, 0), copy(access, kind), and(kind, 0xffff), shift_right(access, 16)];
    program.extend([load(major, 4), load(minor, 8)]);
    for device in allowed {
        // If one of these checks fails, the rule is for another device.
        let mut checks = vec![(kind, device.kind as u32), (major, device.major)];
        checks.extend(device.minor.map(|number| (minor, number)));
        let last = [copy(rest, access), and(rest, ALL & !device.access), unless(rest, 0, 2)];
        let n_checks = checks.len();
        for (place, (register, number)) in checks.into_iter().enumerate() {
            program.push(unless(register, number, n_checks - place - 1 + last.len() + 2));
        }
        program.extend(last);
        program.extend(end(1));
    }
    program.extend(end(0));
    program
}

fn load(program: &[BpfInstruction]) -> io::Result<OwnedFd> {
    const LOAD: libc::c_int = 5;
    const CGROUP_DEVICE: u32 = 15;
    #[repr(C)]
    struct Load {
        kind: u32,
        n_instructions: u32,
        instructions: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log: u64,
        kernel_version: u32,
        flags: u32,
    }
    let asked = Load {
        kind: CGROUP_DEVICE,
        n_instructions: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log_level: 0,
        log_size: 0,
        log: 0,
        kernel_version: 0,
        flags: 0,
    };
    // Kernels before 5.11 count programs as locked memory, of which services may have little.
    let locked = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, libc::RLIM_INFINITY, libc::RLIM_INFINITY);
    let loaded = bpf(LOAD, &asked);
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, locked.0, locked.1);
    // SAFETY: the kernel has just created this descriptor for us, and nothing else uses it.
    loaded.map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) })
}

fn bpf<T>(command: libc::c_int, asked: &T) -> io::Result<libc::c_int> {
    // SAFETY: the kernel reads `asked` and what it points to, all of which lives until the call returns.
    let answer = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(asked), size_of::<T>()) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(answer as libc::c_int) }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write,
        process::{Command, Stdio},
    };

    use nix::sys::stat::{Mode, SFlag, makedev, mknod};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn who_is_restricted_uses_what_is_allowed_and_nothing_else() {
        // The root of cgroups of version 2, with or without controllers.
        let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new);
        let root = roots.into_iter().find(|root| root.join("cgroup.controllers").exists());
        let cgroup = root.expect("cgroup2 is mounted").join(format!("copepod-devices-{}", std::process::id()));
        fs::create_dir(&cgroup).unwrap();
        let terminals = DeviceRule { kind: DeviceType::Character, major: 5, minor: None, access: ALL };
        restrict(&cgroup, &[device(1, 3), terminals, DeviceRule { access: READ.0, ..device(1, 7) }]).unwrap();
        let script = "read go
            for name in null zero ptmx full; do
                (: < /dev/$name) 2> /dev/null && echo read $name
                (: > /dev/$name) 2> /dev/null && echo write $name
            done; exit 0";
        let mut shell = Command::new("sh");
        let mut shell = shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        fs::write(cgroup.join("cgroup.procs"), shell.id().to_string()).unwrap();
        shell.stdin.take().unwrap().write_all(b"go\n").unwrap();
        let said = shell.wait_with_output().unwrap();
        fs::remove_dir(&cgroup).unwrap();
        assert_eq!(String::from_utf8_lossy(&said.stdout), "read null\nwrite null\nread ptmx\nwrite ptmx\nread full\n");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_container_has_the_devices_that_it_is_given() {
        let file = |source: &str, access: &str| DeviceFile {
            source: source.into(),
            target: "/x".into(),
            access: access.into(),
        };
        let of = |devices: Vec<DeviceFile>| allowed(&ContainerSpec { devices, ..ContainerSpec::default() });
        let zero = of(vec![file("/dev/zero", "rw")]).unwrap().unwrap();
        assert_eq!(zero.len(), DEFAULT_DEVICES.len() + 1);
        let rules = rules(Some(&zero));
        let last = json!({"allow": true, "type": "c", "major": 1, "minor": 5, "access": "rw"});
        assert_eq!((&rules[0]["allow"], rules.as_array().unwrap().last()), (&json!(false), Some(&last)));
        assert!(of(vec![file("/etc/passwd", "r")]).unwrap_err().contains("is not a device"));
        let directory = tempfile::tempdir().unwrap();
        mknod(&directory.path().join("0"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 5)).unwrap();
        std::os::unix::fs::symlink(directory.path(), directory.path().join("again")).unwrap();
        let all = of(vec![file(directory.path().to_str().unwrap(), "rw")]).unwrap().unwrap();
        assert_eq!(all, zero);
    }

    #[test]
    #[ignore = "needs root"]
    fn all_of_the_machines_devices_are_found() {
        let dev = tempfile::tempdir().unwrap();
        let make = |name: &str, kind: SFlag, mode: u32, major: u64, minor: u64| {
            let path = dev.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            mknod(&path, kind, Mode::from_bits_truncate(mode), makedev(major, minor)).unwrap();
            path
        };
        let tun = make("net/tun", SFlag::S_IFCHR, 0o600, 10, 200);
        make("pts/0", SFlag::S_IFCHR, 0o600, 136, 0);
        make("console", SFlag::S_IFCHR, 0o600, 5, 1);
        fs::write(dev.path().join("file"), "").unwrap();
        std::os::unix::fs::symlink("net/tun", dev.path().join("link")).unwrap();
        let expected =
            json!([{"path": tun, "type": "c", "major": 10, "minor": 200, "fileMode": 0o600, "uid": 0, "gid": 0}]);
        assert_eq!(json!(host_devices(dev.path())), expected);
    }
}
