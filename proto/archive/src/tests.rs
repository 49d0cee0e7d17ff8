//! Trees go through records and back, whatever is in them and whatever happens to them meanwhile.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink},
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use nix::{
    fcntl::{OFlag, openat},
    sys::stat::{Mode, SFlag, makedev, mkdirat, mknod},
    unistd::mkfifo,
};

use super::*;

fn records_of(root: &Path, known: Vec<ContentId>) -> Vec<ArchiveRecord> {
    let link = |end: UnixStream| VolumeLink::new(end.try_clone().unwrap(), end);
    let (near, far) = UnixStream::pair().unwrap();
    let (mut near, mut far) = (link(near), link(far));
    let deduplicates = !known.is_empty();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let known = read_known(&mut far).unwrap();
            send_tree(root, &mut far, known, deduplicates).unwrap();
        });
        near.queue(&ArchiveRecord::Known(known)).unwrap();
        near.send(&ArchiveRecord::End).unwrap();
        let mut records = Vec::new();
        while records.last() != Some(&ArchiveRecord::End) {
            records.push(near.reader.read().unwrap());
        }
        records
    })
}

fn extract(records: &[ArchiveRecord], root: &Path) -> io::Result<TreeTotals> {
    let mut extractor = TreeExtractor::begin(root)?;
    records.iter().try_for_each(|record| extractor.write(record).map(drop))?;
    extractor.commit()
}

fn notes(records: &[ArchiveRecord]) -> TreeTotals {
    let mut checker = TreeChecker::default();
    records.iter().for_each(|record| _ = checker.check(record).unwrap());
    checker.totals
}

/// All that is to come back of each entry, read without the code under test.
pub(crate) fn listing(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut unread) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = unread.pop() {
        let found = fs::symlink_metadata(&path).unwrap();
        if found.is_dir() {
            unread.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        let content = (found.is_file() && found.len() < 1 << 30).then(|| crc32c::crc32c(&fs::read(&path).unwrap()));
        let extended: BTreeMap<_, _> =
            xattr::list(&path).unwrap().map(|name| (name.clone(), xattr::get(&path, name).unwrap())).collect();
        let size = if found.is_dir() { 0 } else { found.len() };
        let numbers = (found.mode(), found.uid(), found.gid(), found.nlink(), found.mtime(), found.mtime_nsec(), size);
        let told = format!("{numbers:?} {content:?} {:?} {extended:?}", fs::read_link(&path).ok());
        all.insert(path.strip_prefix(root).unwrap().to_owned(), told);
    }
    all
}

pub(crate) fn noise(n_bytes: usize) -> Vec<u8> {
    (0..n_bytes as u64 / 32).flat_map(|number| chunks::content_id(&number.to_le_bytes())).collect()
}

/// A directory with `from`, `to` and a file `secret` beside them.
pub(crate) fn scene() -> (tempfile::TempDir, PathBuf, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
    [&from, &to].iter().for_each(|path| fs::create_dir(path).unwrap());
    fs::write(directory.path().join("secret"), "of the node").unwrap();
    (directory, from, to)
}

#[test]
#[ignore = "needs root"]
fn everything_about_files_comes_back() {
    let (directory, from, to) = scene();
    let secret = directory.path().join("secret");
    fs::create_dir_all(from.join("a/empty")).unwrap();
    fs::write(from.join("a/large"), noise(3 << 20)).unwrap();
    fs::write(from.join(std::ffi::OsStr::from_bytes(b"\xff\n")), "").unwrap();
    fs::write(from.join("program"), "#!").unwrap();
    fs::hard_link(from.join("program"), from.join("a/again")).unwrap();
    symlink(&secret, from.join("out")).unwrap();
    fs::hard_link(from.join("out"), from.join("out-again")).unwrap();
    mkfifo(&from.join("pipe"), Mode::S_IRWXU).unwrap();
    let sparse = File::create(from.join("sparse")).unwrap();
    sparse.set_len(1 << 40).unwrap();
    sparse.write_all_at(b"middle", 1 << 39).unwrap();
    for (name, owner) in [("", 7), ("a", 1000), ("program", 1001), ("out", 1002), ("pipe", 1003)] {
        lchown(from.join(name), Some(owner), Some(owner + 1)).unwrap();
        xattr::set(from.join(name), "trusted.of", name.as_bytes()).unwrap();
    }
    let may_bind = [[1, 0, 0, 2], [0, 4, 0, 0], [0; 4], [0; 4], [0; 4]];
    xattr::set(from.join("program"), "security.capability", may_bind.as_flattened()).unwrap();
    for (name, mode) in [("", 0o2770), ("a", 0o500), ("program", 0o4751)] {
        fs::set_permissions(from.join(name), Permissions::from_mode(mode)).unwrap();
    }
    File::open(from.join("a")).unwrap().set_modified(SystemTime::UNIX_EPOCH - Duration::new(5, 7)).unwrap();
    fs::write(to.join("program"), "replaced").unwrap();
    symlink(directory.path(), to.join("a")).unwrap();
    let outside = listing(&secret);

    let totals = extract(&records_of(&from, Vec::new()), &to).unwrap();
    assert_eq!((totals.n_entries, totals.notes), (10, Vec::new()));
    assert_eq!(listing(&to), listing(&from));
    assert_eq!(listing(&secret), outside);
    let copies = crate::tests::staging_at(directory.path().join("copies"));
    let mut snapshot = TreeSnapshot::new(&from, vec![copies], Default::default()).unwrap();
    assert_eq!(snapshot.capture(false, &|| Ok(())).unwrap(), None);
    snapshot.into_tree(&to).unwrap().commit().unwrap();
    assert_eq!(listing(&to), listing(&from));
    let (sparse, mut middle) = (File::open(to.join("sparse")).unwrap(), [0; 6]);
    sparse.read_exact_at(&mut middle, 1 << 39).unwrap();
    assert!(&middle == b"middle" && sparse.metadata().unwrap().blocks() < 1000);
}

#[test]
#[ignore = "needs root"]
fn what_is_left_out_is_told() {
    let (_directory, from, to) = scene();
    mknod(&from.join("null"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
    let _socket = UnixListener::bind(from.join("socket")).unwrap();
    fs::create_dir(from.join(checker::STAGING)).unwrap();
    let mut deepest = descriptors::open_root(&from).unwrap();
    for _ in 0..5000 {
        mkdirat(&deepest, "d", Mode::S_IRWXU).unwrap();
        deepest = openat(&deepest, "d", OFlag::O_DIRECTORY, Mode::empty()).unwrap();
    }
    drop(deepest);
    let records = records_of(&from, Vec::new());
    let told = notes(&records);
    let staging = r#""/.copepod-restore" is left out: the name is kept for restores"#;
    assert_eq!(told.notes, [staging, r#""/null" is left out: it is a device"#]);
    assert_eq!(told.losses, [r#""…/d/d/d/d/d/d/d/d" is left out: directories may be 200 deep"#]);
    assert_eq!(extract(&records, &to).unwrap().n_entries, 200);
    remove_tree(&from).unwrap();
    assert!(!from.exists());
}

#[test]
fn entries_that_become_links_while_the_tree_is_read_lead_nowhere() {
    let (directory, from, _) = scene();
    fs::create_dir(from.join("b")).unwrap();
    ["a", "c", "d"].iter().for_each(|name| fs::write(from.join(name), "own").unwrap());
    let mut seen = Vec::new();
    let mut visit = |record: ArchiveRecord, file: Option<&File>| {
        if file.is_some() {
            fs::remove_dir(from.join("b"))?;
            symlink(directory.path(), from.join("b"))?;
            fs::remove_file(from.join("c"))?;
            symlink(directory.path().join("secret"), from.join("c"))?;
            fs::remove_file(from.join("d"))?;
            fs::write(from.join("a"), "longer now")?;
        }
        seen.push(match record {
            ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::Symlink(_), .. }) => "link".to_owned(),
            ArchiveRecord::Entry(entry) => String::from_utf8(entry.name).unwrap(),
            ArchiveRecord::Note { text, .. } => text,
            _ => "up".to_owned(),
        });
        Ok(())
    };
    walk::walk(&from, 0, &mut visit).unwrap();
    assert_eq!(seen, ["", "a", "\"/a\" changed while it was read", "link", "link", "up"]);
}

#[test]
fn only_what_is_new_is_sent() {
    let (_directory, from, _) = scene();
    let bytes = noise(6 << 20);
    fs::write(from.join("grows"), &bytes).unwrap();
    fs::write(from.join("stays"), "the same").unwrap();
    let known = records_of(&from, Vec::new()).into_iter().filter_map(|record| match record {
        ArchiveRecord::Chunk(chunk) => Some(chunk.id),
        ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { fingerprint, .. }, .. }) => fingerprint,
        _ => None,
    });
    let known = known.collect();
    fs::write(from.join("grows"), [b"in front", &bytes[..]].concat()).unwrap();
    let records = records_of(&from, known);
    let is_new = records.iter().filter_map(|record| match record {
        ArchiveRecord::Chunk(chunk) => Some(chunk.content != ChunkContent::Known),
        _ => None,
    });
    let is_new: Vec<bool> = is_new.collect();
    assert!(is_new.len() > 8 && is_new[0] && !is_new[1..].contains(&true), "{is_new:?}");
    assert_eq!(records.iter().filter(|record| **record == ArchiveRecord::Unchanged).count(), 1);
}

#[test]
#[ignore = "needs root"]
fn a_hostile_archive_changes_nothing() {
    let (directory, _, to) = scene();
    fs::write(to.join("kept"), "old").unwrap();
    let entry = |name: &[u8], kind: TreeEntryKind, inode: u32| {
        ArchiveRecord::Entry(TreeEntry { name: name.to_vec(), kind, inode, attributes: InodeAttributes::default() })
    };
    let file = |name: &[u8]| entry(name, TreeEntryKind::File { size: 4, fingerprint: None }, 0);
    let link = entry(b"a", TreeEntryKind::Symlink(directory.path().as_os_str().as_bytes().to_vec()), 0);
    let chunk = |offset: u64, packed: &[u8]| {
        let content = ChunkContent::Compressed(zstd::bulk::compress(packed, 1).unwrap());
        ArchiveRecord::Chunk(FileChunk { offset, length: 4, id: chunks::content_id(b"data"), content })
    };
    let tree = |inside: &[ArchiveRecord]| {
        [&[entry(b"", TreeEntryKind::Directory, 0)], inside, &[ArchiveRecord::Up, ArchiveRecord::End]].concat()
    };
    for inside in [
        vec![file(b"../secret")],
        vec![file(b"/secret")],
        vec![entry(b"..", TreeEntryKind::Directory, 0), file(b"secret"), ArchiveRecord::Up],
        vec![ArchiveRecord::Up, file(b"secret")],
        vec![link.clone(), entry(b"a", TreeEntryKind::Directory, 0), file(b"secret"), ArchiveRecord::Up],
        vec![link.clone(), file(b"a")],
        vec![link, chunk(0, b"data")],
        vec![entry(b"a", TreeEntryKind::HardLink, 1)],
        vec![file(checker::STAGING.as_bytes())],
        vec![file(b"a"), chunk(1, b"data")],
        vec![file(b"a"), chunk(u64::MAX, b"data")],
        vec![file(b"a"), chunk(0, b"else")],
        vec![file(b"a"), chunk(0, &vec![0; 8 << 20])],
        vec![entry(b"a", TreeEntryKind::Directory, 0)],
    ] {
        assert!(extract(&tree(&inside), &to).is_err(), "{inside:?}");
        assert_eq!(listing(&to).into_keys().collect::<Vec<_>>(), [Path::new(""), Path::new("kept")]);
        assert_eq!(fs::read(directory.path().join("secret")).unwrap(), b"of the node");
    }
    extract(&tree(&[file(b"a"), chunk(0, b"data")]), &to).unwrap();
    assert_eq!(fs::read(to.join("a")).unwrap(), b"data");
}

#[test]
fn a_stream_cut_or_changed_anywhere_is_refused() {
    let (_directory, from, _) = scene();
    fs::write(from.join("a"), "text").unwrap();
    let records = records_of(&from, Vec::new());
    let mut writer = RecordWriter::new(Vec::new());
    records.iter().for_each(|record| _ = writer.write(record).unwrap());
    let bytes = writer.get_mut().clone();
    let read = |bytes: &[u8]| {
        let mut reader = RecordReader::new(bytes, 0);
        records.iter().map(|_| reader.read()).collect::<io::Result<Vec<_>>>()
    };
    assert_eq!(read(&bytes).unwrap(), records);
    for place in 0..bytes.len() {
        let mut rotten = bytes.clone();
        rotten[place] ^= 1;
        for damaged in [&bytes[..place], &rotten] {
            assert!(read(damaged).unwrap_err().to_string().contains("at offset"), "{place}");
        }
    }
}

/// Creates a staging directory that may fill its disk.
pub(crate) fn staging_at(path: PathBuf) -> StagingDirectory {
    let disk = CopyDisk::dedicated(&path);
    StagingDirectory::create(path, &disk, StagingLimit::Temporary(u64::MAX)).unwrap()
}
