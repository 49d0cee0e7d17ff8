//! A mirror ends equal to its tree, whatever happens between its passes, and sends only what has changed.

use std::{
    fs::{self, File, Permissions},
    os::unix::{
        fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink},
        net::UnixStream,
    },
    path::PathBuf,
    time::Duration,
};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use super::*;
use crate::{
    VolumeLink,
    copy::punch_hole,
    tests::{listing, noise, scene},
};

struct MirrorScene {
    _directory: tempfile::TempDir,
    from: PathBuf,
    to: PathBuf,
    mirror: TreeMirror,
}

impl MirrorScene {
    fn new() -> MirrorScene {
        let (directory, from, to) = scene();
        let mirror = TreeMirror::new(&from, directory.path()).unwrap();
        MirrorScene { _directory: directory, from, to, mirror }
    }

    /// Returns how many bytes were sent.
    fn try_pass(&mut self) -> io::Result<u64> {
        let link = |end: UnixStream| VolumeLink::new(end.try_clone().unwrap(), end);
        let (near, far) = UnixStream::pair().unwrap();
        let (mut near, mut far, mirror) = (link(near), link(far), &mut self.mirror);
        std::thread::scope(|scope| {
            let sender = scope.spawn(move || {
                let mut progress = MirrorProgress::default();
                let _ = mirror.send_pass(&mut far, &mut progress, false);
                (progress.n_sent, far)
            });
            let first = near.reader.read().unwrap();
            let received = receive_pass(&mut near, first, &self.to, &crate::CopyDisk::dedicated(&self.to).claim());
            // After a failure, the sender may be waiting to write.
            let _open = received.is_ok().then_some(near);
            received.map(|()| sender.join().unwrap().0)
        })
    }

    fn pass(&mut self) -> u64 {
        let n_sent = self.try_pass().unwrap();
        assert_eq!(listing(&self.to), listing(&self.from));
        n_sent
    }
}

#[test]
fn only_changed_blocks_are_sent_and_holes_stay_holes() {
    let mut scene = MirrorScene::new();
    let path = scene.from.join("table");
    fs::write(&path, noise(1 << 20)).unwrap();
    assert_eq!(scene.pass(), 1 << 20);
    assert_eq!(scene.pass(), 0);
    let file = File::options().write(true).open(&path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"row", 500_000).unwrap();
    file.set_modified(modified).unwrap();
    assert_eq!(scene.pass(), 16 << 10);
    punch_hole(&file, 0..512 << 10).unwrap();
    file.set_len(8 << 20).unwrap();
    assert_eq!(scene.pass(), 0);
    assert!(fs::metadata(scene.to.join("table")).unwrap().blocks() * 512 < 600 << 10);
    file.set_len(600_001).unwrap();
    scene.pass();
}

#[test]
#[ignore = "needs root"]
fn names_links_and_attributes_follow_every_change() {
    let mut scene = MirrorScene::new();
    let (from, mut seed) = (scene.from.clone(), 1_u64);
    let mut roll = move |n: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) as usize % n
    };
    let names = ["a", "a.b", "a/a", "a/b", "a/b/c", "b", "b/a", "c"];
    for round in 0..40 {
        for _ in 0..8 {
            let (path, other) = (from.join(names[roll(8)]), from.join(names[roll(8)]));
            // Many of these make no sense for the tree as it is, and fail.
            let _ = match roll(10) {
                0 | 1 => fs::write(&path, &noise(50_000)[roll(2)..roll(3) * 20_000 + 1]),
                2 => fs::create_dir(&path),
                3 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
                4 => fs::rename(&path, &other),
                5 => fs::hard_link(&path, &other),
                6 => symlink("/dev/null/nowhere", &path),
                7 => xattr::remove(&path, "trusted.a").or_else(|_| xattr::set(&path, "trusted.a", b"1")),
                8 => lchown(&path, Some(round), Some(round + 1)),
                _ => fs::set_permissions(&path, Permissions::from_mode([0o4755, 0o2700, 0o444][roll(3)])),
            };
        }
        scene.pass();
    }
}

#[test]
fn settled_files_are_skipped_until_they_change_or_trade_places() {
    let mut scene = MirrorScene::new();
    let from = scene.from.clone();
    for name in ["a", "b"] {
        fs::create_dir(from.join(name)).unwrap();
        fs::write(from.join(name).join("file"), name).unwrap();
    }
    fs::hard_link(from.join("a/file"), from.join("again")).unwrap();
    std::thread::sleep(Duration::from_millis(3100));
    assert_eq!([scene.pass(), scene.pass()], [2, 0]);
    for (old, new) in [("a", "c"), ("b", "a"), ("c", "b")] {
        fs::rename(from.join(old), from.join(new)).unwrap();
    }
    scene.pass();
    fs::write(from.join("a/file"), "c").unwrap();
    assert_eq!(scene.pass(), 1);
}

#[test]
fn a_skipped_file_keeps_its_blocks_and_its_attributes() {
    let mut scene = MirrorScene::new();
    let [first, second] = ["first", "second"].map(|name| scene.from.join(name));
    for path in [&first, &second] {
        fs::write(path, noise(1 << 20)).unwrap();
        // Not every file system has these.
        let _ = xattr::set(path, "user.tag", b"kept");
    }
    std::thread::sleep(Duration::from_millis(3100));
    assert_eq!([scene.pass(), scene.pass(), scene.pass()], [2 << 20, 0, 0]);

    File::options().write(true).open(&second).unwrap().write_all_at(b"row", 500_000).unwrap();
    fs::set_permissions(&first, Permissions::from_mode(0o400)).unwrap();
    assert_eq!(scene.pass(), 16 << 10);
}

#[test]
fn a_new_file_arrives_with_its_holes_and_is_measured_once_without_them() {
    let mut scene = MirrorScene::new();
    let file = File::create(scene.from.join("sparse")).unwrap();
    file.write_all_at(&noise(8192), 1 << 20).unwrap();
    file.set_len(4 << 20).unwrap();
    File::create(scene.from.join("only a hole")).unwrap().set_len(1 << 20).unwrap();
    fs::hard_link(scene.from.join("sparse"), scene.from.join("the same")).unwrap();

    assert_eq!(scene.pass(), 8192);
    for root in [&scene.from, &scene.to] {
        assert_eq!(space_of_tree(root, &|| Ok(())).unwrap(), DiskSpace { n_bytes: 8192, n_files: 3 });
    }
}

#[test]
#[ignore = "needs root"]
fn a_damaged_copy_and_a_device_are_refused() {
    let mut scene = MirrorScene::new();
    fs::write(scene.from.join("file"), "right").unwrap();
    scene.pass();
    fs::write(scene.to.join("file"), "wrong").unwrap();
    fs::write(scene.from.join("file"), "right").unwrap();
    assert!(scene.try_pass().unwrap_err().to_string().contains("the copy differs from the file"));
    assert_eq!(space_of_tree(&scene.from, &|| Ok(())).unwrap(), DiskSpace { n_bytes: 4096, n_files: 1 });
    mknod(&scene.from.join("null"), SFlag::S_IFCHR, Mode::S_IRUSR, makedev(1, 3)).unwrap();
    let refusal = space_of_tree(&scene.from, &|| Ok(())).unwrap_err().to_string();
    assert!(refusal.contains("\"/null\" is left out: it is a device"), "{refusal}");
}
