//! Lists and exports parts of a saved volume.

use std::os::unix::fs::{FileExt, symlink};

use super::{faulty_store::FaultyStore, *};

fn select(repository: &BackupRepository, id: &str, names: &[&str]) -> Option<SelectedFiles> {
    let manifest = repository.manifest(id).unwrap();
    repository.select_files(manifest.copies().next().unwrap(), names).unwrap()
}

fn unpacked(files: SelectedFiles) -> tempfile::TempDir {
    let mut archive = Vec::new();
    files.write_tar(&mut archive).unwrap();

    let directory = tempfile::tempdir().unwrap();
    tar::Archive::new(&archive[..]).unpack(directory.path()).unwrap();
    directory
}

#[test]
fn a_list_has_the_entries_below_its_path() {
    let cluster = Cluster::new();
    fs::create_dir_all(cluster.path("a/d/e")).unwrap();
    for file in ["a/d/e/f", "a/d/g", "a/d.txt"] {
        fs::write(cluster.path(file), file).unwrap();
    }
    symlink("d", cluster.path("a/link")).unwrap();
    let repository = cluster.repository();
    let (id, _) = cluster.save(&repository);

    for (names, is_recursive, expected) in [
        (&[][..], false, Some("d d.txt link name")),
        (&["d"][..], false, Some("d/e d/g")),
        (&["d"][..], true, Some("d/e d/e/f d/g")),
        (&["d.txt"][..], false, Some("d.txt")),
        (&["link", "g"][..], false, None),
        (&["..", "b"][..], false, None),
        (&["z"][..], false, None),
    ] {
        let list = select(&repository, &id, names).map(|files| files.list(is_recursive).unwrap());
        let paths = list.map(|list| Vec::from_iter(list.items.into_iter().map(|file| file.path)).join(" "));
        assert_eq!(paths.as_deref(), expected, "{names:?}");
    }
}

#[test]
fn a_directory_is_exported_with_holes_long_names_and_links_to_files_outside_it() {
    let cluster = Cluster::new();
    fs::create_dir(cluster.path("a/part")).unwrap();
    fs::hard_link(cluster.path("a/name"), cluster.path("a/part/linked")).unwrap();
    symlink("linked", cluster.path("a/part/symlink")).unwrap();
    fs::write(cluster.path("a/part").join("long".repeat(50)), noise(9 << 20)).unwrap();
    fs::write(cluster.path("a/part/empty"), "").unwrap();
    let sparse = fs::File::create(cluster.path("a/part/sparse")).unwrap();
    sparse.set_len(2 << 20).unwrap();
    sparse.write_all_at(b"middle", 1 << 20).unwrap();
    let repository = cluster.repository();
    let (id, _) = cluster.save(&repository);

    let out = unpacked(select(&repository, &id, &["part"]).unwrap());
    assert_eq!(files(&out.path().join("part")), files(&cluster.path("a/part")));
    assert!(out.path().join("part/symlink").is_symlink());
    assert!(!out.path().join("name").exists());
}

#[test]
fn one_file_costs_little_more_than_its_size_and_damage_fails_its_export() {
    const SIZE: usize = 100_000;

    let cluster = Cluster::new();
    for index in 0..20 {
        fs::write(cluster.path(&format!("a/{index}")), noise(SIZE + index)).unwrap();
    }
    let store = FaultyStore::of(&cluster);
    let repository = store.open(None);
    let (id, _) = cluster.save(&repository);

    store.reset();
    let out = unpacked(select(&repository, &id, &["7"]).unwrap());
    assert!(fs::read(out.path().join("7")).unwrap() == noise(SIZE + 7));
    assert!(store.reset().n_downloaded < SIZE + SIZE / 10);

    let pack = cluster.largest_pack();
    fs::write(&pack, vec![0; pack.metadata().unwrap().len() as usize]).unwrap();
    let mut archive = Vec::new();
    assert!(select(&repository, &id, &["7"]).unwrap().write_tar(&mut archive).is_err());
    assert!(!archive.ends_with(&[0; 1024]), "a failed archive has no end marker");
}
