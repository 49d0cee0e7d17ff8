//! Backups of a pretended cluster, whose nodes are threads and whose volumes are directories named after their claims.

mod ahead;
mod faulty_store;
mod frequent;
mod images;
mod passwords;
mod s3;
mod s3_server;
mod single_files;
mod transfers;
mod untrusted_store;
mod writers;

use std::{
    cell::RefCell,
    fs,
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::{
    Resource, Timestamp, backups::ClaimSelector, resource::PERSISTENT_VOLUME_CLAIMS, time::SignedDuration,
};
use copepod_archive::{
    ArchiveRecord, ChunkContent, FileChunk, InodeAttributes, TreeEntry, TreeEntryKind, TreeExtractor, VolumeLink,
    VolumeOperation,
};
use serde_json::{Value, json};

use super::*;

struct Cluster {
    directory: tempfile::TempDir,
    id: &'static str,
    /// What the node of `a` says in place of its tree.
    lie: Option<Vec<ArchiveRecord>>,
    /// Plays the node of `a`, from its greeting on.
    node: Option<ahead::NodePlay>,
    /// Happens when the first volume is done.
    meanwhile: RefCell<Option<Box<dyn FnOnce()>>>,
    /// Besides the claims. The blobs of images are files named after their digests.
    objects: Vec<(Resource, Value)>,
    /// What its nodes were allowed for hooks.
    hook_limits: RefCell<Vec<u64>>,
}

impl Cluster {
    fn new() -> Cluster {
        let cluster = Cluster {
            directory: tempfile::tempdir().unwrap(),
            id: "c1",
            lie: None,
            node: None,
            meanwhile: RefCell::default(),
            objects: Vec::new(),
            hook_limits: RefCell::default(),
        };
        for claim in ["a", "b"] {
            fs::create_dir(cluster.path(claim)).unwrap();
            fs::write(cluster.path(claim).join("name"), format!("the secret of {claim}")).unwrap();
        }
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn repository(&self) -> BackupRepository {
        BackupRepository::open_or_create(Arc::new(DirectoryStore(self.path("repository"))), None).unwrap()
    }

    fn save(&self, repository: &BackupRepository) -> (String, BackupReport) {
        repository.save(self, &all(), "", false).unwrap()
    }

    fn largest_pack(&self) -> PathBuf {
        self.packs().into_iter().max_by_key(|pack| pack.metadata().unwrap().len()).unwrap()
    }

    fn packs(&self) -> Vec<PathBuf> {
        fs::read_dir(self.path("repository/packs")).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

fn linked() -> (VolumeLink, VolumeLink) {
    let (near, far) = UnixStream::pair().unwrap();
    (VolumeLink::new(near.try_clone().unwrap(), near), VolumeLink::new(far.try_clone().unwrap(), far))
}

impl ObjectSource for Cluster {
    fn objects(&self, resource: &Resource, _: Option<&str>) -> io::Result<Vec<Value>> {
        if *resource != PERSISTENT_VOLUME_CLAIMS {
            return Ok(self.objects.iter().filter(|(own, _)| own == resource).map(|(_, it)| it.clone()).collect());
        }
        let claim = |name: &str, phase: &str| {
            let metadata = json!({"namespace": "n", "name": name, "uid": name, "labels": {"app": name}});
            json!({"metadata": metadata, "status": {"phase": phase}})
        };
        Ok(vec![claim("a", "Bound"), claim("b", "Bound"), claim("new", "Pending")])
    }
}

impl BackupSource for Cluster {
    fn read_blob(&self, _: &SavedImage, digest: &str, offset: u64) -> io::Result<Vec<u8>> {
        let blob = fs::read(self.path(digest))?;
        Ok(blob.into_iter().skip(offset as usize).take(copepod_api::pushed_images::CHUNK_BYTES).collect())
    }

    fn write_state(&self, out: &mut dyn Write) -> io::Result<String> {
        out.write_all(b"the secret state").map(|()| self.id.to_owned())
    }

    fn open(&self, volume: &SavedVolume, operation: VolumeOperation) -> io::Result<VolumeLink> {
        let VolumeOperation::Save { deduplicates, hook_millis, .. } = operation else { panic!("{operation:?}") };
        self.hook_limits.borrow_mut().extend(hook_millis);
        let (root, lie) = (self.path(&volume.name), self.lie.clone().filter(|_| volume.name == "a"));
        if !root.exists() {
            return Err(io::Error::other("its node is away"));
        }
        let (near, mut far) = linked();
        let node = self.node.clone().filter(|_| volume.name == "a");
        std::thread::spawn(move || {
            if let Some(play) = node {
                return play(&root, &mut far);
            }
            let known = ahead::negotiate(&mut far, false)?;
            if deduplicates {
                // No file comes ahead of the tree.
                far.send(&ArchiveRecord::End)?;
            }
            let Some(lie) = lie else { return copepod_archive::send_tree(&root, &mut far, known, deduplicates) };
            lie.iter().try_for_each(|record| far.send(record))
        });
        Ok(near)
    }

    fn has_finished(&self, _: &SavedVolume) -> io::Result<()> {
        self.meanwhile.take().into_iter().for_each(|happen| happen());
        Ok(())
    }
}

fn all() -> BackupScope {
    BackupScope {
        volumes: ClaimSelector::parse("all", None).ok(),
        has_images: true,
        has_host_paths: true,
        hook_timeout: None,
    }
}

fn noise(n_bytes: usize) -> Vec<u8> {
    let mut bytes = vec![0; n_bytes];
    rand::Rng::fill_bytes(&mut <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(n_bytes as u64), &mut bytes);
    bytes
}

/// The state, and of each volume the checksums of its files or why there are none.
fn contents(backup: &mut dyn BackupReader) -> io::Result<Vec<String>> {
    let mut state = String::new();
    backup.state().read_to_string(&mut state)?;
    let mut found = vec![state];
    while let Some(volume) = backup.next_volume()? {
        let directory = tempfile::tempdir()?;
        found.push(match volume.failure {
            Some(why) => why,
            None => extract_volume(backup, directory.path()).map(|_| files(directory.path()))?,
        });
    }
    Ok(found)
}

fn files(directory: &Path) -> String {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    let files = files.map(|file| (file.file_name(), crc32c::crc32c(&fs::read(file.path()).unwrap())));
    format!("{:?}", files.collect::<std::collections::BTreeMap<_, _>>())
}

fn present(cluster: &Cluster) -> Vec<String> {
    vec!["the secret state".to_owned(), files(&cluster.path("a")), files(&cluster.path("b"))]
}

fn read(repository: &BackupRepository, id: &str) -> io::Result<Vec<String>> {
    contents(&mut *repository.reader(repository.manifest(id)?))
}

#[test]
fn a_stream_has_what_could_be_read_and_says_what_could_not() {
    let cluster = Cluster::new();
    let mut expected = present(&cluster);
    fs::remove_dir_all(cluster.path("a")).unwrap();
    expected[1] = "its node is away".to_owned();
    let mut stream = Vec::new();
    let report = save_to_stream(&cluster, &all(), &mut stream).unwrap();
    assert_eq!(
        (report.problems(), report.pending),
        (vec!["n/a was not saved: its node is away".to_owned()], vec!["n/new".to_owned()])
    );
    let read = |bytes: &[u8]| contents(&mut BackupStreamReader::new(&bytes[STREAM_BEGINNING.len()..])?);
    assert_eq!(read(&stream).unwrap(), expected);
    for length in (STREAM_BEGINNING.len()..stream.len()).rev().step_by(97) {
        assert!(read(&stream[..length]).unwrap_err().to_string().contains("cut off at offset"), "{length}");
    }
}

#[test]
fn the_second_backup_of_many_small_idle_files_stores_under_one_percent() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    for (name, bytes) in noise(1 << 20).chunks(1000).enumerate() {
        fs::write(cluster.path("a").join(name.to_string()), bytes).unwrap();
    }
    let [(first, one), (second, both)] = [(); 2].map(|()| {
        let id = cluster.save(&repository).0;
        (id, cluster.packs().iter().map(|pack| fs::metadata(pack).unwrap().len()).sum::<u64>())
    });
    assert!((both - one) * 100 < one, "{one} {both}");
    for id in [first, second] {
        assert_eq!(read(&repository, &id).unwrap(), present(&cluster));
    }
}

#[test]
fn claims_are_chosen_by_labels_name_and_namespace() {
    let cluster = Cluster::new();
    let chosen = |text: &str, namespace| {
        let scope = BackupScope { volumes: Some(ClaimSelector::parse(text, namespace).unwrap()), ..all() };
        let report = BackupReport::select(&cluster, &scope).unwrap();
        report.volumes.iter().map(|volume| volume.name.clone()).chain(report.problems()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!([chosen("all", Some("n")), chosen("app!=a", None), chosen("metadata.name=a", None)], ["a b", "b", "a"]);
    assert_eq!(chosen("app=a", Some("m")), "no claim matches metadata.namespace=m,app=a");
    assert!(ClaimSelector::parse("", None).is_err() && ClaimSelector::parse("a in", None).is_err());
}

#[test]
fn each_backup_stores_what_is_new_and_is_whole_without_the_others() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let (mut large, file) = (noise(8 << 20), cluster.path("a/large"));
    fs::write(&file, &large).unwrap();
    fs::write(cluster.path("a/copy"), &large).unwrap();
    let new_mib = |report: &BackupReport| report.volumes[0].n_new_bytes >> 20;
    let (before, (first, report)) = (present(&cluster), cluster.save(&repository));
    assert_eq!(new_mib(&report), 8);
    large[4 << 20] ^= 1;
    fs::write(&file, &large).unwrap();
    let (second, report) = cluster.save(&repository);
    assert!(new_mib(&report) < 2 && report.volumes[1].n_new_bytes == 0, "{report:?}");
    assert_eq!(read(&repository, &first).unwrap(), before);
    assert_eq!(repository.prune(&second, BackupRetention::last(1), Timestamp::now()).unwrap().n_backups, 1);
    assert_eq!(read(&repository, &second).unwrap(), present(&cluster));

    // A pack that is mostly unused is given up by the next backup but one.
    [file, cluster.path("a/copy")].iter().for_each(|file| fs::remove_file(file).unwrap());
    cluster.save(&repository);
    let (last, _) = cluster.save(&repository);
    assert_eq!(repository.prune(&last, BackupRetention::last(1), Timestamp::now()).unwrap().n_bytes >> 23, 1);
    assert_eq!(read(&repository, &last).unwrap(), present(&cluster));
}

#[test]
fn the_last_copy_of_a_volume_outlasts_backups_that_lack_it() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let (state_alone, _) = repository.save(&cluster, &BackupScope::default(), "", false).unwrap();
    let (before, [_, whole]) = (present(&cluster), [(); 2].map(|()| cluster.save(&repository).0));
    fs::remove_dir_all(cluster.path("a")).unwrap();
    let [_, last] = [(); 2].map(|()| cluster.save(&repository).0);
    repository.prune(&last, BackupRetention::last(1), Timestamp::now()).unwrap();
    assert_eq!(repository.ids().unwrap(), [state_alone, whole.clone(), last]);
    assert_eq!(read(&repository, &whole).unwrap(), before);
}

#[test]
fn pruning_spares_a_backup_that_is_being_written_unless_that_seems_abandoned() {
    for hours_later in [0, 7] {
        let cluster = Cluster::new();
        let repository = cluster.repository();
        let ((first, _), other) = (cluster.save(&repository), repository.clone());
        let now = Timestamp::now() + SignedDuration::from_hours(hours_later);
        let prune = move || {
            assert_eq!(other.prune(&first, BackupRetention::last(1), now).unwrap().is_put_off, hours_later == 0)
        };
        cluster.meanwhile.replace(Some(Box::new(prune)));
        match repository.save(&cluster, &all(), "", false) {
            Ok((id, _)) => assert!(hours_later == 0 && read(&repository, &id).unwrap() == present(&cluster)),
            Err(error) => assert!(hours_later == 7 && error.to_string().contains("abandoned"), "{error}"),
        }
    }
}

#[test]
fn damage_is_found_and_the_next_backup_does_without_what_is_damaged_or_gone() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let (id, _) = cluster.save(&repository);
    let next_is_whole = || {
        let (next, _) = cluster.save(&repository);
        assert_eq!(read(&repository, &next).unwrap(), present(&cluster));
        fs::remove_file(cluster.path("repository/backups").join(next)).unwrap();
    };
    for pack in cluster.packs() {
        let whole = fs::read(&pack).unwrap();
        let mut rotten = whole.clone();
        rotten[whole.len() / 2] ^= 1;
        for bytes in [&rotten[..], &whole[..whole.len() - 1]] {
            fs::write(&pack, bytes).unwrap();
            let error = read(&repository, &id).unwrap_err().to_string();
            assert!(error.contains(pack.file_name().unwrap().to_str().unwrap()), "{error}");
            next_is_whole();
        }
        fs::remove_file(&pack).unwrap();
        next_is_whole();
        fs::write(&pack, whole).unwrap();
    }
    let other = Cluster { id: "c2", ..Cluster::new() };
    assert!(
        repository
            .save(&other, &BackupScope::default(), "", false)
            .unwrap_err()
            .to_string()
            .contains("belongs to cluster c1")
    );
}

#[test]
fn a_node_cannot_name_the_data_of_another_volume() {
    let mut cluster = Cluster::new();
    let repository = cluster.repository();
    let (id, _) = cluster.save(&repository);
    let mut backup = repository.reader(repository.manifest(&id).unwrap());
    while backup.next_volume().unwrap().unwrap().name != "b" {}
    let [root, file, ArchiveRecord::Chunk(chunk)] = [(); 3].map(|()| backup.next_record().unwrap()) else { panic!() };
    let anywhere = copepod_archive::PackRange { pack: [0; 16], offset: 0, length: 30 };
    let with = |content| ArchiveRecord::Chunk(FileChunk { content, ..chunk.clone() });
    for reference in [with(ChunkContent::Known), with(ChunkContent::Stored(anywhere)), ArchiveRecord::Unchanged] {
        cluster.lie = Some(vec![root.clone(), file.clone(), reference, ArchiveRecord::Up, ArchiveRecord::End]);
        let (_, report) = cluster.save(&repository);
        assert!(report.volumes[0].failure.is_some() && report.volumes[1].failure.is_none(), "{report:?}");
    }
}

#[test]
fn a_node_that_cannot_write_says_why_and_keeps_its_files() {
    let mut cluster = Cluster::new();
    let entry = |name: &str, kind| {
        ArchiveRecord::Entry(TreeEntry { name: name.into(), kind, inode: 0, attributes: InodeAttributes::default() })
    };
    let tree = vec![
        entry("", TreeEntryKind::Directory),
        entry("x", TreeEntryKind::Fifo),
        ArchiveRecord::Up,
        ArchiveRecord::End,
    ];
    cluster.lie = Some(tree);
    let (repository, before) = (cluster.repository(), present(&cluster));
    let mut backup = repository.reader(repository.manifest(&cluster.save(&repository).0).unwrap());
    for (root, refusal) in [("b/name", Some("Not a directory")), ("a", None)] {
        let ((mut near, mut far), root) = (linked(), cluster.path(root));
        let room = copepod_archive::CopyDisk::dedicated(&cluster.path("a")).claim();
        let node = std::thread::spawn(move || {
            match copepod_archive::receive_tree(&mut far, &room, || TreeExtractor::begin(&root)) {
                Ok(extractor) => extractor.commit().map(drop),
                Err(error) => far.send(&ArchiveRecord::Failed(error.to_string())),
            }
        });
        backup.next_volume().unwrap();
        let sent = send_volume(&mut *backup, &mut near).err().map(|error| error.to_string());
        assert_eq!(sent.is_some(), refusal.is_some(), "{sent:?}");
        assert!(sent.unwrap_or_default().contains(refusal.unwrap_or_default()));
        // Without the end, all that was sent changes nothing.
        drop(near);
        drop(node.join().unwrap());
        assert_eq!(present(&cluster), before);
    }
}

#[test]
fn the_hooks_of_a_namespace_share_their_time() {
    let failure = "the pre hook of pod db failed: exit status 1";
    let spent = ArchiveRecord::Document(br#"{"millis": 3600000}"#.to_vec());
    let cluster = Cluster { lie: Some(vec![spent, ArchiveRecord::Failed(failure.to_owned())]), ..Cluster::new() };
    let scope = BackupScope { hook_timeout: Some(std::time::Duration::from_secs(600)), ..all() };
    let (_, report) = cluster.repository().save(&cluster, &scope, "", false).unwrap();
    assert_eq!(report.problems(), [format!("n/a was not saved: {failure}")]);
    assert_eq!(*cluster.hook_limits.borrow(), [600_000, 0]);
}

#[test]
fn a_volume_of_several_stretches_comes_back_also_after_one_that_was_left_halfway() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    let large = noise(20 << 20);
    for name in ["a/large", "b/large", "b/same"] {
        fs::write(cluster.path(name), &large).unwrap();
    }
    let mut backup = repository.reader(repository.manifest(&cluster.save(&repository).0).unwrap());
    backup.next_volume().unwrap();
    backup.next_record().unwrap();
    backup.next_volume().unwrap();
    let restored = tempfile::tempdir().unwrap();
    extract_volume(&mut *backup, restored.path()).unwrap();
    assert_eq!(files(restored.path()), files(&cluster.path("b")));
}
