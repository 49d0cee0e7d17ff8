//! Stores that lose, corrupt or lock objects.

use super::{faulty_store::FaultyStore, s3_server::S3Server, *};

/// Lists the damaged copies as `ID:CLAIM`, as another process would find them.
fn damaged_copies(cluster: &Cluster) -> Vec<String> {
    let catalog = cluster.repository().catalog().unwrap();
    let copies = catalog.manifests.iter().flat_map(BackupManifest::copies).filter(|copy| copy.mark() == "damaged");
    copies.map(|copy| format!("{}:{}", copy.backup.id, copy.volume().name)).collect()
}

#[test]
fn whichever_object_is_lost_or_corrupt_one_of_two_full_backups_stays_readable() {
    let cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let ids = [(); 2].map(|()| store.open(None).save(&cluster, &all(), "", true).unwrap().0);
    let is_readable = || {
        let repository = BackupRepository::open(store.clone(), None).unwrap();
        ids.iter().any(|id| read(&repository, id).is_ok_and(|read| read == present(&cluster)))
    };

    let folders = ["", "keys", "backups", "packs"].map(|folder| cluster.path("repository").join(folder));
    let paths = folders.iter().flat_map(|folder| fs::read_dir(folder).unwrap()).map(|entry| entry.unwrap().path());
    for path in paths.filter(|path| path.is_file()).collect::<Vec<_>>() {
        let intact = fs::read(&path).unwrap();
        fs::write(&path, "corrupt").unwrap();
        assert!(is_readable(), "{path:?}");
        fs::remove_file(&path).unwrap();
        assert!(is_readable(), "{path:?}");
        fs::write(&path, intact).unwrap();
    }
}

#[test]
fn a_lost_key_header_is_reported_and_recreated() {
    let cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let (id, _) = cluster.save(&store.open(Some("p")));
    let path = cluster.path("repository/repository.json");
    let header = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();

    let repository = store.open(Some("p"));
    assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
    cluster.save(&repository);
    assert!(repository.damage().unwrap().unwrap().contains("repository.json was missing"));
    assert_eq!(fs::read(path).unwrap(), header);
}

#[test]
fn damage_that_anybody_notices_is_marked_until_the_pack_is_back_or_the_backup_is_gone() {
    for harm in ["delete", "truncate", "flip", "flip and verify"] {
        let cluster = Cluster::new();
        let repository = cluster.repository();
        fs::write(cluster.path("a/large"), noise(50_000)).unwrap();
        let (first, _) = cluster.save(&repository);
        let pack = cluster.largest_pack();
        let intact = fs::read(&pack).unwrap();
        let do_harm = || match harm {
            "delete" => fs::remove_file(&pack).unwrap(),
            "truncate" => fs::write(&pack, &intact[..100]).unwrap(),
            _ => fs::write(&pack, [&[!intact[0]], &intact[1..]].concat()).unwrap(),
        };

        do_harm();
        if harm == "flip and verify" {
            read(&repository, &first).unwrap_err();
        } else {
            assert_eq!(read(&repository, &cluster.save(&repository).0).unwrap(), present(&cluster));
        }
        assert_eq!(damaged_copies(&cluster), [format!("{first}:a")], "{harm}");
        assert!(repository.damage().unwrap().unwrap().contains(&first));

        fs::write(&pack, &intact).unwrap();
        assert_eq!(repository.damage().unwrap(), None);

        do_harm();
        repository.delete(&[first], Timestamp::now()).unwrap();
        assert_eq!(repository.damage().unwrap(), None);
        assert_eq!(FaultyStore::of(&cluster).n_bytes_in("damage"), 0);
    }
}

#[test]
fn a_claim_that_is_gone_keeps_only_its_own_data_also_across_a_lock() {
    let cluster = Cluster::new();
    let store = FaultyStore::of(&cluster);
    let repository = store.open(None);
    fs::write(cluster.path("b/large"), noise(1 << 20)).unwrap();
    let expected = present(&cluster)[..2].to_vec();

    store.state().delete_error = Some(io::ErrorKind::ResourceBusy);
    let (first, _) = cluster.save(&repository);
    fs::remove_file(cluster.path("a/name")).unwrap();
    fs::remove_file(cluster.path("b/large")).unwrap();
    let (last, _) = repository.save(&cluster, &all(), "", true).unwrap();
    let prune = || repository.prune(&last, BackupRetention::last(1), Timestamp::now());
    for _ in 0..2 {
        let summary = prune().unwrap();
        assert!(summary.n_backups == 0 && summary.lines()[1].contains("locked"), "{summary:?}");
        assert_eq!(repository.ids().unwrap().len(), 3);
    }
    store.state().delete_error = Some(io::ErrorKind::PermissionDenied);
    assert!(prune().unwrap_err().to_string().contains("--keep 0"));

    store.reset();
    assert_eq!([prune().unwrap().n_backups, prune().unwrap().n_backups], [1, 0]);
    let ids = repository.ids().unwrap();
    assert!(ids.len() == 2 && ids[0] > first, "{ids:?}");
    assert_eq!(read(&repository, &ids[0]).unwrap(), expected);
    assert!(store.n_bytes_in("packs") < 10_000);
}

#[test]
fn an_upload_that_a_locked_bucket_refuses_has_succeeded_if_the_object_has_its_bytes() {
    let server = S3Server::start();
    let store = server.store("bucket", "key");
    store.put("a", b"x".to_vec()).unwrap();

    server.fail("PUT", "", 2, 409, "ObjectLockedByBucketPolicy", "");
    store.put("a", b"x".to_vec()).unwrap();
    store.put("a", b"y".to_vec()).unwrap_err();
}

#[test]
fn a_lost_state_is_reported_with_the_newest_intact_one() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let ids = [(); 2].map(|()| cluster.save(&repository).0);
    let packs = || fs::read_dir(cluster.path("repository/packs")).unwrap().map(|entry| entry.unwrap().path());
    let earlier: Vec<_> = packs().collect();

    cluster.save(&repository);
    for pack in packs().filter(|pack| !earlier.contains(pack)) {
        fs::remove_file(pack).unwrap();
    }

    let catalog = repository.catalog().unwrap();
    assert!(catalog.state_damage(&catalog.manifests[0]).unwrap().ends_with(&format!("--id {}", ids[1])));
    assert_eq!(catalog.state_damage(&catalog.manifests[1]), None);
}

#[test]
fn a_header_of_a_newer_version_is_rejected_although_it_has_older_copies() {
    let cluster = Cluster::new();
    cluster.save(&cluster.repository());
    fs::write(cluster.path("repository/repository.json"), r#"{"version":2,"encryption":null}"#).unwrap();

    let opened = BackupRepository::open_or_create(FaultyStore::of(&cluster), None);
    assert!(opened.is_err_and(|error| error.to_string().contains("newer version")));
}
