//! Hands libcontainer copies of a container's mounts. The shim enters a mount namespace of its own for a moment, and attaches
//! them in an empty directory that every user can enter. There are three reasons:
//!
//! - libcontainer reads and parses the table of all mounts up to thirteen times, and each pod of the node makes that longer.
//!   So for a usual container, the namespace has nothing but the copies, `/proc`, `/sys` and the pod's directory.
//! - With a user namespace, the process that sets up the container is already an unprivileged user, and cannot enter the
//!   agent's directories. Volumes become idmapped mounts, which show the files as the pod's.
//! - If one mount is `Bidirectional`, libcontainer shares them all with the machine. What it mounts below one of them
//!   would cover the machine's files: its cgroups below `/sys`, or `resolv.conf` below a `hostPath` of `/etc`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_api::json::{self, set_field};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
    unistd::{chdir, pivot_root},
};
use serde_json::Value;

use super::{
    detached_mount::DetachedMount,
    protocol::{IdmappedMounts, PostCreateSetup},
};

/// An empty directory that every user can enter, on every machine. Only this mount namespace covers its content.
const STAGE: &str = "/dev/shm";

/// Kernel file systems have no idmapped mounts, and every user can access them by their paths.
const OF_KERNEL: [&str; 2] = ["/sys", "/proc"];

/// The shim is in a mount namespace of its own until this is dropped.
pub struct StagedMounts {
    machine: fs::File,
    config: PathBuf,
    before: Vec<u8>,
}

/// A copy of the mounts at a path, and where it will be attached.
struct StagedTree {
    target: PathBuf,
    is_directory: bool,
    tree: DetachedMount,
}

impl StagedTree {
    fn of(source: &Path, target: PathBuf, propagation: MsFlags) -> io::Result<StagedTree> {
        let tree = DetachedMount::of(source)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", source.display())))?;
        tree.set_propagation(propagation, false)?;
        Ok(StagedTree { target, is_directory: source.is_dir(), tree })
    }

    fn attach(&self, root: &Path) -> io::Result<()> {
        let target = root.join(self.target.strip_prefix("/").unwrap_or(&self.target));
        if self.is_directory {
            fs::create_dir_all(&target)?;
        } else {
            fs::write(&target, "")?;
        }
        self.tree.mount(&target)
    }
}

/// Attaches the files that the config in `bundle` names, unless libcontainer is to have the originals. `directory` is the
/// pod's.
pub fn stage(directory: &Path, bundle: &Path, setup: &PostCreateSetup) -> io::Result<Option<StagedMounts>> {
    let config = bundle.join("config.json");
    let before = fs::read(&config)?;
    let mut told: Value = serde_json::from_slice(&before)?;
    let needs_copies = setup.users.is_some() || setup.shares_mounts;
    let is_alone = !needs_copies && can_leave_machine(directory, &told)?;
    if !needs_copies && !is_alone {
        return Ok(None);
    }
    let staged = StagedMounts { machine: fs::File::open("/proc/self/ns/mnt")?, config, before };
    unshare(CloneFlags::CLONE_NEWNS)?;
    // All copies are made while this namespace shares the machine's mounts, and before the directory is covered: files
    // of the container may come from there.
    let mut trees = Vec::new();
    if is_alone {
        // `/sys` comes first, because libcontainer parses the table only as far as the cgroup that it looks for.
        for path in OF_KERNEL.iter().map(Path::new).chain([directory]) {
            trees.push(StagedTree::of(path, path.to_owned(), MsFlags::MS_PRIVATE)?);
        }
    }
    trees.extend(copy_mounts(&mut told, setup.users.as_ref())?);
    // From here on, nothing that is mounted or unmounted reaches the machine.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    mount(Some("stage"), STAGE, Some("tmpfs"), MsFlags::empty(), Some("mode=711"))?;
    let root = Path::new(if is_alone { STAGE } else { "/" });
    trees.iter().try_for_each(|tree| tree.attach(root))?;
    if is_alone {
        chdir(root)?;
        // The old root is then mounted over the new one, from where it can be unmounted (pivot_root(2), NOTES).
        pivot_root(".", ".")?;
        umount2(".", MntFlags::MNT_DETACH)?;
        chdir("/")?;
    }
    fs::write(&staged.config, told.to_string())?;
    Ok(Some(staged))
}

/// Whether libcontainer needs no other file of the machine. Hooks are programs of the machine, and libcontainer knows the
/// pod's directory with and without its symbolic links.
fn can_leave_machine(directory: &Path, config: &Value) -> io::Result<bool> {
    let is_usual = config["hooks"].is_null() && config["linux"]["rootfsPropagation"] == "private";
    Ok(is_usual && !directory.starts_with(STAGE) && fs::canonicalize(directory)? == directory)
}

/// Copies the root and the bind mounts of a config, and has that name the copies. The root comes first.
fn copy_mounts(config: &mut Value, users: Option<&IdmappedMounts>) -> io::Result<Vec<StagedTree>> {
    let namespace = users.map(|users| fs::File::open(&users.namespace)).transpose()?;
    let target = format!("{STAGE}/root");
    let root = Path::new(text(&config["root"]["path"])?);
    let mut trees = vec![StagedTree::of(root, PathBuf::from(&target), MsFlags::MS_PRIVATE)?];
    set_field(config, ["root", "path"], target.into());
    for (place, mount) in json::each(config, "mounts").enumerate() {
        let source = PathBuf::from(text(&mount["source"])?);
        let is_of_kernel = OF_KERNEL.iter().any(|kernel| source.starts_with(kernel));
        // The container's own cgroups are not there yet.
        if mount["type"] != "bind" || (is_of_kernel && (users.is_some() || !source.exists())) {
            continue;
        }
        let target = format!("{STAGE}/{place}");
        let copy = StagedTree::of(&source, PathBuf::from(&target), propagation(mount))?;
        let destination = Path::new(text(&mount["destination"])?);
        if let Some((users, namespace)) = users.zip(namespace.as_ref())
            && users.places.iter().any(|own| own == destination)
        {
            copy.tree.idmap(namespace).map_err(|error| {
                let why = "its file system does not support idmapped mounts, which hostUsers: false requires";
                io::Error::other(format!("volumeMounts: {}: {why}: {error}", mount["destination"]))
            })?;
        }
        set_field(mount, ["source"], target.into());
        trees.push(copy);
    }
    Ok(trees)
}

impl Drop for StagedMounts {
    fn drop(&mut self) {
        // Commands that start later read the container's original config.
        let _ = fs::write(&self.config, &self.before);
        if let Err(error) = setns(&self.machine, CloneFlags::CLONE_NEWNS) {
            // Nothing that the shim does from now on would be visible to others. An agent that finds no shim creates
            // the sandbox again.
            eprintln!("the shim failed to return to the host's mount namespace: {error}");
            std::process::exit(1);
        }
    }
}

fn propagation(mount: &Value) -> MsFlags {
    let has = |option: &str| mount["options"].as_array().into_iter().flatten().any(|own| own == option);
    match () {
        () if has("rshared") => MsFlags::MS_SHARED,
        () if has("rslave") => MsFlags::MS_SLAVE,
        () => MsFlags::MS_PRIVATE,
    }
}

fn text(value: &Value) -> io::Result<&str> {
    value.as_str().ok_or_else(|| io::Error::other("a path is missing in the container's OCI spec"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_container_that_needs_the_machine_keeps_it() {
        let place = tempfile::tempdir_in("/var/tmp").unwrap();
        let directory = fs::canonicalize(place.path()).unwrap();
        std::os::unix::fs::symlink(&directory, directory.join("link")).unwrap();
        let config =
            |hooks: Value, propagation: &str| json!({"hooks": hooks, "linux": {"rootfsPropagation": propagation}});
        let usual = config(Value::Null, "private");
        assert!(can_leave_machine(&directory, &usual).unwrap());
        assert!(!can_leave_machine(&directory.join("link"), &usual).unwrap());
        assert!(!can_leave_machine(Path::new(STAGE), &usual).unwrap());
        assert!(!can_leave_machine(&directory, &config(json!({"createContainer": []}), "private")).unwrap());
        assert!(!can_leave_machine(&directory, &config(Value::Null, "slave")).unwrap());
    }
}
