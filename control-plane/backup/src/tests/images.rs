//! Pushed images in backups.

use copepod_api::{
    pushed_images::{self, PUSHED_IMAGES},
    resource::{DEPLOYMENTS, PODS},
};

use super::*;

impl Cluster {
    fn add_blob(&self, bytes: &[u8]) -> Value {
        let digest = format!("sha256:{}", hex(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref()));
        fs::write(self.path(&digest), bytes).unwrap();
        json!({"digest": digest, "size": bytes.len()})
    }

    /// Returns the file of its own layer. All images share another one, of several chunks.
    pub fn push(&mut self, image: &str) -> PathBuf {
        self.push_with_base(image, &noise(5 << 20))
    }

    fn push_with_base(&mut self, image: &str, base: &[u8]) -> PathBuf {
        let (base, own) = (self.add_blob(base), self.add_blob(image.as_bytes()));
        let manifest = json!({"config": self.add_blob(b"{}"), "layers": [base, own]});
        let manifest = self.add_blob(manifest.to_string().as_bytes());
        let metadata = json!({"namespace": "n", "name": pushed_images::key_of("n", image).unwrap().name()});
        let spec = json!({"image": pushed_images::complete_name(image), "manifest": manifest["digest"]});
        self.objects.push((PUSHED_IMAGES, json!({"metadata": metadata, "spec": spec})));
        self.path(own["digest"].as_str().unwrap())
    }

    pub fn deploy(&mut self, image: &str) {
        let template = json!({"spec": {"containers": [{"image": image}]}});
        self.objects.push((DEPLOYMENTS, json!({"spec": {"replicas": 0, "template": template}})));
    }

    fn image_bytes(&self) -> u64 {
        fs::read_dir(self.path("repository/images")).unwrap().map(|it| it.unwrap().metadata().unwrap().len()).sum()
    }
}

/// Each image with whether it is whole.
pub fn images_of(backup: &mut dyn BackupReader) -> Vec<(String, bool)> {
    let mut found = Vec::new();
    while let Some(image) = backup.next_image().unwrap() {
        let is_whole = image.failure.is_none() && check_image(&image, &mut backup.image_content()).is_ok();
        found.push((image.image, is_whole));
    }
    found.sort();
    found
}

#[test]
fn images_in_use_are_stored_once_and_go_with_their_last_backup() {
    let mut cluster = Cluster::new();
    let [first, ..] = ["web:1", "unused:1", "done:1"].map(|image| cluster.push(image));
    cluster
        .objects
        .push((PODS, json!({"spec": {"containers": [{"image": "done:1"}]}, "status": {"phase": "Succeeded"}})));
    cluster.deploy("web:1");
    cluster.deploy("registry.example/pulled:1");
    let repository = cluster.repository();
    cluster.save(&repository);
    let n_bytes = cluster.image_bytes();

    // No node has it any more, and the next release shares its large layer.
    fs::remove_file(first).unwrap();
    cluster.push("web:2");
    cluster.deploy("web:2");
    let (id, report) = cluster.save(&repository);
    assert_eq!(report.problems(), [""; 0]);
    assert!(cluster.image_bytes() < n_bytes + 10_000);
    repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap();
    let mut backup = repository.reader(repository.manifest(&id).unwrap());
    assert_eq!(images_of(&mut *backup), [("web:1".to_owned(), true), ("web:2".to_owned(), true)]);

    cluster.objects.clear();
    let (id, _) = cluster.save(&repository);
    repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap();
    assert_eq!(cluster.image_bytes(), 0);
}

#[test]
fn an_image_that_a_node_gives_wrongly_fails_alone() {
    let mut cluster = Cluster::new();
    for image in ["bad:1", "good:1"] {
        cluster.deploy(image);
    }
    fs::write(cluster.push("bad:1"), "bad:2").unwrap();
    cluster.push("good:1");
    let (mut stream, repository) = (Vec::new(), cluster.repository());
    let of_stream = save_to_stream(&cluster, &all(), &mut stream).unwrap();
    let (id, of_repository) = cluster.save(&repository);
    let bad = of_stream.images.iter().find(|image| image.image == "bad:1").unwrap();
    let label = format!("image bad:1 of namespace n ({})", &bad.manifest[..19]);
    for report in [&of_stream, &of_repository] {
        assert!(matches!(&report.problems()[..], [only] if only.starts_with(&format!("{label} was not saved"))));
    }
    assert!(repository.manifest(&id).unwrap().images().any(|image| image.failure.is_some()));
    let stream = io::Cursor::new(stream.split_off(STREAM_BEGINNING.len()));
    let stream: Box<dyn BackupReader> = Box::new(BackupStreamReader::new(stream).unwrap());
    for mut backup in [stream, repository.reader(repository.manifest(&id).unwrap())] {
        assert_eq!(contents(&mut *backup).unwrap(), present(&cluster));
        assert_eq!(images_of(&mut *backup), [("bad:1".to_owned(), false), ("good:1".to_owned(), true)]);
    }
    let unmet = unmet_needs(&cluster, &of_repository.volumes[..1], &of_repository.images).unwrap();
    assert_eq!(unmet, ["the data of PVC n/b".to_owned(), format!("the pushed {label}")]);
}

#[test]
fn a_corrupt_layer_is_not_reused_through_its_upload_record() {
    // This layer is large enough for an upload record, and fits into a new repository's budget for verification.
    let base = noise(300 << 10);
    let mut cluster = Cluster::new();
    cluster.push_with_base("good:1", &base);
    fs::write(cluster.push_with_base("bad:1", &base), "bad:2").unwrap();
    cluster.deploy("good:1");
    cluster.deploy("bad:1");
    let repository = cluster.repository();
    cluster.save(&repository);
    assert_eq!(fs::read_dir(cluster.path("repository/uploads")).unwrap().count(), 1);

    for entry in fs::read_dir(cluster.path("repository/images")).unwrap() {
        let pack = entry.unwrap().path();
        let mut bytes = fs::read(&pack).unwrap();
        bytes[0] ^= 1;
        fs::write(pack, bytes).unwrap();
    }

    let (id, _) = cluster.save(&repository);
    let mut backup = repository.reader(repository.manifest(&id).unwrap());
    assert_eq!(images_of(&mut *backup), [("bad:1".to_owned(), false), ("good:1".to_owned(), true)]);
}

#[test]
fn an_image_that_can_no_longer_be_saved_keeps_its_earlier_backup() {
    let mut cluster = Cluster::new();
    let file = cluster.push("web:1");
    cluster.deploy("web:1");
    let repository = cluster.repository();
    let (with_image, _) = cluster.save(&repository);

    fs::remove_file(file).unwrap();
    let (id, report) = repository.save(&cluster, &all(), "", true).unwrap();
    assert_eq!(report.problems().len(), 1);

    repository.prune(&id, BackupRetention::last(1), Timestamp::now()).unwrap();
    assert_eq!(repository.ids().unwrap(), [with_image, id]);
}

#[test]
fn a_backup_has_neither_the_volumes_nor_the_images_of_a_preview() {
    let mut cluster = Cluster::new();
    cluster.push("web:1");
    cluster.deploy("web:1");
    let counts = |cluster: &Cluster| {
        let report = BackupReport::select(cluster, &all()).unwrap();
        [report.volumes.len(), report.images.len(), report.problems().len()]
    };
    assert_eq!(counts(&cluster), [2, 1, 0]);

    let metadata = json!({"name": "n", "labels": {copepod_api::previews::PARENT_LABEL: "staging"}});
    cluster.objects.push((copepod_api::resource::NAMESPACES, json!({"metadata": metadata})));
    assert_eq!(counts(&cluster), [0, 0, 0]);
}
