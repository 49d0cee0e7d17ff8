//! How much the records of releases store, and when it is deleted.

use copepod_api::{k8s_openapi::api::core::v1::ResourceQuota, releases::is_record};

use super::*;

/// Returns text that compresses no better than base64.
fn noise(mut state: u64, length: usize) -> String {
    let mut text = String::new();
    for _ in 0..length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        text.push(char::from(b'?' + (state >> 58) as u8));
    }
    text
}

/// Drafts a release that has the files both in its manifests and in its source, as a Compose project does.
fn draft(cluster: &Cluster, version: u32, files: &[String]) -> ReleaseDraft {
    let mut requests = vec![apply::<ConfigMap>("settings", json!({"data": {"v": version.to_string()}}))];
    for (index, file) in files.iter().enumerate() {
        requests.push(apply::<ConfigMap>(&format!("file-{index}"), json!({"data": {"content": file}})));
    }

    let source = json!({"trees": files});
    let order = ReleaseOrder { namespace: "default".into(), project: "shop".into(), source, ..ReleaseOrder::default() };
    ReleaseDraft::of_apply(&cluster.view, order, requests).unwrap()
}

fn release(cluster: &mut Cluster, version: u32, files: &[String]) {
    assert!(cluster.begin(draft(cluster, version, files)).unwrap());
}

fn stored_bytes(cluster: &Cluster) -> usize {
    cluster.view.objects(&SECRETS, None).filter(|it| is_record(&it.key)).map(|it| it.size()).sum()
}

fn delete_release(cluster: &mut Cluster, number: u64) {
    let mut request =
        Request::delete::<Pod>(&Cluster::admin(), "default", &format!("shop-{number}"), Default::default());
    request.target.resource = RELEASES;
    cluster.submit(&[request]);
    cluster.settle();
}

#[test]
fn unchanged_files_are_written_once_and_outlive_their_first_release() {
    let files = [1, 2, 3, 4].map(|seed| noise(seed, 100_000));
    let mut cluster = cluster();
    release(&mut cluster, 1, &files);
    let first = cluster.view.revision();

    for version in 2..=14 {
        release(&mut cluster, version, &files);
    }
    assert!(cluster.history().get(1).is_none());
    assert!((400_000..460_000).contains(&stored_bytes(&cluster)), "{} bytes", stored_bytes(&cluster));

    // Each write of a part would also stay in the event log and in the history.
    assert!(cluster.view.objects(&SECRETS, None).all(|part| part.revision <= first || part.size() < 4000));

    let content = copepod_releases::content(&cluster.view, cluster.history().live().unwrap()).unwrap();
    assert!(content.source == json!({"trees": files}));
}

#[test]
fn a_part_is_deleted_with_the_last_release_that_lists_it() {
    let mut cluster = cluster();
    for (version, seed) in [(1, 1), (2, 1), (3, 2)] {
        release(&mut cluster, version, &[noise(seed, 100_000)]);
    }

    for (number, n_files) in [(1, 2), (2, 1), (3, 0)] {
        delete_release(&mut cluster, number);
        assert_eq!(stored_bytes(&cluster) / 100_000, n_files, "after release {number}");
    }
    assert_eq!(stored_bytes(&cluster), 0);
}

#[test]
fn a_release_is_refused_if_its_shared_parts_were_deleted_meanwhile() {
    let files = [noise(1, 100_000)];
    let mut cluster = cluster();
    release(&mut cluster, 1, &files);
    let start = draft(&cluster, 2, &files).start(&cluster.view, &BTreeSet::new(), cluster.now).unwrap();

    delete_release(&mut cluster, 1);
    let outcome = transact(&cluster.view, &start.records, &mut TxnEnv { now: cluster.now, dice: &mut || 7 });
    assert_eq!(outcome.err().map(|refusal| refusal.code()), Some(404));
}

#[test]
fn a_rollback_stores_no_file_again_and_passes_a_full_quota() {
    let mut cluster = cluster();
    release(&mut cluster, 1, &[noise(1, 100_000)]);
    release(&mut cluster, 2, &[noise(2, 100_000)]);
    let hard = json!({"secrets": "0", "configmaps": "2", "count/releases.copepod.io": "2"});
    let quota =
        json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "full"}, "spec": {"hard": hard}});
    cluster.create::<ResourceQuota>("default", quota);
    cluster.settle();

    let before = stored_bytes(&cluster);
    cluster.roll_back();
    assert_eq!(cluster.versions(), "settings=1");
    assert!(stored_bytes(&cluster) < before + 5000);
}
