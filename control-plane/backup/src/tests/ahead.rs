//! Nodes that send the data of files ahead of their trees.

use copepod_archive::{CopyDisk, KnownIds, SaveGreeting, StagingDirectory, StagingLimit, TreeSnapshot};

use super::*;

pub type NodePlay = Arc<dyn Fn(&Path, &mut VolumeLink) -> io::Result<()> + Send + Sync>;

/// Offers `b` as a companion if it `has_companion`. Returns what the client has of `a`.
pub fn negotiate(link: &mut VolumeLink, has_companion: bool) -> io::Result<KnownIds> {
    let companions = Vec::from_iter(has_companion.then(|| "b".to_owned()));
    link.send_document(&SaveGreeting { node: "n1".to_owned(), companions, sends_ahead: true })?;
    let wanted: Vec<String> = link.reader.read_document()?;
    let known = copepod_archive::read_known(link)?;
    wanted.iter().try_for_each(|_| copepod_archive::read_known(link).map(drop))?;
    Ok(known)
}

fn saying(has_companion: bool, records: Vec<ArchiveRecord>) -> Option<NodePlay> {
    Some(Arc::new(move |_, link| {
        negotiate(link, has_companion)?;
        records.iter().try_for_each(|record| link.send(record))
    }))
}

fn chunk_of(data: &[u8]) -> FileChunk {
    let id = ring::digest::digest(&ring::digest::SHA256, data).as_ref().try_into().unwrap();
    let content = ChunkContent::Compressed(zstd::bulk::compress(data, 1).unwrap());
    FileChunk { offset: 0, length: data.len() as u32, id, content }
}

/// A file that comes ahead, and the end of what does.
fn ahead_of(data: &[u8], fingerprint: u8) -> Vec<ArchiveRecord> {
    vec![ArchiveRecord::Chunk(chunk_of(data)), ArchiveRecord::Known(vec![[fingerprint; 32]]), ArchiveRecord::End]
}

/// A tree with the unchanged file `name`.
fn tree_of(size: u64, fingerprint: u8) -> Vec<ArchiveRecord> {
    let entry = |name: &str, kind| {
        let attributes = InodeAttributes { mode: 0o700, ..InodeAttributes::default() };
        ArchiveRecord::Entry(TreeEntry { name: name.into(), kind, inode: 0, attributes })
    };
    let file = entry("name", TreeEntryKind::File { size, fingerprint: Some([fingerprint; 32]) });
    vec![entry("", TreeEntryKind::Directory), file, ArchiveRecord::Unchanged, ArchiveRecord::Up, ArchiveRecord::End]
}

#[test]
fn a_backup_has_the_files_of_the_capture_and_shares_them_with_those_that_came_in_a_tree() {
    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    fs::write(cluster.path("a/old"), noise(1 << 20)).unwrap();
    cluster.save(&repository);
    for (name, size) in [("stays", 3 << 20), ("changes", 100), ("goes", 200), ("empty", 0)] {
        fs::write(cluster.path("a").join(name), noise(size)).unwrap();
    }
    fs::copy(cluster.path("a/old"), cluster.path("a/copy")).unwrap();
    // So long that the files are settled.
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.node = Some(Arc::new(|root, link| {
        let limit = StagingLimit::Temporary(u64::MAX);
        let copies = StagingDirectory::create(root.with_file_name("copies"), &CopyDisk::dedicated(root), limit)?;
        let mut snapshot = TreeSnapshot::new(root, vec![copies], negotiate(link, false)?)?;
        snapshot.send_ahead(link, &|| Ok(()))?;
        fs::write(root.join("changes"), noise(101))?;
        fs::remove_file(root.join("goes"))?;
        snapshot.plan(&|| Ok(()))?;
        snapshot.capture(false, &|| Ok(()))?;
        snapshot.send(link, true)?;
        link.send(&ArchiveRecord::End)
    }));
    let (id, report) = cluster.save(&repository);
    assert_eq!(report.volumes[0].n_new_bytes >> 20, 3, "{report:?}");
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
    cluster.node = None;
    let (id, report) = cluster.save(&repository);
    assert_eq!(report.volumes[0].n_new_bytes, 0);
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
}

#[test]
fn volumes_are_dated_by_their_capture_and_never_in_the_future() {
    use copepod_api::Timestamp;

    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    for reported in [Some(0), None, Some(3_600_000), Some(u64::MAX)] {
        let (sender, times) = std::sync::mpsc::channel();
        cluster.node = Some(Arc::new(move |_, link| {
            let greeted = Timestamp::now();
            negotiate(link, true)?;
            sender.send((greeted, Timestamp::now())).unwrap();

            [ahead_of(b"a", 1), ahead_of(b"b", 2)].concat().iter().try_for_each(|record| link.send(record))?;
            link.send_document(&copepod_archive::SaveTimes {
                hook_millis: 0,
                captured_after_millis: reported,
                pause_millis: Some(450),
            })?;
            [tree_of(1, 1), tree_of(1, 2)].concat().iter().try_for_each(|record| link.send(record))
        }));
        let (id, report) = cluster.save(&repository);
        assert!(report.volumes.iter().all(|volume| volume.pause_millis == Some(450)), "{report:?}");

        let (greeted, uploading) = times.recv().unwrap();
        let expected = if reported == Some(0) { greeted..=uploading } else { uploading..=Timestamp::now() };
        let taken: Vec<_> = repository.manifest(&id).unwrap().copies().map(|copy| copy.taken()).collect();
        assert!(expected.contains(&taken[0]) && taken[0] == taken[1], "{reported:?}: {taken:?}, {expected:?}");
    }
}

#[test]
fn what_comes_ahead_belongs_to_its_own_volume() {
    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    let ahead = [ahead_of(b"the secret of a", 1), ahead_of(b"the secret of b", 2)].concat();
    cluster.node = saying(true, [ahead.clone(), tree_of(15, 1), tree_of(15, 2)].concat());
    let (id, _) = cluster.save(&repository);
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
    cluster.node = saying(true, [ahead, tree_of(15, 1), tree_of(15, 1)].concat());
    let (_, report) = cluster.save(&repository);
    assert_eq!(report.problems(), ["n/b was not saved: the node refers to data that it has not sent"]);
}

#[test]
fn a_volume_that_fails_at_any_point_after_it_began_ahead_is_not_saved_and_leaves_no_data() {
    let data = noise(100_000);
    let whole = [ahead_of(&data, 1), tree_of(100_000, 1)].concat();
    let with = |index: usize, record| {
        let mut records = whole.clone();
        records[index] = record;
        records
    };
    let mut stories: Vec<_> = (0..whole.len()).map(|length| whole[..length].to_vec()).collect();
    stories.extend([
        with(0, ArchiveRecord::Chunk(FileChunk { id: [0; 32], ..chunk_of(&data) })),
        with(0, ArchiveRecord::Chunk(FileChunk { content: ChunkContent::Known, ..chunk_of(&data) })),
        with(0, ArchiveRecord::Chunk(FileChunk { offset: 1, ..chunk_of(&data) })),
        with(1, ArchiveRecord::Known(Vec::new())),
        with(2, ArchiveRecord::Failed("the disk failed".to_owned())),
        with(3, ArchiveRecord::Failed("the pre hook failed".to_owned())),
    ]);
    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    let n_stored = |cluster: &Cluster| cluster.packs().iter().map(|pack| pack.metadata().unwrap().len()).sum::<u64>();
    for (index, records) in stories.into_iter().enumerate() {
        cluster.node = saying(false, records);
        let (_, report) = cluster.save(&repository);
        assert!(report.volumes[0].failure.is_some() && report.volumes[1].failure.is_none(), "{index}: {report:?}");
        assert!(n_stored(&cluster) < 100_000, "{index}");
    }
    cluster.node = saying(false, whole);
    assert_eq!(cluster.save(&repository).1.problems(), [""; 0]);
    assert!(n_stored(&cluster) > 100_000);
}
