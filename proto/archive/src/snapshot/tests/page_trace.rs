//! A capture that reads only the traced pages still equals the paused files.
//!
//! `COPEPOD_CAPTURE_SEED` chooses other changes, and with `COPEPOD_LONG` each file system gets a thousand captures.
//! `COPEPOD_CAPTURE_ROUNDS` sets another number.

use std::{
    env,
    io::Cursor,
    sync::{Mutex, atomic::AtomicBool},
};

use nix::{
    fcntl::{PosixFadviseAdvice, posix_fadvise},
    sched::{CpuSet, sched_getcpu, sched_setaffinity},
    unistd::Pid,
};

use super::{
    blocks::{bytes_sent, restore},
    page_writer::{FileChange, PageWriter, TABLE_BYTES},
    watch::LoopDisk,
    *,
};
use crate::{
    CopyDisk, MirrorProgress, SpoolError, TreeMirror, apply_spool, receive_pass,
    snapshot::page_trace::{PageEvent, PageTrace},
    spool_pass,
    tests::staging_at,
};

/// A volume serves so many captures, during which it fragments.
const CAPTURES_PER_VOLUME: u64 = 25;

/// A volume with a large file, the application that writes it, and its standby.
struct TracedVolume {
    scene: Scene,
    /// Whoever holds the lock has paused the application.
    writer: Mutex<PageWriter>,
    mirror: Mutex<TreeMirror>,
    standby: PathBuf,
}

impl TracedVolume {
    fn new(disk: &LoopDisk, seed: u64) -> TracedVolume {
        let scene = disk.scene(1);
        let writer = Mutex::new(PageWriter::new(seed, &scene));
        let standby = scene.directory.path().join("standby");
        fs::create_dir(&standby).unwrap();

        let mut mirror = TreeMirror::new(&scene.volume, scene.directory.path()).unwrap();
        let pass = bytes_sent(|link| mirror.send_pass(link, &mut MirrorProgress::default(), false).unwrap());
        let (mut link, first) = link_from(pass);
        receive_pass(&mut link, first, &standby, &CopyDisk::dedicated(&standby).claim()).unwrap();
        TracedVolume { scene, writer, mirror: Mutex::new(mirror), standby }
    }

    fn snapshot(&self, known: KnownIds) -> TreeSnapshot {
        let place = staging_at(self.scene.directory.path().join("copies"));
        let mut snapshot = TreeSnapshot::new(&self.scene.volume, vec![place], known).unwrap();

        // No file settles, however slowly the test runs.
        snapshot.settling = None;
        snapshot
    }

    fn plan_round(&self) -> TreeSnapshot {
        let mirror = self.mirror.lock().unwrap();
        let mut snapshot = self.snapshot(mirror.known_files().unwrap());
        mirror.plan_snapshot(&mut snapshot, GO_ON).unwrap();
        snapshot
    }

    /// Returns the snapshot, and what it has sent ahead.
    fn plan_backup(&self) -> (TreeSnapshot, Vec<u8>) {
        let mut snapshot = self.snapshot(KnownIds::default());
        let found = FileStatus::from(&self.scene.volume.join("table").metadata().unwrap());
        let mut blockwise = BlockwiseFiles::new(HashMap::new(), Some(32 << 10)).unwrap();
        let ahead = bytes_sent(|link| {
            let mut sender = crate::sender::TreeSender::new(link, snapshot.known.clone(), true).unwrap();
            blockwise.send_ahead(&mut sender, &self.scene.file("table"), &found, GO_ON).unwrap();
            sender.finish().unwrap();
            link.send(&ArchiveRecord::End).unwrap();
        });

        snapshot.blockwise = Some(blockwise);
        snapshot.plan(GO_ON).unwrap();
        (snapshot, ahead)
    }

    fn update_standby(&self, snapshot: TreeSnapshot) -> Result<(), SpoolError> {
        let mut mirror = self.mirror.lock().unwrap();
        let pass = bytes_sent(|link| mirror.send_snapshot(snapshot, link, &mut MirrorProgress::default()).unwrap());
        let (mut link, first) = link_from(pass);
        let directory = tempfile::tempdir_in(self.scene.directory.path()).unwrap();
        let spool = directory.path().join("spool");
        spool_pass(&mut link, first, &self.standby, &spool, &CopyDisk::dedicated(&self.standby).claim())?;
        apply_spool(&spool, &self.standby).unwrap();
        Ok(())
    }

    /// Runs a round in which `change` happens between a pass and the pause. Returns what the pause has read.
    fn round_with(&self, change: impl FnOnce(&mut PageWriter, &PageTrace)) -> LastPassReads {
        let mut snapshot = self.plan_round();
        snapshot.approach(GO_ON).unwrap();
        change(&mut self.writer.lock().unwrap(), trace_of(&snapshot));
        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);

        let reads = snapshot.last_pass_reads().clone();
        self.update_standby(snapshot).unwrap();
        assert_eq!(listing(&self.standby), listing(&self.scene.volume));
        reads
    }

    /// Captures the volume while a thread writes to it. Returns what the pause has read, or `None` if the copy differs
    /// from the paused files. The trace misses the events of the kind `ignored`.
    fn random_capture(&self, seed: u64, ignored: Option<PageEvent>) -> Option<LastPassReads> {
        let may_be_doubted = seed % 4 == 3;
        let change =
            |n_changes| (0..n_changes).for_each(|_| self.writer.lock().unwrap().change_randomly(may_be_doubted));
        let is_over = AtomicBool::new(false);

        let (mut snapshot, ahead) = if seed % 5 == 4 { self.plan_backup() } else { (self.plan_round(), Vec::new()) };
        ignored.into_iter().for_each(|event| trace_of(&snapshot).ignore(event));
        let expected = std::thread::scope(|scope| {
            // It stops after some changes, because a file that has changed everywhere would hide a missed event.
            scope.spawn(|| {
                for _ in (0..150).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                    change(1);
                    std::thread::sleep(Duration::from_micros(500));
                }
            });
            for _ in 0..=seed % 3 {
                snapshot.approach(GO_ON).unwrap();
                change(6);
            }

            let _paused = self.writer.lock().unwrap();
            assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None, "seed {seed}");
            is_over.store(true, Ordering::SeqCst);
            listing(&self.scene.volume)
        });
        change(3);

        let reads = snapshot.last_pass_reads().clone();
        let copy = if ahead.is_empty() {
            self.update_standby(snapshot).unwrap();
            listing(&self.standby)
        } else {
            let restored = tempfile::tempdir().unwrap();
            restore(&ahead, &bytes_sent(|link| assert_eq!(snapshot.send(link, true).unwrap(), None)), restored.path());
            listing(restored.path())
        };
        (copy == expected).then_some(reads)
    }
}

fn link_from(bytes: Vec<u8>) -> (VolumeLink, ArchiveRecord) {
    let mut link = VolumeLink::new(Cursor::new(bytes), io::sink());
    let first = link.reader.read().unwrap();
    (link, first)
}

fn trace_of(snapshot: &TreeSnapshot) -> &PageTrace {
    snapshot.trace.as_ref().unwrap_or_else(|why| panic!("the snapshot has no trace: {why:?}"))
}

fn random_captures_equal_the_paused_files(kind: &str) {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("COPEPOD_CAPTURE_SEED").unwrap_or(0);
    let n_usual = if env::var_os("COPEPOD_LONG").is_some() { 1000 } else { 10 };
    let end = first + number("COPEPOD_CAPTURE_ROUNDS").unwrap_or(n_usual);

    let disk = LoopDisk::new(kind);
    let mut n_partial = 0;
    for start in (first..end).step_by(CAPTURES_PER_VOLUME as usize) {
        let volume = TracedVolume::new(&disk, start);
        for seed in start..end.min(start + CAPTURES_PER_VOLUME) {
            let reads = volume.random_capture(seed, None).unwrap_or_else(|| panic!("seed {seed}: the copy differs"));
            n_partial += u64::from((4096..TABLE_BYTES / 2).contains(&reads.n_bytes));
        }
    }
    println!("{kind}: {} captures were equal, and {n_partial} of their pauses read less than half", end - first);

    // Memory pressure or the events of another file system can make a single pause read more.
    let volume = TracedVolume::new(&disk, first);
    let mut rounds = (0..20).map(|_| volume.round_with(|writer, _| writer.change(FileChange::MappedWrite)));
    assert!(rounds.any(|reads| (4096..TABLE_BYTES / 4).contains(&reads.n_bytes) && reads.detour().is_none()));

    // A backup prefers a reflink where there is one.
    assert_eq!(volume.plan_backup().0.trace.is_ok(), kind == "ext4");
}

#[test]
#[ignore = "needs root, tracing, mkfs.ext4"]
fn a_capture_equals_the_paused_files_after_random_writes_on_ext4() {
    random_captures_equal_the_paused_files("ext4");
}

#[test]
#[ignore = "needs root, tracing, xfs"]
fn a_capture_equals_the_paused_files_after_random_writes_on_xfs() {
    random_captures_equal_the_paused_files("xfs");
}

#[test]
#[ignore = "needs root, tracing, mkfs.ext4"]
fn random_writes_expose_a_trace_that_misses_events() {
    let disk = LoopDisk::new("ext4");
    for ignored in [PageEvent::Dirtied, PageEvent::Removed] {
        let volume = TracedVolume::new(&disk, 0);
        assert!((0..200).any(|seed| volume.random_capture(seed, Some(ignored)).is_none()), "{ignored:?}");
    }
}

#[test]
#[ignore = "needs root, tracing, mkfs.ext4"]
fn a_pause_reads_the_complete_file_on_any_doubt_and_says_why() {
    let disk = LoopDisk::new("ext4");
    let volume = TracedVolume::new(&disk, 0);
    let assert_complete = |reads: LastPassReads, why: &str| {
        assert!(reads.n_bytes > TABLE_BYTES / 8 * 7, "{reads:?}");
        assert!(reads.detour().unwrap().contains(why), "{reads:?}");
    };

    assert_complete(volume.round_with(|writer, _| writer.change(FileChange::Truncate)), "truncated");
    assert_complete(volume.round_with(|writer, _| writer.change(FileChange::Zero)), "zeroed");

    let overflow = |writer: &mut PageWriter, trace: &PageTrace| {
        trace.stall_during(|| {
            // Each CPU has its own queue.
            let mut one_cpu = CpuSet::new();
            one_cpu.set(sched_getcpu().unwrap()).unwrap();
            sched_setaffinity(Pid::from_raw(0), &one_cpu).unwrap();

            // Reading a hole caches a page without any I/O, and each eviction is an event.
            writer.file.set_len(2 * TABLE_BYTES).unwrap();
            posix_fadvise(&writer.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM).unwrap();
            let mut pages = vec![0; 4 << 20];
            for _ in 0..48 {
                writer.file.read_exact_at(&mut pages, TABLE_BYTES / 2 * 3).unwrap();
                posix_fadvise(&writer.file, TABLE_BYTES as i64, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
            }
            writer.change(FileChange::HotWrite);
        });
    };
    assert_complete(volume.round_with(overflow), "overflowed");
}

#[test]
#[ignore = "needs root, tracing, mkfs.ext4"]
fn a_standby_verifies_the_blocks_that_a_traced_round_does_not_send() {
    let disk = LoopDisk::new("ext4");
    let volume = TracedVolume::new(&disk, 0);
    let copy = OpenOptions::new().write(true).open(volume.standby.join("table")).unwrap();
    copy.write_all_at(b"decayed", 5_000_000).unwrap();

    let mut snapshot = volume.plan_round();
    snapshot.approach(GO_ON).unwrap();
    assert!(snapshot.trace.is_ok());
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    assert!(matches!(volume.update_standby(snapshot), Err(SpoolError::Damaged(_))));
}
