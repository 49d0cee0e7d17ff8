//! The cgroup of a pod, the parent of its containers' cgroups. It has the limits of the whole pod, and its weight among
//! other pods.
//!
//! The kernel shares CPU time level by level: among the QoS classes, then among the pods of a class, then among the
//! containers of a pod. So the weight of each level must be the sum of those below it. Otherwise a pod without requests
//! would get as much as one that requested everything. The top level competes with the machine's own services.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_interfaces::Resources;
use nix::{
    fcntl::{OFlag, openat},
    sys::stat::Mode,
    unistd::{SysconfVar, read, sysconf},
};

use super::{
    ROOT, check_memory_limit, children, controller_directory, directories_in, put, remove_directory, resize_directory,
};

/// The controllers that limit pods.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

/// The file with a cgroup's CPU weight in each version, its default, and its maximum.
const WEIGHTS: [(&str, u64, u64); 2] = [("cpu.shares", 1024, 262_144), ("cpu.weight", 100, 10_000)];

/// The class of pods without requests, and the CPU shares of each of them.
const BEST_EFFORT: &str = "besteffort";
const BEST_EFFORT_SHARES: u64 = 2;

/// Creates the cgroup of a pod, `copepod/<node>/<class>/pod<uid>`. It may exist already.
pub fn make(path: &str, bounds: &Resources) -> io::Result<()> {
    make_in(Path::new(ROOT), path, bounds)?;
    // The CPUs of the machine: `available_parallelism` would stop at the CPU limit of this process's own cgroup.
    let n_cpus = sysconf(SysconfVar::_NPROCESSORS_ONLN)?.unwrap_or(1);
    set_top_weight(Path::new(ROOT), path, n_cpus as u64)
}

/// Gives the top level of a pod's cgroup the default weight once for each CPU. With the default alone, one busy service
/// could take half of any machine from its pods, whatever they requested.
fn set_top_weight(root: &Path, path: &str, n_cpus: u64) -> io::Result<()> {
    let Some((top, _)) = path.trim_start_matches('/').split_once('/') else { return Ok(()) };
    let top = controller_directory(root, "cpu", top);
    WEIGHTS.into_iter().try_for_each(|(file, default, most)| put(&top, file, (n_cpus * default).min(most).to_string()))
}

fn make_in(root: &Path, path: &str, bounds: &Resources) -> io::Result<()> {
    let path = Path::new(path.trim_start_matches('/'));
    if !root.join("cgroup.controllers").exists() {
        for controller in CONTROLLERS.iter().filter(|controller| root.join(controller).is_dir()) {
            fs::create_dir_all(root.join(controller).join(path))?;
        }
        return resize_in(root, path, bounds);
    }
    // With version 2, a cgroup only has the controllers that its parent enables.
    let mut directory = root.to_owned();
    for part in path {
        for controller in CONTROLLERS {
            // If a controller is missing, writing the limit that needs it fails later.
            let _ = fs::write(directory.join("cgroup.subtree_control"), format!("+{controller}"));
        }
        directory.push(part);
        fs::create_dir_all(&directory)?;
    }
    resize_in(root, path, bounds)
}

/// The most that `pids.max` takes (the kernel's `PID_MAX_LIMIT`).
const PIDS_MAX: u64 = 4 << 20;

/// Whether this machine has the controller that limits processes.
pub fn can_limit_pids() -> bool {
    match fs::read_to_string(Path::new(ROOT).join("cgroup.controllers")) {
        Ok(controllers) => controllers.split_whitespace().any(|controller| controller == "pids"),
        Err(_) => Path::new(ROOT).join("pids").is_dir(),
    }
}

/// Limits the processes and threads of a pod whose cgroup exists.
pub fn limit_pids(path: &str, limit: Option<u64>) -> io::Result<()> {
    limit_pids_in(Path::new(ROOT), path, limit)
}

fn limit_pids_in(root: &Path, path: &str, limit: Option<u64>) -> io::Result<()> {
    let Some(limit) = limit else { return Ok(()) };
    put(&controller_directory(root, "pids", path), "pids.max", limit.min(PIDS_MAX).to_string())
}

/// Changes the limits of a pod; `None` leaves a value as it is.
pub fn resize(path: &str, bounds: &Resources) -> io::Result<()> {
    check_memory_limit(path, bounds)?;
    resize_in(Path::new(ROOT), Path::new(path.trim_start_matches('/')), bounds)
}

fn resize_in(root: &Path, path: &Path, bounds: &Resources) -> io::Result<()> {
    let path = path.to_string_lossy();
    let mut directories = Vec::from(["cpu", "memory"].map(|controller| controller_directory(root, controller, &path)));
    directories.dedup();
    directories.retain(|directory| directory.is_dir());
    for directory in &directories {
        // Containers are resized concurrently. With the lock, the last one to write has seen all their quotas.
        let alone = fs::File::open(directory)?;
        alone.lock()?;
        resize_directory(directory, &attainable(directory, bounds))?;
    }
    update_qos_weight(&directories)
}

/// With version 1, no cgroup may have a smaller quota than one of its children.
fn attainable(directory: &Path, bounds: &Resources) -> Resources {
    let Some(own) = bounds.cpu_quota else { return *bounds };
    let quota = |child: &PathBuf| fs::read_to_string(child.join("cpu.cfs_quota_us")).ok()?.trim().parse::<i64>().ok();
    let widest = children(directory).iter().filter_map(quota).max();
    Resources { cpu_quota: Some(own.max(widest.unwrap_or(own))), ..*bounds }
}

/// Removes a pod's cgroup with its children. Their processes must have been killed.
pub fn remove(path: &str) -> io::Result<()> {
    let directories = directories_in(Path::new(ROOT), path);
    directories.iter().try_for_each(|directory| remove_directory(directory))?;
    update_qos_weight(&directories)
}

/// Gives the QoS class of a pod the sum of its pods' weights.
fn update_qos_weight(pods: &[PathBuf]) -> io::Result<()> {
    for class in pods.iter().filter_map(|pod| pod.parent()) {
        for (file, _, most) in WEIGHTS {
            if !class.join(file).exists() {
                continue;
            }
            // Pods come and go concurrently. With the lock, the last one to count sees what all others wrote.
            let alone = fs::File::open(class)?;
            alone.lock()?;
            put(class, file, sum_of_weights(class, &alone, file).clamp(2, most).to_string())?;
        }
    }
    Ok(())
}

/// Adds up the weights of the pods in a class, whose open directory is `opened`.
fn sum_of_weights(class: &Path, opened: &fs::File, file: &str) -> u64 {
    let pods = children(class);

    // Pods without requests have the same weight, so counting them is enough.
    if class.ends_with(BEST_EFFORT) {
        let each = if file == "cpu.weight" { super::weight(BEST_EFFORT_SHARES) } else { BEST_EFFORT_SHARES };
        return each * pods.len() as u64;
    }

    pods.iter().filter_map(|pod| read_weight(opened, &Path::new(pod.file_name()?).join(file))).sum()
}

/// Each start of a pod reads that of all others. So this walks no long path, and reads once.
fn read_weight(class: &fs::File, file: &Path) -> Option<u64> {
    let file = openat(class, file, OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
    let mut text = [0; 32];
    let length = read(&file, &mut text).ok()?;
    str::from_utf8(&text[..length]).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(cpu_shares: u64, memory: Option<i64>) -> Resources {
        Resources { cpu_shares: Some(cpu_shares), memory_limit_bytes: memory, ..Resources::default() }
    }

    /// Creates the files that the kernel creates with the directory.
    fn with_files(directory: &Path, files: &[&str]) {
        fs::create_dir_all(directory).unwrap();
        files.iter().for_each(|file| fs::write(directory.join(file), "").unwrap());
    }

    #[test]
    fn a_pod_keeps_the_quota_that_a_container_of_it_has() {
        let root = tempfile::tempdir().unwrap();
        let (pod, file) = (root.path().join("cpu/c/pod"), "cpu.cfs_quota_us");
        with_files(&pod, &[file]);
        with_files(&pod.join("main"), &[file]);
        fs::write(pod.join("main").join(file), "50000\n").unwrap();
        let resize = |quota| {
            let bounds = Resources { cpu_quota: Some(quota), ..Resources::default() };
            resize_in(root.path(), Path::new("c/pod"), &bounds).unwrap();
            fs::read_to_string(pod.join(file)).unwrap()
        };
        assert_eq!([resize(80_000), resize(20_000)], ["80000", "50000"]);
    }

    #[test]
    fn processes_are_limited_with_both_versions() {
        for hierarchy in ["pids", ""] {
            let root = tempfile::tempdir().unwrap();
            if hierarchy.is_empty() {
                fs::write(root.path().join("cgroup.controllers"), "pids").unwrap();
            }
            let pod = root.path().join(hierarchy).join("c/pod");
            with_files(&pod, &["pids.max"]);
            let written = |limit| {
                limit_pids_in(root.path(), "/c/pod", limit).unwrap();
                fs::read_to_string(pod.join("pids.max")).unwrap()
            };
            assert_eq!([None, Some(100), Some(u64::MAX)].map(written), ["", "100", "4194304"]);
        }
    }

    #[test]
    fn the_top_level_has_a_default_weight_for_each_cpu() {
        for (hierarchy, file, expected) in
            [("cpu", "cpu.shares", ["1024", "8192", "262144"]), ("", "cpu.weight", ["100", "800", "10000"])]
        {
            let root = tempfile::tempdir().unwrap();
            if hierarchy.is_empty() {
                fs::write(root.path().join("cgroup.controllers"), "cpu").unwrap();
            }
            let top = root.path().join(hierarchy).join("copepod");
            with_files(&top, &[file]);
            let written = |n_cpus| {
                set_top_weight(root.path(), "/copepod/n1/burstable/pod1", n_cpus).unwrap();
                fs::read_to_string(top.join(file)).unwrap()
            };
            assert_eq!([1, 8, 512].map(written), expected);
        }
    }

    #[test]
    fn pods_without_requests_are_counted() {
        for (file, expected) in [("cpu.shares", "6"), ("cpu.weight", "3")] {
            let root = tempfile::tempdir().unwrap();
            let class = root.path().join("besteffort");
            with_files(&class, &[file]);
            for pod in ["pod1", "pod2", "pod3"] {
                with_files(&class.join(pod), &[]);
            }

            update_qos_weight(&[class.join("pod1")]).unwrap();
            assert_eq!(fs::read_to_string(class.join(file)).unwrap(), expected);
        }
    }

    #[test]
    fn a_class_weighs_as_much_as_its_pods() {
        for (controllers, weight, limit, weights, sum) in [
            (&["cpu", "memory"][..], "cpu.shares", "memory.limit_in_bytes", ["2048", "512"], "2560"),
            (&[""][..], "cpu.weight", "memory.max", ["79", "20"], "99"),
        ] {
            let root = tempfile::tempdir().unwrap();
            if controllers == [""] {
                fs::write(root.path().join("cgroup.controllers"), "cpu memory").unwrap();
            }
            for (controller, path) in
                controllers.iter().flat_map(|one| ["c", "c/pod1", "c/pod2"].map(|path| (*one, path)))
            {
                let file = if controller == "memory" { limit } else { weight };
                with_files(&root.path().join(controller).join(path), &[file, limit]);
            }
            make_in(root.path(), "/c/pod1", &bounds(2048, Some(1 << 30))).unwrap();
            make_in(root.path(), "/c/pod2", &bounds(512, None)).unwrap();
            let said = |path: &str| fs::read_to_string(root.path().join(controllers[0]).join(path)).unwrap();
            assert_eq!(["c/pod1", "c/pod2"].map(|pod| said(&format!("{pod}/{weight}"))), weights);
            assert_eq!(said(&format!("c/{weight}")), sum);
            let memory = root.path().join(controllers.last().unwrap()).join("c/pod1").join(limit);
            assert_eq!(fs::read_to_string(memory).unwrap(), (1i64 << 30).to_string());
        }
    }
}
