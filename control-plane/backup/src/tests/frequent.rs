//! Backups of a database that are minutes apart.

use std::{
    ops::Range,
    os::unix::fs::FileExt,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, SystemTime},
};

use copepod_archive::{CopyDisk, StagingDirectory, StagingLimit, TreeSnapshot};

use super::{ahead::negotiate, *};

const BLOCK_BYTES: u64 = 16 << 10;

/// Plays a node whose database writes once more between the data that is sent ahead and the capture.
fn database_node() -> ahead::NodePlay {
    Arc::new(|root, link| {
        let limit = StagingLimit::Temporary(u64::MAX);
        let place = root.with_file_name(format!("copies-{}", rand::random::<u64>()));
        let copies = StagingDirectory::create(place, &CopyDisk::dedicated(root), limit)?;
        let mut snapshot = TreeSnapshot::new(root, vec![copies], negotiate(link, false)?)?;
        snapshot.send_ahead(link, &|| Ok(()))?;
        update_rows(&root.join("table"), [100]);
        snapshot.plan(&|| Ok(()))?;
        assert_eq!(snapshot.capture(true, &|| Ok(()))?, None);
        snapshot.send(link, true)?;
        link.send(&ArchiveRecord::End)
    })
}

/// Writes to a file as if it had been created a minute ago.
fn update_rows(table: &Path, offsets: impl IntoIterator<Item = u64>) {
    let file = fs::File::options().write(true).open(table).unwrap();
    for offset in offsets {
        file.write_all_at(&rand::random::<[u8; 16]>(), offset).unwrap();
    }
    file.set_modified(SystemTime::now() + Duration::from_secs(60)).unwrap();
}

#[test]
fn a_file_that_is_rewritten_in_place_costs_only_its_changed_blocks() {
    for size in [4 << 20, (4 << 20) + 777] {
        let mut cluster = Cluster::new();
        let repository = cluster.repository();
        let table = cluster.path("a/table");
        fs::write(&table, noise(size)).unwrap();
        let mut moments = vec![(cluster.save(&repository).0, present(&cluster))];

        // The first backup has chunks, and the second replaces them with blocks.
        cluster.node = Some(database_node());
        update_rows(&table, [100]);
        moments.push((cluster.save(&repository).0, present(&cluster)));

        for round in 1..4 {
            update_rows(&table, (0..10).map(|row| (row * 25 + round) * BLOCK_BYTES));
            let (id, report) = cluster.save(&repository);
            assert_eq!(report.volumes[0].n_new_bytes / BLOCK_BYTES, 11, "{size}, round {round}");
            moments.push((id, present(&cluster)));
        }

        for (id, expected) in moments {
            assert_eq!(read(&repository, &id).unwrap(), expected);
        }
    }
}

#[test]
fn a_database_that_is_found_rewritten_only_at_the_capture_keeps_its_blocks() {
    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    let table = cluster.path("a/table");
    fs::write(&table, noise(4 << 20)).unwrap();
    update_rows(&table, [100]);
    cluster.node = Some(database_node());
    cluster.save(&repository);

    cluster.node = Some(Arc::new(|root, link| {
        let limit = StagingLimit::Temporary(u64::MAX);
        let copies = StagingDirectory::create(root.with_file_name("copies"), &CopyDisk::dedicated(root), limit)?;
        let mut snapshot = TreeSnapshot::new(root, vec![copies], negotiate(link, false)?)?;
        link.send(&ArchiveRecord::End)?;
        snapshot.capture(true, &|| Ok(()))?;
        snapshot.send(link, true)?;
        link.send(&ArchiveRecord::End)
    }));
    update_rows(&table, [100, 3 << 20]);
    let (id, report) = cluster.save(&repository);
    assert_eq!(report.volumes[0].n_new_bytes / BLOCK_BYTES, 2);
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
}

#[test]
fn the_packs_of_a_database_expire_although_some_of_their_blocks_never_change() {
    const N_BLOCKS: u64 = 128;

    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    let table = cluster.path("a/table");
    fs::write(&table, noise((N_BLOCKS * BLOCK_BYTES) as usize)).unwrap();
    cluster.node = Some(database_node());

    // Each round leaves one more block alone, which would keep that round's pack forever.
    let mut last = String::new();
    for round in 1..10 {
        update_rows(&table, (round..N_BLOCKS).map(|block| block * BLOCK_BYTES));
        last = cluster.save(&repository).0;
        repository.prune(&last, BackupRetention::last(1), Timestamp::now()).unwrap();
    }

    let n_bytes: u64 = cluster.packs().iter().map(|pack| pack.metadata().unwrap().len()).sum();
    assert!(n_bytes < 3 * N_BLOCKS * BLOCK_BYTES, "{n_bytes}");
    assert_eq!(read(&repository, &last).unwrap(), present(&cluster));
}

/// A directory that claims to be remote, and counts the downloads of manifests.
struct CountingStore {
    directory: DirectoryStore,
    n_manifests: AtomicUsize,
}

impl BackupStore for CountingStore {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.directory.put(name, bytes)
    }

    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.directory.put_if_absent(name, bytes)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        self.n_manifests.fetch_add(name.starts_with("backups/").into(), Ordering::Relaxed);
        self.directory.get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.directory.list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.directory.delete(name)
    }

    fn is_remote(&self) -> bool {
        true
    }
}

#[test]
fn only_the_newest_manifests_are_downloaded_again_and_the_listing_decides_which_exist() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let state = BackupScope::default();
    let ids: Vec<String> = (0..20).map(|_| repository.save(&cluster, &state, "", false).unwrap().0).collect();

    let catalog = || {
        let directory = DirectoryStore(cluster.path("repository"));
        let store = Arc::new(CountingStore { directory, n_manifests: AtomicUsize::new(0) });
        let opened = BackupRepository::open(store.clone(), None).unwrap().with_cache(cluster.path("cache"));
        let catalog = opened.catalog().unwrap();
        (catalog.manifests.len(), catalog.damaged.len(), store.n_manifests.load(Ordering::Relaxed))
    };
    assert_eq!(catalog(), (20, 0, 20));
    assert_eq!(catalog(), (20, 0, 16));

    fs::remove_file(cluster.path("repository/backups").join(&ids[0])).unwrap();
    fs::write(cluster.path("repository/backups").join(&ids[1]), "truncated").unwrap();
    assert_eq!(catalog(), (18, 1, 17));

    for entry in fs::read_dir(cluster.path("cache/manifests")).unwrap() {
        let path = entry.unwrap().path();
        fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
    }
    assert_eq!(catalog(), (18, 1, 19));
}
