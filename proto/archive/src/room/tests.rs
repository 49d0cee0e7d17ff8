//! Copies share the room of a small disk, and leave it to an application that grows.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_base::disk::DiskFloor;
use futures::{SinkExt, StreamExt};

use super::*;
use crate::{
    ArchiveRecord, StagingDirectory, StagingLimit, TreeExtractor, TreeSnapshot, VolumeLink, receive_tree,
    sender::{KnownIds, TreeSender},
    tests::noise,
    walk::walk,
};

const MIB: u64 = 1 << 20;
const NOTHING: DiskSpace = DiskSpace { n_bytes: 0, n_files: 0 };

/// A tmpfs that is unmounted when this is dropped.
pub(crate) struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    pub fn new(n_mib: u64) -> SmallDisk {
        let directory = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={n_mib}m"), "tmpfs"]).arg(directory.path());
        assert!(mount.status().unwrap().success());
        SmallDisk(directory)
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    pub fn staging(&self, policy: DiskPolicy) -> StagingDirectory {
        let disk = CopyDisk::new(self.path(), policy);
        StagingDirectory::create(self.path().join("copies"), &disk, StagingLimit::Temporary(u64::MAX)).unwrap()
    }

    pub fn available(&self) -> u64 {
        DiskReading::of(self.path()).unwrap().available
    }

    /// Plays an application that grows until so many bytes are free.
    fn fill_until(&self, available: u64) {
        fs::write(self.path().join("application"), vec![1; (self.available() - available) as usize]).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

/// The user evicts at 15 %. On a disk of 100 MiB, copies must then leave 17 MiB.
fn users_policy() -> DiskPolicy {
    DiskPolicy { bytes: DiskFloor { has_default: false, share: 1500, amount: 0 }, ..DiskPolicy::default() }
}

fn mib(n_mib: u64) -> DiskSpace {
    DiskSpace { n_bytes: n_mib * MIB, n_files: 0 }
}

#[test]
#[ignore = "needs root"]
fn two_copies_are_not_promised_the_same_room() {
    let small = SmallDisk::new(100);
    let disk = CopyDisk::new(small.path(), users_policy());
    let first = disk.claim();
    first.reserve(mib(50), NOTHING).unwrap();

    let second = disk.claim();
    let refusal = second.reserve(mib(34), NOTHING).unwrap_err();
    assert_eq!(refusal.kind(), io::ErrorKind::StorageFull);
    assert!(refusal.to_string().contains("17.0 MiB must stay free"), "{refusal}");
    disk.check(mib(34), mib(1)).unwrap();

    // What has been written is not counted twice.
    first.spend(mib(20)).unwrap();
    fs::write(small.path().join("copy"), vec![1; 20 << 20]).unwrap();
    assert_eq!(disk.room().unwrap().n_bytes, 33 * MIB);

    drop(first);
    assert_eq!(disk.room().unwrap().n_bytes, 63 * MIB);
}

#[test]
#[ignore = "needs root"]
fn a_copy_of_unknown_size_stops_at_the_mark_unless_the_disk_is_its_own() {
    let small = SmallDisk::new(20);
    let n_written_with = |disk: CopyDisk| {
        let room = disk.claim();
        let mut names = Vec::new();
        while room.spend(mib(1)).is_ok() {
            names.push(small.path().join(names.len().to_string()));
            fs::write(names.last().unwrap(), vec![1; 1 << 20]).unwrap();
        }
        names.iter().for_each(|name| fs::remove_file(name).unwrap());
        names.len()
    };

    assert_eq!(n_written_with(CopyDisk::new(small.path(), users_policy())), 16);
    assert_eq!(n_written_with(CopyDisk::dedicated(small.path())), 20);
}

#[test]
fn a_file_system_that_reports_no_size_is_not_full() {
    for policy in [None, Some(DiskPolicy::default())] {
        check(policy, DiskReading::default(), mib(100), NOTHING).unwrap();
    }
    assert!(!must_give_way(DiskPolicy::default(), DiskReading::default(), 100 * MIB));
}

#[test]
fn a_large_copy_gives_way_above_the_floor_and_a_small_one_stays() {
    for (available, held, expected) in [(1700, 5000, false), (1650, 5000, false), (1590, 5000, true), (1590, 10, false)]
    {
        let disk = DiskReading { capacity: 10_000 * MIB, available: available * MIB, ..DiskReading::default() };
        assert_eq!(must_give_way(users_policy(), disk, held * MIB), expected, "{available} {held}");
    }
}

#[test]
#[ignore = "needs root"]
fn staged_files_are_freed_while_their_transfer_stalls() {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("table"), vec![7; 30 << 20]).unwrap();
    let small = SmallDisk::new(100);
    let mut snapshot =
        TreeSnapshot::new(volume.path(), vec![small.staging(users_policy())], Default::default()).unwrap();
    assert_eq!(snapshot.capture(true, &|| Ok(())).unwrap(), None);
    assert_eq!(small.available(), 70 * MIB);

    small.fill_until(15 * MIB + MIB / 2);
    let began = Instant::now();
    while small.available() < 45 * MIB {
        assert!(began.elapsed() < Duration::from_secs(120), "the staged file was not freed");
        std::thread::sleep(Duration::from_millis(20));
    }

    let error = snapshot.send(&mut VolumeLink::new(io::empty(), io::sink()), false).unwrap_err();
    assert!(error.to_string().contains("stopped to leave space for running applications"), "{error}");
}

#[test]
#[ignore = "needs root"]
fn a_restore_whose_sender_is_silent_frees_its_files() {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("table"), noise(8 << 20)).unwrap();
    let wire = tempfile::NamedTempFile::new().unwrap();
    let mut to_wire = VolumeLink::new(io::empty(), wire.reopen().unwrap());
    let mut sender = TreeSender::new(&mut to_wire, KnownIds::new(Default::default()), false).unwrap();
    walk(volume.path(), i64::MIN, &mut |record, file| sender.send(record, file)).unwrap();
    sender.finish().unwrap();

    // The node answers the checkpoint when it has written the tree. The application then grows, and the end never comes.
    to_wire.send(&ArchiveRecord::Checkpoint).unwrap();
    let bytes = fs::read(wire.path()).unwrap();
    let small = Arc::new(SmallDisk::new(100));
    let messages = futures::stream::iter([Ok(Bytes::from(bytes))]).chain(futures::stream::pending());
    let of_application = small.clone();
    let answers = futures::sink::drain().sink_map_err(io::Error::other).with(move |answer: Bytes| {
        of_application.fill_until(15 * MIB + MIB / 2);
        std::future::ready(Ok(answer))
    });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
    let mut link = VolumeLink::over_messages(runtime.handle().clone(), messages, answers);

    let room = CopyDisk::new(small.path(), users_policy()).claim();
    let error = receive_tree(&mut link, &room, || TreeExtractor::begin(small.path())).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert_eq!(small.available(), 23 * MIB + MIB / 2);
}

#[test]
fn a_copy_for_a_preview_stops_at_the_reclaim_mark() {
    let policy = DiskPolicy::default();
    let disk = DiskReading { capacity: 100 * MIB, available: 30 * MIB, ..DiskReading::default() };
    check(Some(policy), disk, DiskSpace { n_bytes: 21 * MIB, n_files: 0 }, NOTHING).unwrap();

    check_without_reclaim(policy, disk, 20 * MIB).unwrap();
    assert_eq!(check_without_reclaim(policy, disk, 21 * MIB).unwrap_err().kind(), io::ErrorKind::StorageFull);
}
