//! Puts container logs where log collectors look for them on any node of Kubernetes:
//!
//! ```text
//! /var/log/pods/<namespace>_<pod>_<uid>/<container>/<attempt>.log
//! /var/log/containers/<pod>_<namespace>_<container>-<id>.log    a link to each of these
//! ```
//! The files must really be there: collectors run in pods that only see the machine's /var/log, so a link out of it
//! would be broken for them. Instead, `logs/` in the agent's data directory has a link to the directory of each pod. By
//! these links the agent recognizes its own pods among those of others, and `copepod uninstall` finds what to remove.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use copepod_interfaces::PodRef;
use copepod_pods::status::public_container_id;

use crate::{
    node::NodeInfo,
    pod_names::{NAME_BYTES_MAX, container_id},
};

const PODS: &str = "pods";
const CONTAINERS: &str = "containers";

/// The directory of a pod's logs, created if need be.
pub fn directory(node: &NodeInfo, pod: &PodRef) -> io::Result<PathBuf> {
    let log_dir = node.log_dir(pod);
    if log_dir.is_dir() {
        if !log_dir.is_symlink() {
            adopt_logs(node, pod);
        }
        return Ok(log_dir);
    }
    // A broken link: somebody has cleared /var/log.
    if log_dir.is_symlink() {
        fs::remove_file(&log_dir)?;
    }
    let place = place(node, &log_dir);
    // A link to logs that were in memory before a reboot.
    if place.is_symlink() && !place.exists() {
        let _ = fs::remove_file(&place);
    }
    match fs::create_dir_all(&place) {
        Ok(()) => {
            fs::create_dir_all(node.data_dir.join("logs"))?;
            symlink(&place, &log_dir)?;
        }
        Err(error) => {
            tracing::warn!(place = %place.display(), %error, "failed to create the pod log directory; logs stay in the data directory, where log collectors do \
                 not find them");
            fs::create_dir_all(&log_dir)?;
        }
    }
    Ok(log_dir)
}

fn place(node: &NodeInfo, log_dir: &Path) -> PathBuf {
    node.log_root.join(PODS).join(log_dir.file_name().unwrap_or_default())
}

/// Links the log of a run in /var/log/containers.
pub fn link(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) {
    let log_dir = node.log_dir(pod);
    let log = Some(place(node, &log_dir)).filter(|place| place.exists()).unwrap_or(log_dir);
    let log = log.join(container).join(format!("{attempt}.log"));
    let link = link_of(node, pod, container, attempt);
    let made = fs::create_dir_all(node.log_root.join(CONTAINERS)).and_then(|()| match symlink(&log, &link) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made,
    });
    if let Err(error) = made {
        tracing::warn!(link = %link.display(), %error, "failed to create a container log symlink; some log collectors will miss this log");
    }
}

fn link_of(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) -> PathBuf {
    let id = public_container_id(&container_id(pod, container, attempt));
    node.log_root.join(CONTAINERS).join(link_name(pod, container, &id))
}

/// Collectors parse namespace, pod and container from the name. If it is too long, the end of the pod's name is cut
/// off, because the other parts say more.
fn link_name(pod: &PodRef, container: &str, id: &str) -> String {
    let rest = format!("_{}_{container}-{id}.log", pod.namespace);
    let end = pod.name.floor_char_boundary(NAME_BYTES_MAX.saturating_sub(rest.len()));
    format!("{}{rest}", &pod.name[..end])
}

/// Removes the link to the log of a run.
pub fn unlink(node: &NodeInfo, pod: &PodRef, container: &str, attempt: u32) {
    let _ = fs::remove_file(link_of(node, pod, container, attempt));
}

/// Removes all logs of a pod from /var/log.
pub fn unlink_all(node: &NodeInfo, pod: &PodRef) {
    let log_dir = node.log_dir(pod);
    for (container, attempt) in runs(&log_dir) {
        unlink(node, pod, &container, attempt);
    }
    // If the logs are in the data directory, there is a link to them.
    let place = place(node, &log_dir);
    if place.is_symlink() {
        let _ = fs::remove_file(place);
    }
}

/// The containers with logs in a pod's directory, and their attempts.
pub(super) fn runs(directory: &Path) -> Vec<(String, u32)> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found = Vec::new();
    for container in entries(directory) {
        let Ok(name) = container.file_name().into_string() else { continue };
        let attempts = entries(&container.path())
            .filter_map(|log| log.file_name().to_str()?.strip_suffix(".log")?.parse::<u32>().ok());
        found.extend(attempts.map(|attempt| (name.clone(), attempt)));
    }
    found
}

/// Publishes the logs of a pod that was started by an earlier agent. Former versions had the files in the data
/// directory, so they are moved. The processes that write them have them open, and find them by the old path, too.
pub fn adopt_logs(node: &NodeInfo, pod: &PodRef) {
    let log_dir = node.log_dir(pod);
    if log_dir.is_dir() && !log_dir.is_symlink() {
        let place = place(node, &log_dir);
        if let Err(error) = fs::create_dir_all(node.log_root.join(PODS)).and_then(|()| move_out(&log_dir, &place)) {
            tracing::warn!(place = %place.display(), %error, "failed to move a pod's logs; they stay in the data directory");
        }
    }
    for (container, attempt) in runs(&log_dir) {
        link(node, pod, &container, attempt);
    }
}

fn move_out(log_dir: &Path, place: &Path) -> io::Result<()> {
    match fs::rename(log_dir, place) {
        Ok(()) => symlink(place, log_dir).inspect_err(|_| drop(fs::rename(place, log_dir))),
        // The data directory is on another disk. Programs of the machine itself can follow a link there.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => match symlink(log_dir, place) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        },
        Err(error) => Err(error),
    }
}

/// Removes the logs of all pods of an agent from `log_root`. The agent must have ended. Logs in the data directory
/// itself are removed with that directory.
pub fn remove_all(data_dir: &Path, log_root: &Path) -> io::Result<()> {
    for log_dir in fs::read_dir(data_dir.join("logs")).into_iter().flatten().flatten() {
        // If the logs are in the data directory, there may be a link to them.
        let place = fs::read_link(log_dir.path()).unwrap_or_else(|_| log_root.join(PODS).join(log_dir.file_name()));
        let containers = place.parent().and_then(Path::parent).map(|root| root.join(CONTAINERS));
        for link in containers.and_then(|links| fs::read_dir(links).ok()).into_iter().flatten().flatten() {
            if fs::read_link(link.path()).is_ok_and(|log| log.starts_with(&place)) {
                fs::remove_file(link.path())?;
            }
        }
        copepod_base::removal::remove_tree(&place)?;
        if log_dir.path().is_symlink() {
            fs::remove_file(log_dir.path())?;
        }
        // If others have logs there, too, these directories are not empty.
        if let Some(pods) = place.parent() {
            let _ = fs::remove_dir(pods);
            let _ = fs::remove_dir(pods.with_file_name(CONTAINERS));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> PodRef {
        PodRef { namespace: "shop".into(), name: name.into(), uid: "u1".into() }
    }

    #[test]
    fn the_name_of_a_link_says_whose_log_it_is_and_fits() {
        let id = public_container_id("u1-web-0");
        assert_eq!(link_name(&pod("a"), "web", &id), format!("a_shop_web-{id}.log"));
        let long = link_name(&pod(&"é".repeat(126)), "web", &id);
        assert!(long.len() <= NAME_BYTES_MAX && long.ends_with(&format!("é_shop_web-{id}.log")), "{long}");
    }

    #[test]
    fn logs_of_former_versions_are_moved_under_who_writes_them() {
        let dir = tempfile::tempdir().unwrap();
        let (own, place) = (dir.path().join("logs/x"), dir.path().join("pods/x"));
        for directory in [own.join("web"), dir.path().join("pods")] {
            fs::create_dir_all(directory).unwrap();
        }
        let mut written = fs::File::create(own.join("web/0.log")).unwrap();
        move_out(&own, &place).unwrap();
        io::Write::write_all(&mut written, b"on").unwrap();
        assert_eq!(fs::read(place.join("web/0.log")).unwrap(), b"on");
        assert!(own.is_symlink() && own.join("web/0.log").exists());
        assert_eq!(runs(&own), [("web".to_owned(), 0)]);

        let link = dir.path().join("containers/l.log");
        fs::create_dir_all(dir.path().join("containers")).unwrap();
        symlink(place.join("web/0.log"), &link).unwrap();
        let theirs = dir.path().join("pods/theirs");
        fs::create_dir_all(&theirs).unwrap();
        let (stayed, shown) = (dir.path().join("logs/y"), dir.path().join("pods/y"));
        fs::create_dir_all(&stayed).unwrap();
        symlink(&stayed, &shown).unwrap();
        remove_all(dir.path(), dir.path()).unwrap();
        assert!(!place.exists() && !link.is_symlink() && !own.is_symlink() && theirs.exists());
        assert!(!shown.is_symlink() && stayed.exists(), "it goes with the data directory");
        assert!(!dir.path().join("containers").exists(), "nothing else was in it");
    }
}
