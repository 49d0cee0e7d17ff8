//! Keeps the logs of deleted pods, and of runs before the last two of a container.
//!
//! Logs are most useful when their pod is gone: after a rollout, an eviction or a scale-down. So they are kept for a
//! while, in a ring per owner. A set that restarts all the time then only displaces its own logs:
//!
//! ```text
//! kept-logs/<namespace>_<owner>/<seconds>_<pod's log directory>/<container>/<attempt>.log
//! ```
//! The seconds are the time of the pod's end, and the directory's modification time is that of its creation. An earlier
//! run has a directory of its own, whose name ends in `.<container>.<attempt>`. When all rings together are too large,
//! each namespace has a fair share.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
};

use copepod_api::{Timestamp, oldest_over_fair_shares};
use copepod_base::{entries_if_exists, removal::remove_tree};
use copepod_interfaces::PodRef;
use copepod_proto::nodes::LogRequest;
use k8s_openapi::api::core::v1::Pod;

use super::{origin::LogOrigin, removals::LogRemovals};
use crate::pod_names::{pod_directory_name, pod_ref};

/// The file with the `LogOrigin`, whose name includes the version of the format. It is in the directory of a container,
/// because every entry of the pod's directory is taken for a container.
const ORIGIN_FILE: &str = "pod.v1.json";

/// How long logs are kept: as long as the events that lead people to them.
const AGE_MAX_SECONDS: i64 = 7 * 24 * 3600;

/// The size limit of one owner's ring on a node.
const OWNER_BYTES_MAX: u64 = 64 << 20;

/// The size limit of all rings on a node.
const BYTES_MAX: u64 = 1 << 30;

/// The least that a file or directory counts towards these limits, which bounds the blocks and inodes of tiny logs.
const ENTRY_BYTES_MIN: u64 = 8 << 10;

/// File names have at most 255 bytes, and the namespace comes first.
const OWNER_NAME_MAX: usize = 150;

/// The logs of one deleted pod.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RetainedPodLogs {
    since: i64,
    path: PathBuf,
    n_bytes: u64,
}

impl RetainedPodLogs {
    fn namespace(&self) -> Option<&str> {
        self.path.file_name()?.to_str()?.split('_').nth(1)
    }
}

/// Returns the directory of the logs of deleted pods.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("kept-logs")
}

/// Keeps logs from being retained or removed for as long as the guard exists.
pub(super) fn freeze() -> MutexGuard<'static, ()> {
    static CHANGES: Mutex<()> = Mutex::new(());
    copepod_base::lock(&CHANGES)
}

/// Returns the name of the ring of a pod's workload.
fn ring(pod: &LogOrigin) -> String {
    let name = pod.owner.split_once('/').map_or("", |(_, name)| name);
    // The name in an owner reference can be any text.
    format!("{}_{}", pod.namespace, name[..name.floor_char_boundary(OWNER_NAME_MAX)].replace(['/', '\0'], "-"))
}

/// Keeps the logs of a pod that has ended, and removes older ones of its workload beyond the limits. Moves `log_dir`,
/// which may be a link.
pub fn retain_logs(data_dir: &Path, pod: &Pod, log_dir: &Path, now: Timestamp) -> io::Result<()> {
    let _exclusive = freeze();
    let place = fs::read_link(log_dir).unwrap_or_else(|_| log_dir.to_owned());
    match size(&place, 0) {
        Ok(0) => (),
        Ok(_) => keep(data_dir, pod, "", now, |kept| move_path(&place, kept))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => (),
        Err(error) => return Err(error),
    }

    remove_tree(&place)?;
    if log_dir.is_symlink() { fs::remove_file(log_dir) } else { Ok(()) }
}

/// Moves the log of an earlier run out of `log_dir`, where it would count as the pod's ephemeral storage.
pub fn retain_run(
    data_dir: &Path,
    pod: &Pod,
    log_dir: &Path,
    container: &str,
    attempt: u32,
    now: Timestamp,
) -> io::Result<()> {
    let _exclusive = freeze();
    let prefix = format!("{attempt}.");
    let mut files = entries(&log_dir.join(container))?;
    files.retain(|file| name_of(file).starts_with(&prefix));

    let mut outcome = Ok(());
    if files.iter().any(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0)) {
        outcome = keep(data_dir, pod, &format!(".{container}.{attempt}"), now, |kept| {
            let target = kept.join(container);
            fs::create_dir_all(&target)?;
            files.iter().try_for_each(|file| move_path(file, &target.join(name_of(file))))
        });
    }

    files.iter().filter(|file| file.exists()).try_for_each(fs::remove_file)?;
    outcome
}

/// Adds a directory, which `fill` creates, to the ring of a pod.
fn keep(
    data_dir: &Path,
    pod: &Pod,
    suffix: &str,
    now: Timestamp,
    fill: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let origin = LogOrigin::of(pod);
    let ring = dir(data_dir).join(ring(&origin));
    let mut reference = pod_ref(pod);
    reference.uid.push_str(suffix);
    let kept = ring.join(pod_directory_name(&format!("{}_", now.as_second()), &reference));

    match fs::create_dir_all(&ring).and_then(|()| fill(&kept)).and_then(|()| write_origin(&kept, &origin)) {
        // A full disk must not keep a pod from being deleted.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let _ = remove_tree(&kept);
            record_removals(data_dir, vec![(now.as_second(), Some(origin))]);
            return Ok(());
        }
        outcome => outcome?,
    }

    if let Some(created) = &pod.metadata.creation_timestamp {
        fs::File::open(kept)?.set_modified(created.0.into())?;
    }
    enforce_limits(data_dir, &[ring], now, BYTES_MAX)
}

fn write_origin(kept: &Path, origin: &LogOrigin) -> io::Result<()> {
    let Some(container) = entries(kept)?.into_iter().find(|path| path.is_dir()) else { return Ok(()) };
    fs::write(container.join(ORIGIN_FILE), serde_json::to_vec(origin)?)
}

/// Reads the pod of a directory in a ring. Version 0.3.0 did not record it.
pub(super) fn origin(kept: &Path) -> Option<LogOrigin> {
    let bytes = entries(kept).ok()?.iter().find_map(|container| fs::read(container.join(ORIGIN_FILE)).ok())?;
    serde_json::from_slice(&bytes).ok()
}

/// Returns what the directory itself says about its pod, which excludes the labels and the owner.
pub(super) fn origin_by_name(kept: &Path) -> Option<LogOrigin> {
    let mut words = name_of(kept).splitn(4, '_').skip(1).map(str::to_owned);
    Some(LogOrigin {
        namespace: words.next()?,
        name: words.next()?,
        uid: words.next()?,
        created: Some(kept.metadata().ok()?.mtime()),
        ..LogOrigin::default()
    })
}

/// Lists the directories of a namespace whose logs may have lines from `since` or later.
pub(super) fn ended_since(data_dir: &Path, namespace: &str, since: Timestamp) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for ring in entries(&dir(data_dir))? {
        if name_of(&ring).split('_').next() == Some(namespace) {
            found.extend(entries(&ring)?.into_iter().filter(|kept| end_of(kept) >= since.as_second()));
        }
    }
    Ok(found)
}

/// Moves a file or directory. To another disk it is copied, and the caller removes the original.
fn move_path(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => copy(from, to),
        moved => moved,
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.symlink_metadata()?.is_dir() {
        return fs::copy(from, to).map(drop);
    }

    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Enforces the limits of all rings, and removes the oldest logs until at most `bytes_max` are left.
pub fn shrink(data_dir: &Path, bytes_max: u64) -> io::Result<()> {
    let _exclusive = freeze();
    enforce_limits(data_dir, &entries(&dir(data_dir))?, Timestamp::now(), bytes_max.min(BYTES_MAX))
}

/// Removes the logs of these rings that are beyond the limits.
fn enforce_limits(data_dir: &Path, rings: &[PathBuf], now: Timestamp, bytes_max: u64) -> io::Result<()> {
    let mut expired = Vec::new();
    let mut left = Vec::new();
    for ring in rings {
        let mut ring = pods(ring)?;
        ring.sort();
        let mut n_bytes = 0;
        for (place, pod) in ring.into_iter().rev().enumerate() {
            n_bytes += pod.n_bytes;
            let is_old = now.as_second() - pod.since > AGE_MAX_SECONDS;
            // The newest is kept even if it exceeds the limit alone; log rotation bounds its size.
            if is_old || (place > 0 && n_bytes > OWNER_BYTES_MAX) {
                expired.push(pod);
            } else {
                left.push(pod);
            }
        }
    }

    left.sort();
    let mut surplus = oldest_over_fair_shares(&left, bytes_max, |pod| (pod.namespace(), pod.n_bytes));
    surplus.extend(&expired);

    // The record is written last, because a full disk has no room for it before.
    let removed = surplus.iter().map(|pod| (pod.since, origin(&pod.path))).collect();
    let outcome = surplus.into_iter().try_for_each(remove);
    record_removals(data_dir, removed);
    outcome
}

fn record_removals(data_dir: &Path, removed: Vec<(i64, Option<LogOrigin>)>) {
    let Some(newest) = removed.iter().map(|(ended, _)| *ended).max() else { return };
    let mut removals =
        LogRemovals::load(data_dir).unwrap_or(LogRemovals { pods: Vec::new(), unlisted_until: Some(newest) });
    for (ended, origin) in removed {
        removals.add(ended, origin);
    }

    if let Err(error) = removals.save(data_dir) {
        tracing::warn!(%error, "failed to record the removal of old logs; searches will not report them as gone");
    }
}

fn remove(pod: &RetainedPodLogs) -> io::Result<()> {
    remove_tree(&pod.path)?;
    match pod.path.parent().map(fs::remove_dir) {
        // The ring is not empty.
        Some(Err(error)) if error.kind() != io::ErrorKind::DirectoryNotEmpty => Err(error),
        _ => Ok(()),
    }
}

/// Finds the log of a deleted pod. A request without a container is valid only if the pod had a single one.
pub fn find(data_dir: &Path, request: &LogRequest) -> io::Result<Result<PathBuf, String>> {
    let pod = PodRef { namespace: request.namespace.clone(), name: request.pod.clone(), uid: request.uid.clone() };
    let is_of_pod = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.split_inclusive('_').next().is_some_and(|seconds| name == pod_directory_name(seconds, &pod))
    };
    let found = ended_since(data_dir, &request.namespace, Timestamp::MIN)?.into_iter().find(is_of_pod);
    let gone = format!("pod {:?} no longer exists, and its node has no retained logs for it", request.pod);
    let Some(found) = found else { return Ok(Err(gone)) };
    if is_of_former_namespace(request, Timestamp::try_from(found.metadata()?.modified()?).ok()) {
        return Ok(Err(gone));
    }
    let containers: Vec<PathBuf> = entries(&found)?;
    let names: Vec<String> =
        containers.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect();
    let container = match (request.container.as_str(), names.as_slice()) {
        ("", [_]) => &containers[0],
        (name, _) if names.iter().any(|known| known == name) => &found.join(name),
        ("", _) => {
            let names = names.join(" ");
            return Ok(Err(format!(
                "a container name must be specified for pod {}, choose one of: [{names}]",
                request.pod
            )));
        }
        (name, _) => {
            let names = names.join(" ");
            return Ok(Err(format!("container {name} in pod {} has no logs; choose one of: [{names}]", request.pod)));
        }
    };
    let mut attempts: Vec<(u32, PathBuf)> = entries(container)?
        .into_iter()
        .filter_map(|log| Some((log.file_name()?.to_str()?.strip_suffix(".log")?.parse().ok()?, log)))
        .collect();
    attempts.sort();
    if request.previous {
        attempts.pop();
    }
    Ok(attempts.pop().map(|(_, log)| log).ok_or(gone))
}

/// Whether a pod that was created at this time is older than the namespace in which the client may read logs.
pub fn is_of_former_namespace(request: &LogRequest, created: Option<Timestamp>) -> bool {
    request.namespace_created.is_some_and(|second| created.is_none_or(|created| created.as_second() < second))
}

/// The entries of a directory; empty if it does not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = entries_if_exists(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the seconds in the name of a directory. A name without a time is not one of ours, and is removed first.
fn end_of(kept: &Path) -> i64 {
    name_of(kept).split('_').next().and_then(|seconds| seconds.parse().ok()).unwrap_or(0)
}

fn pods(ring: &Path) -> io::Result<Vec<RetainedPodLogs>> {
    let paths = entries(ring)?.into_iter();
    paths
        .map(|path| Ok(RetainedPodLogs { since: end_of(&path), n_bytes: size(&path, ENTRY_BYTES_MIN)?, path }))
        .collect()
}

/// Returns the size of a tree, in which each file and directory counts as at least `least`.
fn size(dir: &Path, least: u64) -> io::Result<u64> {
    let mut n_bytes = least;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_directory = entry.file_type()?.is_dir();
        n_bytes += if is_directory { size(&entry.path(), least)? } else { entry.metadata()?.len().max(least) };
    }
    Ok(n_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    struct World(tempfile::TempDir);

    impl World {
        /// Ends a pod that has written `n_bytes`.
        fn ends(&self, name: &str, metadata: Value, second: i64, n_bytes: usize) {
            let reference = PodRef { namespace: "d".into(), name: name.into(), uid: "u".into() };
            let log_dir = self.0.path().join("logs").join(pod_directory_name("", &reference));
            fs::create_dir_all(log_dir.join("c")).unwrap();
            fs::write(log_dir.join("c/0.log"), vec![b'x'; n_bytes]).unwrap();
            let mut pod = json!({"metadata": metadata});
            pod["metadata"]["name"] = json!(name);
            pod["metadata"]["namespace"] = json!("d");
            pod["metadata"]["uid"] = json!("u");
            let pod: Pod = serde_json::from_value(pod).unwrap();
            retain_logs(self.0.path(), &pod, &log_dir, Timestamp::from_second(second).unwrap()).unwrap();
            assert!(!log_dir.exists());
        }

        fn enforce(&self, second: i64, bytes_max: u64) {
            let rings = entries(&dir(self.0.path())).unwrap();
            enforce_limits(self.0.path(), &rings, Timestamp::from_second(second).unwrap(), bytes_max).unwrap();
        }

        fn kept(&self) -> Vec<String> {
            let dir = dir(self.0.path());
            let rings = entries(&dir).unwrap();
            let pods = rings.iter().flat_map(|ring| entries(ring).unwrap());
            pods.map(|pod| pod.strip_prefix(&dir).unwrap().to_string_lossy().into_owned()).collect()
        }
    }

    fn of(kind: &str, name: &str, hash: &str) -> Value {
        let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "o", "controller": true});
        json!({"ownerReferences": [owner], "labels": {"pod-template-hash": hash}})
    }

    #[test]
    fn logs_are_kept_and_found_whatever_the_pod_and_its_owner_are_called() {
        let world = World(tempfile::tempdir().unwrap());
        let owner = json!({"apiVersion": "v1", "kind": "K", "name": "/../../out", "uid": "o", "controller": true});
        for length in [245, 253] {
            let name = "p".repeat(length);
            world.ends(&name, json!({"ownerReferences": [owner]}), 1_800_000_000 + length as i64, 1);
            let request = LogRequest { namespace: "d".into(), pod: name, uid: "u".into(), ..LogRequest::default() };
            let found = find(world.0.path(), &request).unwrap().unwrap();
            assert!(found.starts_with(dir(world.0.path()).join("d_-..-..-out")), "{found:?}");
        }
    }

    #[test]
    fn revisions_share_a_ring_and_bare_pods_have_their_own() {
        let world = World(tempfile::tempdir().unwrap());
        world.ends("web-1-a", of("ReplicaSet", "web-1", "1"), 100, 5);
        world.ends("web-2-b", of("ReplicaSet", "web-2", "2"), 101, 5);
        world.ends("alone", json!({}), 102, 5);
        world.ends("silent", json!({}), 103, 0);
        assert_eq!(world.kept(), ["d_alone/102_d_alone_u", "d_web/100_d_web-1-a_u", "d_web/101_d_web-2-b_u"]);
        shrink(world.0.path(), 0).unwrap();
        assert!(world.kept().is_empty() && shrink(world.0.path(), 0).is_ok());
    }

    #[test]
    fn small_logs_are_kept_for_a_week_however_many_pods_follow() {
        let world = World(tempfile::tempdir().unwrap());
        for n in 0..30 {
            world.ends(&format!("p{n}"), of("Job", &format!("many-{}", 29_970_000 + n), ""), 1000 + n, 5);
        }
        assert_eq!(world.kept().len(), 30);

        world.enforce(AGE_MAX_SECONDS + 1029, BYTES_MAX);
        assert_eq!(world.kept(), ["d_many/1029_d_p29_u"]);
    }

    #[test]
    fn a_loud_owner_pushes_out_its_own_logs_only() {
        let world = World(tempfile::tempdir().unwrap());
        world.ends("quiet", json!({}), 1, 5);
        let much = OWNER_BYTES_MAX as usize * 2 / 5;
        for n in 0..3 {
            world.ends(&format!("p{n}"), of("Job", "loud", ""), 10 + n, much);
        }
        assert_eq!(world.kept(), ["d_loud/11_d_p1_u", "d_loud/12_d_p2_u", "d_quiet/1_d_quiet_u"]);
    }

    #[test]
    fn a_namespace_with_many_owners_pushes_out_its_own_logs_only() {
        let world = World(tempfile::tempdir().unwrap());
        let quiet = dir(world.0.path()).join("quiet_web/1_quiet_web_u/c");
        fs::create_dir_all(&quiet).unwrap();
        fs::write(quiet.join("0.log"), "x").unwrap();
        (2..8).for_each(|second| world.ends(&format!("p{second}"), json!({}), second, 5));
        // The quiet pod has three entries, and each of the others has four.
        world.enforce(9, 11 * ENTRY_BYTES_MIN);
        assert_eq!(world.kept(), ["d_p6/6_d_p6_u", "d_p7/7_d_p7_u", "quiet_web/1_quiet_web_u"]);
    }

    #[test]
    fn a_new_namespace_finds_no_logs_of_a_former_one() {
        let world = World(tempfile::tempdir().unwrap());
        // The node was away, and learns late that the pod has gone.
        world.ends("web", json!({"creationTimestamp": "1970-01-01T00:01:40Z"}), 500, 5);
        let is_found = |namespace_created| {
            let pod = LogRequest { namespace: "d".into(), pod: "web".into(), uid: "u".into(), ..LogRequest::default() };
            find(world.0.path(), &LogRequest { namespace_created, ..pod }).unwrap().is_ok()
        };
        assert_eq!([None, Some(100), Some(101)].map(is_found), [true, true, false]);
    }

    #[test]
    fn what_was_asked_for_is_found_or_told() {
        let world = World(tempfile::tempdir().unwrap());
        let log_dir = world.0.path().join("logs/d_two_u");
        for (container, attempt) in [("a", 0), ("a", 9), ("a", 10), ("b", 0)] {
            fs::create_dir_all(log_dir.join(container)).unwrap();
            fs::write(log_dir.join(container).join(format!("{attempt}.log")), "x").unwrap();
        }
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "d", "name": "two", "uid": "u"}})).unwrap();
        retain_logs(world.0.path(), &pod, &log_dir, Timestamp::UNIX_EPOCH).unwrap();
        let find = |pod: &str, container: &str, previous: bool| {
            let (namespace, uid) = ("d".into(), "u".into());
            let (pod, container) = (pod.into(), container.into());
            let asked = LogRequest { namespace, pod, uid, container, previous, ..LogRequest::default() };
            match find(world.0.path(), &asked).unwrap() {
                Ok(path) => path.file_name().unwrap().to_string_lossy().into_owned(),
                Err(why) => why,
            }
        };
        assert_eq!(find("two", "a", false), "10.log");
        assert_eq!(find("two", "a", true), "9.log");
        assert_eq!(find("two", "", false), "a container name must be specified for pod two, choose one of: [a b]");
        assert_eq!(find("two", "c", false), "container c in pod two has no logs; choose one of: [a b]");
        assert!(find("three", "", false).contains("no retained logs"));
        assert!(find("two", "b", true).contains("no retained logs"));
    }
}
