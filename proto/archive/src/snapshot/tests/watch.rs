//! A capture that skips the files at rest still equals the real tree.

use std::{
    ffi::CString,
    os::unix::{
        ffi::OsStrExt,
        fs::{PermissionsExt, symlink},
    },
    process::Command,
    sync::{Once, atomic::AtomicUsize},
};

use super::*;

/// A small file system of the test's own, which the events of other tests do not reach.
pub(super) struct LoopDisk(tempfile::TempDir);

impl LoopDisk {
    pub fn new(kind: &str) -> LoopDisk {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(512 << 20).unwrap();
        assert!(Command::new(format!("mkfs.{kind}")).arg("-q").arg(image.path()).status().unwrap().success());

        let directory = tempfile::tempdir().unwrap();
        assert!(Command::new("mount").arg("-oloop").args([image.path(), directory.path()]).status().unwrap().success());
        LoopDisk(directory)
    }

    /// Creates a volume with so many files in each of its four directories.
    pub fn scene(&self, n_files: usize) -> Scene {
        let directory = tempfile::tempdir_in(self.0.path()).unwrap();
        let volume = directory.path().join("volume");
        for folder in ["", "a", "a/b", "c"] {
            fs::create_dir_all(volume.join(folder)).unwrap();
            for number in 0..n_files {
                fs::write(volume.join(folder).join(number.to_string()), format!("{folder} {number}")).unwrap();
            }
        }
        Scene { directory, volume }
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
    }
}

/// Opens a file for writing in another process, because a watch ignores what its own process opens.
fn open_as_application(path: &Path) -> File {
    let path = CString::new(path.as_os_str().as_bytes()).unwrap();
    let file = File::open("/dev/null").unwrap();

    // SAFETY: the child only makes system calls. It shares the descriptors, and replaces only that of `file`.
    unsafe {
        let child = libc::syscall(libc::SYS_clone, libc::c_long::from(libc::CLONE_FILES | libc::SIGCHLD), 0_usize);
        if child == 0 {
            let opened = libc::open(path.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
            libc::dup3(opened, file.as_raw_fd(), libc::O_CLOEXEC);
            libc::_exit(libc::close(opened));
        }
        assert!(child > 0);
        libc::waitpid(child as i32, std::ptr::null_mut(), 0);
    }
    file
}

/// Writes to a file with Linux' asynchronous I/O, and waits for the result.
pub(super) fn write_asynchronously(file: &File, bytes: &[u8], offset: u64) {
    const WRITE: u64 = 1;

    // These are a `struct iocb` and a `struct io_event`.
    let request =
        [0, 0, WRITE | ((file.as_raw_fd() as u64) << 32), bytes.as_ptr() as u64, bytes.len() as u64, offset, 0, 0];
    let requests = [request.as_ptr()];
    let mut event = [0_i64; 4];
    let mut context = 0_u64;

    // SAFETY: all pointers outlive the request, which has ended when its event is returned.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, 1_usize, &raw mut context), 0);
        assert_eq!(libc::syscall(libc::SYS_io_submit, context, 1_usize, requests.as_ptr()), 1);
        libc::syscall(libc::SYS_io_getevents, context, 1_usize, 1_usize, event.as_mut_ptr(), 0_usize);
        libc::syscall(libc::SYS_io_destroy, context);
    }
    assert_eq!(event[2], bytes.len() as i64);
}

/// Changes a volume, and a directory beside it, in ways that are drawn from a seed.
struct RandomWriter {
    state: u64,
    roots: [PathBuf; 2],
    mappings: Vec<&'static AtomicU8>,
    open_files: Vec<File>,
}

impl RandomWriter {
    fn new(seed: u64, scene: &Scene) -> RandomWriter {
        let outside = scene.directory.path().join("outside");
        fs::create_dir(&outside).unwrap();
        RandomWriter {
            state: seed,
            roots: [outside, scene.volume.clone()],
            mappings: Vec::new(),
            open_files: Vec::new(),
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }

    /// Draws an existing path. It opens no file, because that would be an event.
    fn path(&mut self, is_wanted: fn(&Path) -> bool) -> io::Result<PathBuf> {
        let mut paths = Vec::new();
        let mut unread = self.roots.to_vec();
        while let Some(path) = unread.pop() {
            unread.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
            paths.push(path);
        }

        paths.retain(|path| is_wanted(path));
        paths.sort();
        paths.get(self.below(paths.len().max(1))).cloned().ok_or(io::ErrorKind::NotFound.into())
    }

    /// Tries one change. Some are impossible, such as moving a directory into itself.
    fn change(&mut self) -> io::Result<()> {
        let file = self.path(Path::is_file)?;
        let directory = self.path(Path::is_dir)?;
        let any = self.path(|_| true)?;
        let new = self.path(Path::is_dir)?.join(["0", "1", "a", "b", "a.", "new", "z"][self.below(7)]);
        let number = self.below(255) + 1;
        let is_root = self.roots.contains(&directory);

        match self.below(19) {
            0 => fs::write(new, vec![number as u8; number])?,
            1 => fs::write(file, vec![number as u8; number])?,
            2 => nix::unistd::truncate(&file, number as i64)?,
            3 => fs::remove_file(any)?,
            4 => fs::rename(file, new)?,
            5 | 6 => fs::hard_link(any, new)?,
            7 => symlink("missing/target", new)?,
            8 => fs::create_dir_all(new.join("b")).and_then(|()| fs::write(new.join("b/0"), "new"))?,
            9 if !is_root => fs::rename(directory, new)?,
            10 if !is_root && number < 100 => fs::remove_dir_all(directory)?,
            11 => fs::set_permissions(any, fs::Permissions::from_mode(0o700 | number as u32))?,
            12 => xattr::set(any, "trusted.tag", &[number as u8])?,
            13 => {
                fs::hard_link(file, &new)?;
                fs::write(&new, [number as u8])?;
                fs::remove_file(new)?;
            }
            14 => self.mappings.push(mapped(&open_as_application(&file))),
            15 => self.open_files.push(open_as_application(&file)),
            16 if !self.open_files.is_empty() => {
                write_asynchronously(&self.open_files[number % self.open_files.len()], &[number as u8], 0);
            }
            17 => File::open(directory)?.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(number as u64))?,
            _ => self.mappings.iter().for_each(|byte| byte.store(number as u8, Ordering::SeqCst)),
        }
        Ok(())
    }

    fn change_often(&mut self, n_changes: usize) {
        for _ in 0..n_changes {
            let _ = self.change();
        }
    }
}

fn random_captures_equal_the_tree(kind: &str, seeds: std::ops::Range<u64>) {
    let disk = LoopDisk::new(kind);
    let mut cases = Vec::new();
    for seed in seeds {
        let scene = disk.scene(6);
        let mut writer = RandomWriter::new(seed, &scene);
        writer.change_often(25);
        cases.push((seed, scene, std::sync::Mutex::new(writer)));
    }
    settle();

    for (seed, scene, writer) in cases {
        let place = crate::tests::staging_at(scene.directory.path().join("copies"));
        let mut snapshot = TreeSnapshot::new(&scene.volume, vec![place], KnownIds::default()).unwrap();
        snapshot.plan(GO_ON).unwrap();

        // The tree changes during the passes as well as between them.
        let meanwhile = || {
            let mut writer = writer.lock().unwrap();
            let n_changes = usize::from(writer.below(16) == 0);
            writer.change_often(n_changes);
            Ok(())
        };
        for _ in 0..=seed % 3 {
            snapshot.approach(&meanwhile).unwrap();
            writer.lock().unwrap().change_often(8);
        }

        assert_eq!(snapshot.capture(true, GO_ON).unwrap(), None, "seed {seed}");
        assert_eq!(snapshot.watch_failure(), None, "seed {seed}");

        // Links outside the volume would count in the listing.
        fs::remove_dir_all(scene.directory.path().join("outside")).unwrap();
        let expected = listing(&scene.volume);
        writer.lock().unwrap().change_often(5);

        let (restored, change) = scene.restored(snapshot);
        assert_eq!((listing(&restored), change), (expected, None), "seed {seed}");
    }
}

#[test]
#[ignore = "needs root, mkfs.ext4, xfs"]
fn a_capture_equals_the_tree_after_random_changes() {
    let first = std::env::var("COPEPOD_CAPTURE_SEED").map_or(0, |seed| seed.parse().unwrap());
    random_captures_equal_the_tree("ext4", first..first + 25);
    random_captures_equal_the_tree("xfs", first + 25..first + 50);
}

#[test]
#[ignore = "needs root, mkfs.ext4"]
fn a_pause_takes_the_same_steps_beside_any_number_of_files_at_rest() {
    let disk = LoopDisk::new("ext4");
    let scenes = [3, 100].map(|n_files| disk.scene(n_files));
    settle();

    let [few, many] = scenes.map(|scene| {
        let mapped_before = mapped(&scene.file("a/0"));
        let mut snapshot = scene.snapshot(true, HashSet::new());
        let mapped_later = mapped(&open_as_application(&scene.volume.join("a/1")));
        snapshot.approach(GO_ON).unwrap();

        mapped_before.store(1, Ordering::SeqCst);
        mapped_later.store(2, Ordering::SeqCst);
        fs::write(scene.volume.join("journal"), "new").unwrap();

        let n_steps = AtomicUsize::new(0);
        let count = || {
            // A reader that is not paused is no reason to visit every file.
            drop(open_as_application(&scene.volume.join("c/0")));
            n_steps.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        assert_eq!(snapshot.capture(true, &count).unwrap(), None);
        assert_eq!(listing(&scene.restored(snapshot).0), listing(&scene.volume));
        n_steps.into_inner()
    });
    assert_eq!(few, many);
}

#[test]
#[ignore = "needs root, mkfs.ext4"]
fn a_capture_visits_every_file_if_events_cannot_prove_it_complete() {
    let disk = LoopDisk::new("ext4");
    let cases = ["overflow", "overlay", "write", "mapping"].map(|case| (case, disk.scene(2)));
    settle();

    for (case, scene) in cases {
        let resting = scene.volume.join("a/b/0");
        if case == "overlay" {
            nix::unistd::mkdir(&scene.volume.join("work"), nix::sys::stat::Mode::empty()).unwrap();
        }

        let mut snapshot = scene.snapshot(true, HashSet::new());
        if case == "overflow" {
            snapshot.watch.as_ref().unwrap().stall_during(|| {
                fill_event_queue(scene.directory.path());
                fs::write(&resting, "unreported").unwrap();
            });
        }

        let once = Once::new();
        let during_pause = || {
            once.call_once(|| match case {
                "write" => fs::write(&resting, "late").unwrap(),
                "mapping" => mapped(&open_as_application(&resting)).store(1, Ordering::SeqCst),
                _ => (),
            });
            Ok(())
        };
        assert_eq!(snapshot.capture(true, &during_pause).unwrap(), None, "{case}");
        assert!(snapshot.watch_failure().is_some(), "{case}");
        assert_eq!(listing(&scene.restored(snapshot).0), listing(&scene.volume), "{case}");
    }
}

fn fill_event_queue(directory: &Path) {
    let setting = fs::read_to_string("/proc/sys/fs/fanotify/max_queued_events");
    let capacity: usize = setting.map_or(16_384, |text| text.trim().parse().unwrap());

    fs::write(directory.join("0"), "").unwrap();
    for number in 0..capacity {
        fs::rename(directory.join(number.to_string()), directory.join((number + 1).to_string())).unwrap();
    }
}
