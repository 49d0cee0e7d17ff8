//! Whatever happens to a tree between two passes, the snapshot is the tree at the last one, or says that it is not.

mod ahead;
mod blocks;
mod heap;
mod page_trace;
mod page_writer;
mod watch;

use std::{
    fs::{self, OpenOptions},
    os::{
        fd::AsRawFd,
        unix::{fs::FileExt, net::UnixStream},
    },
    sync::atomic::{AtomicU8, Ordering},
    time::Duration,
};

use nix::libc;

use super::*;
use crate::{ArchiveRecord, TreeExtractor, VolumeLink, tests::listing, walk::fingerprint};

const GO_ON: ProgressCheck<'static> = &|| Ok(());

struct Scene {
    directory: tempfile::TempDir,
    volume: PathBuf,
}

impl Scene {
    fn new(files: &[(&str, usize)]) -> Scene {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("volume");
        fs::create_dir_all(volume.join("directory")).unwrap();
        for (name, size) in files {
            fs::write(volume.join(name), name.bytes().cycle().take(*size).collect::<Vec<_>>()).unwrap();
        }
        Scene { directory, volume }
    }

    fn file(&self, name: &str) -> File {
        OpenOptions::new().read(true).write(true).open(self.volume.join(name)).unwrap()
    }

    /// After a first pass. Without `has_room`, no file gets a copy.
    fn snapshot(&self, has_room: bool, known: HashSet<ContentId>) -> TreeSnapshot {
        let place = has_room.then(|| crate::tests::staging_at(self.directory.path().join("copies")));
        let mut snapshot = TreeSnapshot::new(&self.volume, place.into_iter().collect(), KnownIds::new(known)).unwrap();
        snapshot.plan(GO_ON).unwrap();
        snapshot.approach(GO_ON).unwrap();
        snapshot
    }

    /// Sends the snapshot into a new directory.
    fn restored(&self, snapshot: TreeSnapshot) -> (PathBuf, Option<String>) {
        let to = tempfile::tempdir_in(self.directory.path()).unwrap().keep();
        let link = |end: UnixStream| VolumeLink::new(end.try_clone().unwrap(), end);
        let (near, far) = UnixStream::pair().unwrap();
        let (mut near, mut far) = (link(near), link(far));
        let sender = std::thread::spawn(move || {
            let change = snapshot.send(&mut far, false).unwrap();
            far.send(&ArchiveRecord::End).map(|()| change).unwrap()
        });
        let mut tree = TreeExtractor::begin(&to).unwrap();
        while tree.write(&near.reader.read().unwrap()).unwrap() {}
        tree.commit().unwrap();
        (to, sender.join().unwrap())
    }
}

fn settle() {
    std::thread::sleep(Duration::from_secs(SETTLING_SECONDS as u64 + 1));
}

/// The first byte of a file, in a shared mapping that stays.
fn mapped(file: &File) -> &'static AtomicU8 {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: the file is open and not empty, and the mapping is never removed.
    unsafe {
        let address = libc::mmap(std::ptr::null_mut(), 1, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(address, libc::MAP_FAILED);
        AtomicU8::from_ptr(address.cast())
    }
}

#[test]
fn the_tree_of_a_single_file_has_nothing_else_of_its_directory() {
    for has_room in [true, false] {
        let mut scene = Scene::new(&[("wanted", 9000), ("other", 10)]);
        let parent = scene.volume.clone();
        scene.volume.push("wanted");
        let mut snapshot = scene.snapshot(has_room, HashSet::new());

        fs::write(&scene.volume, "captured").unwrap();
        fs::write(parent.join("new"), "").unwrap();
        assert_eq!(snapshot.capture(false, GO_ON).unwrap(), None);

        let (restored, change) = scene.restored(snapshot);
        assert_eq!((change, fs::read_dir(&restored).unwrap().count()), (None, 1));
        assert_eq!(fs::read_to_string(restored.join("wanted")).unwrap(), "captured");
    }
}

#[test]
fn every_kind_of_change_before_the_capture_is_in_it_and_none_after() {
    for is_settled in [false, true] {
        let small = ["mapped", "same times", "shrinks", "a", "b", "gone", "directory/inner"].map(|name| (name, 9000));
        let scene = Scene::new(&[&small[..], &[("large", 9 << 20)]].concat());
        let path = |name: &str| scene.volume.join(name);
        // The page is dirty from now on, so further writes would not set the file's times.
        let byte = mapped(&scene.file("mapped"));
        byte.store(1, Ordering::SeqCst);
        if is_settled {
            settle();
        }
        let mut snapshot = scene.snapshot(true, HashSet::new());

        byte.store(2, Ordering::SeqCst);
        let (file, large) = (scene.file("same times"), scene.file("large"));
        let modified = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"!", 5000).and_then(|()| file.set_modified(modified)).unwrap();
        scene.file("shrinks").set_len(10).unwrap();
        [0, (4 << 20) + 4095, (9 << 20) - 1, 12 << 20].iter().for_each(|at| large.write_all_at(b"!!", *at).unwrap());
        let punch = nix::fcntl::FallocateFlags::FALLOC_FL_PUNCH_HOLE | nix::fcntl::FallocateFlags::FALLOC_FL_KEEP_SIZE;
        nix::fcntl::fallocate(&large, punch, 1 << 20, 1 << 20).unwrap();
        for (from, to) in [("a", "c"), ("b", "a"), ("c", "b"), ("directory", "moved")] {
            fs::rename(path(from), path(to)).unwrap();
        }
        fs::remove_file(path("gone")).and_then(|()| fs::write(path("new"), "new")).unwrap();
        fs::hard_link(path("new"), path("link")).unwrap();

        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
        let expected = listing(&scene.volume);
        byte.store(3, Ordering::SeqCst);
        large.set_len(0).and_then(|()| fs::remove_file(path("a"))).unwrap();
        let (restored, change) = scene.restored(snapshot);
        assert_eq!((listing(&restored), change), (expected, None));
        assert!(!scene.directory.path().join("copies").exists());
    }
}

#[test]
fn a_write_during_the_capture_is_reported() {
    let scene = Scene::new(&[("a", 100), ("z", 100)]);
    let mut snapshot = scene.snapshot(true, HashSet::new());
    let (byte, file) = (mapped(&scene.file("a")), scene.file("z"));
    byte.store(0, Ordering::SeqCst);
    let through_mapping = || {
        byte.fetch_add(1, Ordering::SeqCst);
        Ok(())
    };
    assert!(snapshot.capture(false, &through_mapping).unwrap().unwrap().starts_with("\"/a\" changed"));
    let append = || file.write_all_at(b"!", file.metadata()?.len());
    assert!(snapshot.capture(true, &append).unwrap().unwrap().starts_with("\"/z\" changed"));
    assert_eq!(snapshot.capture(false, GO_ON).unwrap(), None);
}

#[test]
fn without_room_files_are_read_in_place_and_checked() {
    type Change = fn(&Scene, &AtomicU8);
    let changes: [(Change, Option<&str>); 3] = [
        (|_, _| (), None),
        (|_, byte| byte.store(2, Ordering::SeqCst), Some(r#""/directory/f" changed before it was read to its end"#)),
        (|it, _| fs::remove_file(it.volume.join("g")).unwrap(), Some(r#""/g" was removed before it was read"#)),
    ];
    for (change, expected) in changes {
        let scene = Scene::new(&[("directory/f", 8192), ("g", 4096)]);
        let byte = mapped(&scene.file("directory/f"));
        byte.store(1, Ordering::SeqCst);
        let mut snapshot = scene.snapshot(false, HashSet::new());
        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
        assert!(snapshot.shortage().unwrap().starts_with("a copy needs 12.0 KiB, and the node has room for 0 bytes;"));
        change(&scene, byte);
        let (restored, change) = scene.restored(snapshot);
        assert_eq!(change.as_deref(), expected);
        assert!(change.is_some() || listing(&restored) == listing(&scene.volume));
    }
}

#[test]
fn a_file_that_the_receiver_has_gets_no_copy() {
    let scene = Scene::new(&[("old", 4096)]);
    settle();
    let known = HashSet::from([fingerprint(&scene.file("old").metadata().unwrap())]);
    let snapshot = scene.snapshot(false, known);
    // Elsewhere, times are trusted later or never.
    assert_eq!(snapshot.shortage().is_none(), snapshot.settling == Some(SETTLING_SECONDS));
}

#[test]
fn a_pass_that_is_cut_off_leaves_no_wrong_copy() {
    let scene = Scene::new(&[("f", 1 << 20)]);
    let mut snapshot = scene.snapshot(true, HashSet::new());
    scene.file("f").write_all_at(&vec![7; 1 << 20], 0).unwrap();
    let n_steps = AtomicU8::new(0);
    let late = || if n_steps.fetch_add(1, Ordering::SeqCst) < 6 { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) };
    assert_eq!(snapshot.capture(true, &late).unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(snapshot.capture(false, GO_ON).unwrap(), None);
    assert_eq!(listing(&scene.restored(snapshot).0), listing(&scene.volume));
}

#[test]
fn a_file_takes_under_256_bytes_of_memory() {
    const N_FILES: usize = 8000;
    /// For the buffers of one file and of one block of the listing.
    const FIXED_BYTES: usize = 400 << 10;
    let scene = Scene::new(&[]);
    (0..N_FILES).for_each(|number| drop(File::create(scene.volume.join(format!("file-{number}"))).unwrap()));
    let mut names = Vec::with_capacity(N_FILES * 10);
    let peak = heap::peak_during(|| {
        let mut snapshot = scene.snapshot(true, HashSet::new());
        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
        let replayed = snapshot.replay(&mut |record, file| {
            if let (ArchiveRecord::Entry(entry), Some(_)) = (record, file) {
                names.extend(entry.name);
            }
            Ok(())
        });
        replayed.unwrap();
    });
    assert!(peak < FIXED_BYTES + 256 * N_FILES, "{peak}");
    let expected: std::collections::BTreeSet<String> = (0..N_FILES).map(|number| format!("file-{number}")).collect();
    assert!(names == String::from_iter(expected).as_bytes());
}

#[test]
fn settled_files_keep_their_own_attributes_also_beyond_those_that_are_remembered() {
    let scene = Scene::new(&[]);
    for number in 0..200_u32 {
        let path = scene.volume.join(number.to_string());
        fs::write(&path, "data").unwrap();
        xattr::set(&path, "user.tag", &(number % 150).to_le_bytes().repeat(600)).unwrap();
    }
    settle();
    let mut snapshot = scene.snapshot(true, HashSet::new());
    xattr::set(scene.volume.join("0"), "user.tag", b"changed").unwrap();
    assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None);
    let restored = scene.restored(snapshot).0;
    for name in (0..200).map(|number| number.to_string()) {
        let [copy, original] = [&restored, &scene.volume].map(|root| xattr::get(root.join(&name), "user.tag").unwrap());
        assert!(copy == original, "{name}");
    }
}
