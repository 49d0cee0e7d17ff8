//! Several writers share one repository, and act between the steps of each other.

use std::{ops::Range, sync::Mutex};

use super::*;

/// A directory in which something happens once, before a request such as `list backups`.
struct InterruptedStore {
    store: DirectoryStore,
    before: &'static str,
    n_skipped: Mutex<usize>,
    interruption: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl InterruptedStore {
    /// `n_skipped` such requests pass undisturbed.
    fn at(
        path: &Path,
        before: &'static str,
        n_skipped: usize,
        act: impl FnOnce() + Send + 'static,
    ) -> Arc<dyn BackupStore> {
        let (store, interruption) = (DirectoryStore(path.to_owned()), Mutex::new(Some(Box::new(act) as _)));
        Arc::new(InterruptedStore { store, before, n_skipped: n_skipped.into(), interruption })
    }

    fn pass(&self, request: &str, name: &str) -> &DirectoryStore {
        if format!("{request} {name}").starts_with(self.before) {
            let mut n_skipped = self.n_skipped.lock().unwrap();
            match n_skipped.checked_sub(1) {
                Some(n_left) => *n_skipped = n_left,
                None => self.interruption.lock().unwrap().take().into_iter().for_each(|act| act()),
            }
        }
        &self.store
    }
}

impl BackupStore for InterruptedStore {
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.pass("put", name).put(name, bytes)
    }

    fn put_if_absent(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.pass("put", name).put_if_absent(name, bytes)
    }

    fn get(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Vec<u8>> {
        self.pass("get", name).get(name, range)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        self.pass("list", folder).list(folder)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.pass("delete", name).delete(name)
    }
}

/// Saves the state of another `Cluster` with that id.
fn save_state(path: &Path, password: Option<&'static str>, id: &'static str) -> impl FnOnce() + Send + use<> {
    let store = Arc::new(DirectoryStore(path.to_owned()));
    move || {
        let repository = BackupRepository::open_or_create(store, password).unwrap();
        repository.save(&Cluster { id, ..Cluster::new() }, &BackupScope::default(), "", false).unwrap();
    }
}

#[test]
fn the_second_of_two_creators_uses_the_key_of_the_first() {
    for before in ["list backups", "put repository.json"] {
        let cluster = Cluster::new();
        let path = cluster.path("repository");
        let store = InterruptedStore::at(&path, before, 0, save_state(&path, Some("p"), "c1"));
        let repository = BackupRepository::open_or_create(store, Some("p")).unwrap();
        cluster.save(&repository);
        let catalog = repository.catalog().unwrap();
        assert_eq!((catalog.manifests.len(), catalog.damaged.len()), (2, 0), "{before}");
    }
}

#[test]
fn of_two_clusters_that_begin_at_once_one_gets_the_repository() {
    let cluster = Cluster::new();
    let path = cluster.path("repository");
    cluster.meanwhile.replace(Some(Box::new(save_state(&path, None, "c2"))));
    let error = cluster.repository().save(&cluster, &all(), "", false).unwrap_err();
    assert!(error.to_string().contains("belongs to cluster c2"), "{error}");
    assert_eq!(cluster.repository().ids().unwrap().len(), 1);
}

#[test]
fn no_manifest_is_written_after_its_key_or_a_pack_is_gone() {
    for (name, why) in [("repository.json", "replaced repository.json"), ("packs", "was deleted during")] {
        let cluster = Cluster::new();
        let (repository, path) = (cluster.repository(), cluster.path("repository").join(name));
        let harm = move || if path.is_dir() { fs::remove_dir_all(path) } else { fs::write(path, "{}") }.unwrap();
        cluster.meanwhile.replace(Some(Box::new(harm)));
        let error = repository.save(&cluster, &all(), "", false).unwrap_err();
        assert!(error.to_string().contains(why) && repository.ids().unwrap().is_empty(), "{error}");
    }
}

#[test]
fn a_new_backup_is_the_newest_even_after_one_from_the_future() {
    let cluster = Cluster::new();
    let repository = cluster.repository();
    cluster.save(&repository);
    let future = "20991231T235959.999Z-ffff".to_owned();
    fs::write(cluster.path("repository/backups").join(&future), "damaged").unwrap();
    let (id, _) = cluster.save(&repository);
    assert!(id.starts_with("21000101T000000.000Z-"), "{id}");

    // A damaged manifest stops retention until it is deleted.
    assert!(
        repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap_err().to_string().contains(&future)
    );
    repository.delete(&[future], Timestamp::now()).unwrap();
    repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap();
    assert_eq!(repository.ids().unwrap(), [id]);
}

#[test]
fn no_pack_goes_that_a_backup_took_over_from_a_manifest_that_a_second_prune_deleted() {
    let cluster = Cluster::new();
    let (repository, path) = (cluster.repository(), cluster.path("repository"));
    let (parent, _) = cluster.save(&repository);
    let (n_packs, root) = (cluster.packs().len(), path.clone());
    let meanwhile = move || {
        fs::write(root.join("running/20260101T000000.000Z-0000"), Timestamp::now().to_string()).unwrap();
        fs::remove_file(root.join("backups").join(parent)).unwrap();
    };
    // After the first look for running backups, and before the manifests are read.
    let pruner = BackupRepository::open(InterruptedStore::at(&path, "list backups", 1, meanwhile), None).unwrap();
    assert!(pruner.delete(&[], Timestamp::now()).unwrap().is_put_off);
    assert_eq!(cluster.packs().len(), n_packs);
}

#[test]
fn a_restored_cluster_prunes_only_its_own_backups() {
    let cluster = Cluster::new();
    let mut namespace = json!({"metadata": {"uid": "u"}});
    let original = cluster.repository().with_lineage(ClusterLineage::of(&namespace));
    ClusterLineage::branch(&mut namespace, Timestamp::now());
    let rehearsal = cluster.repository().with_lineage(ClusterLineage::of(&namespace));
    let [first, second, _, last] = [&original, &original, &rehearsal, &rehearsal].map(|it| cluster.save(it).0);
    assert!(
        rehearsal.prune(&last, BackupRetention::last(1), Timestamp::now()).unwrap().lines()[1]
            .starts_with("kept 2 backups")
    );
    assert_eq!(rehearsal.ids().unwrap(), [first, second, last]);
}
