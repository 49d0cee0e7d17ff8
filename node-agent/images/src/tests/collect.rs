//! What garbage collection keeps and what it takes.

use std::{
    fs::File,
    time::{Duration, SystemTime},
};

use copepod_interfaces::NeededImages;

use super::ImageFixture;
use crate::{Digest, ImageAccessPolicy, ImageGcRequest, StoredImage, store::garbage_collection::Lease};

#[test]
#[ignore = "needs root"]
fn what_is_named_or_mounted_stays() {
    let world = ImageFixture::new();
    let named = world.image("named:1", &["file shared 1", "file named 1"]);
    let mounted = world.image("mounted:1", &["file shared 1", "file mounted 1"]);
    let neither = world.image("neither:1", &["file shared 1", "file neither 1"]);
    world.seen(&mounted, "c");
    world.store.unpack(&neither).unwrap();
    world.store.unpack(&named).unwrap();
    for name in ["mounted:1", "neither:1"] {
        assert!(world.store.remove(&name.parse().unwrap()).unwrap());
        assert!(!world.store.remove(&name.parse().unwrap()).unwrap());
    }

    let collected = world.store.collect_garbage().unwrap();

    // One image loses manifest, configuration and its own layer; the other may have to be mounted again.
    assert_eq!((collected.blobs, collected.layers), (3, 1));
    assert_eq!(world.seen(&mounted, "again"), "mounted 1\nshared 1");
    world.containers.release("again").unwrap();
    assert_eq!(world.seen(&mounted, "c"), "mounted 1\nshared 1");
    assert_eq!(world.seen(&named, "d"), "named 1\nshared 1");

    world.containers.release("c").unwrap();
    assert_eq!(world.store.collect_garbage().unwrap().layers, 1);
    assert_eq!(world.store.collect_garbage().unwrap(), Default::default());
}

#[test]
#[ignore = "needs root"]
fn containers_of_a_deleted_agent_hold_nothing() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a 1"]);
    world.seen(&image, "c");
    world.store.remove(&"app:1".parse().unwrap()).unwrap();
    nix::mount::umount(&world.path("containers/c/rootfs")).unwrap();
    std::fs::remove_dir_all(world.path("containers")).unwrap();

    assert_eq!(world.store.collect_garbage().unwrap().layers, 1);
    assert_eq!(world.store.entries("leases").unwrap().len(), 0);
}

#[test]
#[ignore = "needs root"]
fn an_image_whose_name_means_another_one_stays_while_a_container_has_it() {
    let world = ImageFixture::new();
    let former = world.image("app:1", &["file a 1"]);
    world.seen(&former, "c");
    let newer = world.image("app:1", &["file a 2"]);
    world.store.collect_garbage().unwrap();

    assert_eq!(world.store.find(&"app:1".parse().unwrap()).unwrap(), Some(newer.clone()));
    let by_digest = former.repo_digest(&"app:1".parse().unwrap());
    assert_eq!(world.store.find(&by_digest).unwrap(), Some(former.clone()));
    world.containers.release("c").unwrap();
    assert_eq!(world.seen(&former, "c"), "a 1", "a container that is started again");

    world.containers.release("c").unwrap();
    world.store.collect_garbage().unwrap();
    assert_eq!(world.store.find(&by_digest).unwrap(), None);
    assert_eq!(world.seen(&newer, "c"), "a 2");
}

#[test]
fn a_name_that_comes_back_to_an_image_is_its_only_one() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a 1"]);
    world.image("app:1", &["file a 2"]);
    world.store.tag(&image, &"app:1".parse().unwrap()).unwrap();
    let names: Vec<String> = world.store.list().unwrap().into_iter().map(|listed| listed.reference).collect();
    assert_eq!(names.len(), 2, "{names:?}");
    assert!(!names.contains(&format!("docker.io/library/app@{}", image.manifest)), "{names:?}");
}

/// An image that came from a registry, and was used last so many hours ago.
fn fetched(world: &ImageFixture, name: &str, hours: u64) -> StoredImage {
    let image = world.image(name, &["file shared 1", &format!("file own {}", name.repeat(20_000))]);
    let reference = name.parse().unwrap();
    world.store.remove(&reference).unwrap();
    world.store.record_pulled(&reference, &image, None, &ImageAccessPolicy::default()).unwrap();
    let used = SystemTime::now() - Duration::from_secs(hours * 3600);
    File::open(world.store.blob_path(&image.manifest)).unwrap().set_modified(used).unwrap();
    image
}

fn names(world: &ImageFixture) -> String {
    let listed = world.store.list().unwrap().into_iter();
    listed.map(|one| one.reference.replace("docker.io/library/", "")).collect::<Vec<_>>().join(" ")
}

fn to_free(bytes: u64) -> ImageGcRequest {
    ImageGcRequest { bytes, keeps_previous: true, minimum_age: Duration::from_secs(120), ..ImageGcRequest::default() }
}

#[test]
#[ignore = "needs root"]
fn the_image_that_a_rollback_needs_stays() {
    let world = ImageFixture::new();
    for (name, hours) in [("app:1", 9), ("app:2", 5), ("other:1", 1)] {
        fetched(&world, name, hours);
    }
    world.seen(&fetched(&world, "app:3", 4), "c");

    world.store.collect_unused(&to_free(u64::MAX)).unwrap();
    assert_eq!(names(&world), "app:2 app:3");

    world.store.collect_unused(&ImageGcRequest { keeps_previous: false, ..to_free(u64::MAX) }).unwrap();
    assert_eq!(names(&world), "app:3");
}

#[test]
#[ignore = "needs root"]
fn what_nobody_uses_makes_room_the_longest_unused_first() {
    let world = ImageFixture::new();
    world.image("built:1", &["file built 1"]);
    let mounted = fetched(&world, "mounted:1", 9);
    world.seen(&mounted, "c");
    for (name, hours) in [("recent:1", 0), ("older:1", 5), ("old:1", 1)] {
        fetched(&world, name, hours);
    }
    assert_eq!(world.store.collect_unused(&to_free(0)).unwrap(), Default::default());

    // Each image has more than 50 kB.
    let collected = world.store.collect_unused(&to_free(50_000)).unwrap();
    assert!(collected.bytes >= 50_000, "{collected:?}");
    assert_eq!(names(&world), "built:1 mounted:1 old:1 recent:1");

    world.store.collect_unused(&to_free(u64::MAX)).unwrap();
    assert_eq!(names(&world), "built:1 mounted:1 recent:1");
    assert!(world.seen(&mounted, "d").ends_with("shared 1"));
}

#[test]
fn what_was_not_used_for_too_long_goes_from_an_empty_disk_too() {
    let world = ImageFixture::new();
    fetched(&world, "old:1", 30);
    fetched(&world, "newer:1", 2);
    world.store.collect_unused(&older_than_a_day()).unwrap();
    assert_eq!(names(&world), "newer:1");
}

fn older_than_a_day() -> ImageGcRequest {
    ImageGcRequest { maximum_age: Duration::from_secs(24 * 3600), ..to_free(0) }
}

#[test]
fn a_needed_image_stays_however_old_it_is_and_counts_as_unused() {
    let world = ImageFixture::new();
    let manifest = fetched(&world, "released:1", 30).manifest.to_string();
    let index = Digest::of(b"index");
    let of_index = StoredImage { index: Some(index.clone()), ..fetched(&world, "multi:1", 30) };
    let rights = ImageAccessPolicy::default();
    world.store.record_pulled(&"multi:1".parse().unwrap(), &of_index, None, &rights).unwrap();
    File::open(world.store.blob_path(&of_index.manifest)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    fetched(&world, "pod:1", 30);
    fetched(&world, "pod:2", 30);

    let needed = NeededImages::new([&*manifest, &index.to_string(), "pod:1"]);
    world.store.collect_unused(&ImageGcRequest { needed, bytes: u64::MAX, ..older_than_a_day() }).unwrap();
    assert_eq!(names(&world), "multi:1 pod:1 released:1");

    world.image("imported:1", &["file shared 1"]);
    let unused = world.store.unused_bytes().unwrap();
    assert!(unused > 0);
    assert_eq!(world.store.collect_unused(&to_free(u64::MAX)).unwrap().bytes, unused);
}

#[test]
fn an_image_whose_container_has_vanished_was_used_until_now() {
    let world = ImageFixture::new();
    let manifest = Some(fetched(&world, "app:1", 900).manifest);
    let lease = Lease { container: world.path("containers/gone"), layers: Vec::new(), manifest, boot: String::new() };
    lease.write(&world.store).unwrap();

    for _ in 0..2 {
        world.store.collect_unused(&older_than_a_day()).unwrap();
        assert_eq!(names(&world), "app:1");
    }
}
