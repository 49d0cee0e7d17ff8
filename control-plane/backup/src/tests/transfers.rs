//! Transfers that are interrupted, and how much backups upload and download.

use super::{faulty_store::FaultyStore, *};

const MIB: usize = 1 << 20;

/// Runs a backup that dies just before its manifest, and cannot clean up.
fn save_and_die(cluster: &Cluster, store: &Arc<FaultyStore>, is_full: bool) {
    store.state().dies_at = Some("backups/");
    store.open(None).save(cluster, &all(), "", is_full).unwrap_err();
    store.reset();
}

#[test]
fn the_packs_of_a_killed_backup_survive_a_prune_and_are_reused() {
    for is_full in [false, true] {
        let mut cluster = Cluster::new();
        fs::write(cluster.path("a/large"), noise(2 * MIB)).unwrap();
        cluster.push("web:1");
        cluster.deploy("web:1");
        let store = FaultyStore::of(&cluster);
        save_and_die(&cluster, &store, is_full);

        let repository = store.open(None);
        let (of_state, _) = repository.save(&cluster, &BackupScope::default(), "", false).unwrap();
        let tomorrow = Timestamp::now() + SignedDuration::from_hours(24);
        assert!(!repository.prune(&of_state, BackupRetention::last(1), tomorrow).unwrap().is_put_off);

        let (id, _) = repository.save(&cluster, &all(), "", is_full).unwrap();
        assert!(store.reset().n_uploaded < MIB / 10);
        assert_eq!(store.n_bytes_in("uploads"), 0);

        repository.delete(&[], tomorrow).unwrap();
        assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
        let mut backup = repository.reader(repository.manifest(&id).unwrap());
        assert_eq!(images::images_of(&mut *backup), [("web:1".to_owned(), true)]);
    }
}

#[test]
fn an_upload_is_not_reused_for_another_volume_nor_if_it_is_truncated() {
    let cluster = Cluster::new();
    fs::write(cluster.path("a/large"), noise(MIB)).unwrap();
    fs::write(cluster.path("b/large"), noise(2 * MIB)).unwrap();
    let store = FaultyStore::of(&cluster);
    save_and_die(&cluster, &store, false);

    fs::copy(cluster.path("a/large"), cluster.path("b/copy")).unwrap();
    fs::File::options().write(true).open(cluster.largest_pack()).unwrap().set_len(1000).unwrap();
    let repository = store.open(None);
    let (id, report) = cluster.save(&repository);
    assert_eq!([0, 1].map(|index| report.volumes[index].n_new_bytes as usize / MIB), [0, 3]);
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
}

#[test]
fn uploads_that_nobody_continues_expire() {
    let cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let repository = store.open(None);
    let (id, _) = cluster.save(&repository);
    let n_bytes = store.n_bytes_in("packs");

    fs::write(cluster.path("a/large"), noise(MIB)).unwrap();
    save_and_die(&cluster, &store, false);
    repository.prune(&id, BackupRetention::last(1), Timestamp::now() + SignedDuration::from_hours(9 * 24)).unwrap();
    assert_eq!(["packs", "uploads", "running"].map(|folder| store.n_bytes_in(folder)), [n_bytes, 0, 0]);
}

#[test]
fn a_backup_that_fills_the_disk_removes_its_packs_unless_a_later_one_may_use_them() {
    for is_overtaken in [false, true] {
        let [cluster, twin] = [Cluster::new(), Cluster::new()];
        for cluster in [&cluster, &twin] {
            fs::write(cluster.path("a/large"), noise(MIB)).unwrap();
        }
        let other = cluster.repository();
        if is_overtaken {
            let overtake = move || assert_eq!(twin.save(&other).1.volumes[0].n_new_bytes, 0);
            cluster.meanwhile.replace(Some(Box::new(overtake)));
        }

        let store = FaultyStore::of(&cluster);
        let repository = store.open(None);
        store.state().is_full_at = Some("backups/");
        repository.save(&cluster, &all(), "", false).unwrap_err();
        if is_overtaken {
            assert_eq!(read(&repository, &repository.ids().unwrap()[0]).unwrap(), present(&cluster));
        } else {
            assert_eq!(store.n_bytes_in("packs"), 0);
        }
    }
}

#[test]
fn a_backup_begins_again_only_if_a_volume_fails_after_an_outage_of_the_store() {
    for n_outages in [0, 1] {
        let cluster = Cluster::new();
        let store = FaultyStore::of(&cluster);
        let repository = store.open(None);
        let [volume, away] = ["a", "away"].map(|name| cluster.path(name));
        fs::rename(&volume, &away).unwrap();
        cluster.meanwhile.replace(Some(Box::new(move || {
            fs::rename(away, volume).unwrap();
            store.state().n_outages = n_outages;
        })));

        let (id, report) = cluster.save(&repository);
        assert_eq!(report.problems().len(), 1 - n_outages);
        assert_eq!(repository.ids().unwrap(), [id]);
    }
}

#[test]
fn a_volume_that_always_fails_causes_one_restart_however_bad_the_connection_is() {
    let mut cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let unstable = store.clone();
    cluster.node = Some(Arc::new(move |_, link| {
        unstable.state().n_outages += 1;
        link.send(&ArchiveRecord::Failed("its hook failed".to_owned()))
    }));

    assert_eq!(cluster.save(&store.open(None)).1.problems().len(), 1);
    assert_eq!(store.reset().n_outages, 2);
}

#[test]
fn a_restore_rewinds_once_for_each_outage() {
    let cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let repository = store.open(None);
    let mut backup = repository.reader(repository.manifest(&cluster.save(&repository).0).unwrap());
    backup.next_volume().unwrap();
    backup.next_record().unwrap();

    store.state().n_outages = 1;
    assert!(backup.rewind_after_outage());
    let restored = tempfile::tempdir().unwrap();
    extract_volume(&mut *backup, restored.path()).unwrap();
    assert_eq!(files(restored.path()), files(&cluster.path("a")));

    assert!(!backup.rewind_after_outage());
    assert_eq!(backup.next_volume().unwrap().unwrap().name, "b");
}

#[test]
fn an_unchanged_backup_downloads_neither_its_data_nor_its_cached_tree() {
    let entry = |name: Vec<u8>, kind, extended| {
        let attributes = InodeAttributes { extended, ..InodeAttributes::default() };
        ArchiveRecord::Entry(TreeEntry { name, kind, inode: 0, attributes })
    };
    let mut tree = vec![entry(Vec::new(), TreeEntryKind::Directory, Vec::new())];
    for (index, value) in noise(3 * MIB).chunks(4096).enumerate() {
        tree.push(entry(format!("{index:04}").into(), TreeEntryKind::Fifo, vec![("user.a".into(), value.to_vec())]));
    }
    tree.extend([ArchiveRecord::Up, ArchiveRecord::End]);

    let cluster = Cluster { lie: Some(tree), ..Cluster::new() };
    fs::write(cluster.path("b/large"), noise(3 * MIB)).unwrap();
    let store = FaultyStore::of(&cluster);
    let mib_up_and_down = || {
        let (_, report) = cluster.save(&store.open(None).with_cache(cluster.path("cache")));
        assert_eq!(report.problems(), [""; 0]);
        let counts = store.reset();
        [counts.n_uploaded / MIB, counts.n_downloaded / MIB]
    };
    assert_eq!([mib_up_and_down(), mib_up_and_down()], [[6, 0], [0, 0]]);

    for cached in fs::read_dir(cluster.path("cache")).unwrap() {
        fs::write(cached.unwrap().path(), "corrupt").unwrap();
    }
    assert_eq!([mib_up_and_down(), mib_up_and_down()], [[0, 3], [0, 0]]);
}
