//! Roots of containers: mounted, mounted again, left behind, cleaned away.

use std::{fs, os::unix::fs::MetadataExt};

use super::{ImageFixture, archive, gzip, write_layout_of};
use crate::{
    BuildContent, BuildSpec, Digest, ImageError, ImageRunConfig, Snapshotter, Store, store::garbage_collection::Lease,
};

#[test]
#[ignore = "needs root"]
fn a_built_image_can_be_mounted() {
    let world = ImageFixture::new();
    let source = world.path("source");
    fs::create_dir_all(source.join("etc")).unwrap();
    fs::write(source.join("etc/motd"), "hello").unwrap();
    std::os::unix::fs::symlink("motd", source.join("etc/link")).unwrap();
    fs::write(world.path("app"), "program").unwrap();
    let spec = BuildSpec {
        reference: "example.com/app:1".into(),
        contents: vec![
            BuildContent { source, target: "/".into() },
            BuildContent { source: world.path("app"), target: "/usr/bin/app".into() },
        ],
        config: ImageRunConfig {
            entrypoint: vec!["/usr/bin/app".into()],
            user: "7:8".into(),
            ..ImageRunConfig::default()
        },
        ..BuildSpec::default()
    };
    let image = world.store.build(&spec).unwrap();

    let seen = world.seen(&image, "c1");

    assert_eq!(seen, "etc/\netc/link -> motd\netc/motd hello\nusr/\nusr/bin/\nusr/bin/app program");
    assert_eq!(image.config.entrypoint, ["/usr/bin/app"]);
    assert_eq!(image.config.user, "7:8");
    assert_eq!(world.store.find(&"example.com/app:1".parse().unwrap()).unwrap(), Some(image.clone()));
    assert_eq!(world.store.build(&spec).unwrap().manifest, image.manifest, "the same files are the same image");
}

#[test]
#[ignore = "needs root"]
fn containers_share_layers_and_nothing_else() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);

    let first = world.containers.rootfs(&image.manifest, "first", None).unwrap();
    let second = world.containers.rootfs(&image.manifest, "second", None).unwrap();
    fs::write(first.join("a"), "changed").unwrap();
    fs::write(first.join("b"), "new").unwrap();

    assert_eq!(super::tree(&second), "a one");
    assert_eq!(world.store.entries("layers").unwrap().len(), 1);
}

#[test]
#[ignore = "needs root"]
fn what_stands_below_an_image_shows_where_the_image_has_nothing() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["dir etc | file etc/hosts own | file sys a"]);
    let below = world.path("below");
    fs::create_dir_all(below.join("etc")).unwrap();
    fs::create_dir_all(below.join("sys")).unwrap();
    for name in ["hosts", "hostname"] {
        fs::write(below.join("etc").join(name), "below").unwrap();
    }

    let root = world.containers.rootfs(&image.manifest, "c", Some(&below)).unwrap();

    assert_eq!(super::tree(&root), "etc/\netc/hostname below\netc/hosts own\nsys a");
    assert_eq!(world.seen(&image, "other"), "etc/\netc/hosts own\nsys a");
}

#[test]
#[ignore = "needs root"]
fn a_container_keeps_its_root_until_it_is_released() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);
    let root = world.containers.rootfs(&image.manifest, "c", None).unwrap();
    fs::write(root.join("b"), "written").unwrap();

    // The agent's next life.
    let store = Store::open(world.store.dir()).unwrap();
    let again = Snapshotter::new(store, world.path("containers")).unwrap();
    assert_eq!(again.rootfs(&image.manifest, "c", None).unwrap(), root);
    assert_eq!(super::tree(&root), "a one\nb written");

    again.release("c").unwrap();
    again.release("c").unwrap();
    assert!(!world.path("containers/c").exists());
    assert_eq!(world.seen(&image, "c"), "a one", "what a container wrote went with it");
}

#[test]
#[ignore = "needs root"]
fn upper_layers_hide_what_lower_ones_have() {
    let world = ImageFixture::new();
    let image = world.image(
        "app:1",
        &[
            "dir etc | file etc/a 1 | file etc/b 1 | dir var | file var/x 1 | dir opt | file opt/y 1 | file top 1",
            "gone etc/a | opaque var | file var/new 2 | gone opt | dir opt | file opt/z 2 | gone top",
        ],
    );
    assert_eq!(world.seen(&image, "c"), "etc/\netc/b 1\nopt/\nopt/z 2\nvar/\nvar/new 2");
}

#[test]
#[ignore = "needs root"]
fn a_whiteout_spares_what_its_own_layer_brings() {
    let world = ImageFixture::new();
    let image =
        world.image("app:1", &["dir d | file d/old 1 | file f 1", "dir d | file d/new 2 | gone d | file f 2 | gone f"]);
    assert_eq!(world.seen(&image, "c"), "d/\nd/new 2\nf 2");
}

#[test]
#[ignore = "needs root"]
fn owners_modes_times_links_and_nodes_are_kept() {
    let world = ImageFixture::new();
    let image =
        world.image("app:1", &["dir bin | suid bin/su 5 | hard bin/sudo bin/su | node null 1:3 | link sh bin/su"]);
    let root = world.containers.rootfs(&image.manifest, "c", None).unwrap();
    let su = fs::metadata(root.join("bin/su")).unwrap();
    assert_eq!((su.mode() & 0o7777, su.uid(), su.mtime()), (0o4755, 5, 1_700_000_000));
    assert_eq!(su.ino(), fs::metadata(root.join("bin/sudo")).unwrap().ino());
    assert_eq!(fs::metadata(root.join("bin")).unwrap().mtime(), 1_700_000_000);
    assert_eq!(super::tree(&root), "bin/\nbin/su\nbin/sudo\nnull device 1:3\nsh -> bin/su");
}

/// As Bazel writes layers, and people by hand.
#[test]
#[ignore = "needs root"]
fn directories_that_a_layer_does_not_name_stay_as_lower_layers_have_them() {
    let world = ImageFixture::new();
    let image = world.image(
        "app:1",
        &[
            "own tmp 1777 0 | own home 711 3 | own home/app 700 7 | own gone 700 7 | own opaque 700 7 | own opaque/in 700 7",
            "file tmp/x 1 | file home/app/bin/tool 2 | gone gone | opaque opaque",
            "file gone/new 3 | file tmp/y 1 | file opaque/in/x 3 | own named 700 9",
            "file named/x 4",
        ],
    );
    let root = world.containers.rootfs(&image.manifest, "c", None).unwrap();
    let said = |path: &str| {
        let metadata = fs::metadata(root.join(path)).unwrap();
        format!("{path} {:o} {}", metadata.mode() & 0o7777, metadata.uid())
    };
    let directories = ["tmp", "home", "home/app", "home/app/bin", "gone", "opaque", "opaque/in", "named"];
    assert_eq!(
        directories.map(said).join(", "),
        "tmp 1777 0, home 711 3, home/app 700 7, home/app/bin 755 0, gone 755 0, opaque 700 7, opaque/in 755 0, named 700 9"
    );
    assert_eq!(fs::metadata(root.join("home/app")).unwrap().mtime(), 1_700_000_000);
    assert_eq!(
        super::tree(&root),
        "gone/\ngone/new 3\nhome/\nhome/app/\nhome/app/bin/\nhome/app/bin/tool 2\nnamed/\nnamed/x 4\nopaque/\nopaque/in/\n\
         opaque/in/x 3\ntmp/\ntmp/x 1\ntmp/y 1"
    );
}

#[test]
#[ignore = "needs root"]
fn a_directory_is_kept_where_no_layer_names_the_one_around_it() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["own home/app 700 7", "file home/app/bin/tool 2"]);
    let app = fs::metadata(world.containers.rootfs(&image.manifest, "c", None).unwrap().join("home/app")).unwrap();
    assert_eq!((app.mode() & 0o7777, app.uid()), (0o700, 7));
}

#[test]
#[ignore = "needs root"]
fn a_directory_may_take_the_place_of_what_its_layer_takes_away_without_being_named() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["dir d | file d/old 1", "gone d | file d/new 2"]);
    assert_eq!(world.seen(&image, "c"), "d/\nd/new 2");
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_comes_twice_is_mounted_once() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a 1", "file b 1", "file a 1", ""]);
    assert_eq!(world.seen(&image, "c"), "a 1\nb 1");
}

#[test]
#[ignore = "needs root"]
fn an_image_without_layers_is_an_empty_root() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &[]);
    assert_eq!(world.seen(&image, "c"), "");
}

#[test]
#[ignore = "needs root"]
fn images_of_many_layers_are_mounted() {
    let world = ImageFixture::new();
    let layers: Vec<String> = (0..120).map(|n| format!("file f{n:03} {n} | file last {n}")).collect();
    let layers: Vec<&str> = layers.iter().map(String::as_str).collect();
    let image = world.image("app:1", &layers);
    let seen = world.seen(&image, "c");
    assert!(seen.contains("f000 0\n") && seen.ends_with("f119 119\nlast 119"), "{seen}");
}

#[test]
#[ignore = "needs root"]
fn layers_come_compressed_or_not() {
    let world = ImageFixture::new();
    let plain = archive("file a 1");
    let zstd = zstd::encode_all(&archive("file b 1")[..], 1).unwrap();
    let diff_ids = [Digest::of(&plain), Digest::of(&archive("file b 1"))];
    write_layout_of(&world.path("layout"), "app:1", &[gzip(&plain), zstd], &diff_ids);
    let reference = &world.store.import(&world.path("layout"), None).unwrap()[0];
    let image = world.store.find(reference).unwrap().unwrap();
    assert_eq!(world.seen(&image, "c"), "a 1\nb 1");
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_is_not_what_the_image_says_is_refused() {
    let world = ImageFixture::new();
    write_layout_of(&world.path("layout"), "app:1", &[archive("file a 1")], &[Digest::of(b"other")]);
    let reference = &world.store.import(&world.path("layout"), None).unwrap()[0];
    let image = world.store.find(reference).unwrap().unwrap();
    assert!(matches!(world.store.unpack(&image), Err(ImageError::Malformed(_))));
    assert_eq!(world.store.entries("layers").unwrap().len(), 0);
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_a_power_cut_may_have_damaged_is_unpacked_again() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);
    let layer = world.store.layer_dir(&image.layers[0].diff_id);
    world.store.unpack(&image).unwrap();
    world.store.sync().unwrap();
    assert!(!layer.join("unsynced").exists());

    fs::write(layer.join("diff/a"), "").unwrap();
    fs::write(layer.join("unsynced"), "an earlier life of the machine").unwrap();
    world.store.sync().unwrap();
    assert_eq!(world.seen(&image, "c"), "a one");
}

#[test]
fn ids_of_containers_are_no_paths() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);
    for id in ["", "..", "a/b", ".", ".x"] {
        assert!(
            matches!(world.containers.rootfs(&image.manifest, id, None), Err(ImageError::InvalidName(_))),
            "{id:?}"
        );
        assert!(matches!(world.containers.release(id), Err(ImageError::InvalidName(_))), "{id:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn what_a_machine_left_when_it_went_down_is_cleaned_away() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);
    let running = world.containers.rootfs(&image.manifest, "running", None).unwrap();
    let lost = world.containers.rootfs(&image.manifest, "lost", None).unwrap();
    fs::write(lost.join("b"), "written").unwrap();
    nix::mount::umount(&lost).unwrap();
    let hidden = world.containers.rootfs(&image.manifest, "hidden", None).unwrap();
    nix::mount::umount(&hidden).unwrap();
    let lost = world.path("containers/lost");
    let lease = Lease { boot: "an earlier one".into(), ..Lease::of(&world.store, &lost).unwrap().unwrap() };
    lease.write(&world.store).unwrap();

    world.containers.clean().unwrap();

    assert_eq!(world.containers.list().unwrap(), ["hidden", "running"], "another mount namespace may have the former");
    assert_eq!(super::tree(&running), "a one");
    assert_eq!(world.store.entries("leases").unwrap().len(), 2);
    assert_eq!(world.seen(&image, "lost"), "a one");
}

#[test]
#[ignore = "needs root"]
fn a_root_that_was_lost_without_notice_is_made_anew() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one"]);
    let root = world.containers.rootfs(&image.manifest, "c", None).unwrap();
    fs::write(root.join("b"), "written").unwrap();
    nix::mount::umount(&root).unwrap();
    assert_eq!(world.seen(&image, "c"), "a one");
}

#[test]
#[ignore = "needs root"]
fn a_mask_of_the_process_is_no_mask_of_the_image() {
    let world = ImageFixture::new();
    let empty = world.image("empty:1", &[]);
    let image = world.image("app:1", &["file a/b/c x"]);
    let mask = nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let roots =
        [&empty, &image].map(|image| world.containers.rootfs(&image.manifest, &image.id.hex()[..8], None).unwrap());
    nix::sys::stat::umask(mask);
    let mode = |path: &std::path::Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!(roots.clone().map(|root| mode(&root)), [0o755, 0o755]);
    assert_eq!((mode(&roots[1].join("a/b")), mode(&roots[1].join("a/b/c"))), (0o755, 0o644));
}

#[test]
#[ignore = "needs root"]
fn the_files_of_a_root_may_be_those_of_other_users() {
    let world = ImageFixture::new();
    let image = world.image("app:1", &["file a one", "file b two"]);
    let mut first = std::process::Command::new("unshare").args(["--user", "sleep", "60"]).spawn().unwrap();
    let place = |name: &str| format!("/proc/{}/{name}", first.id());
    let own = fs::read_link("/proc/self/ns/user").unwrap();
    while fs::read_link(place("ns/user")).unwrap() == own {
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    for map in ["uid_map", "gid_map"] {
        fs::write(place(map), "0 1900000000 65536").unwrap();
    }
    let users = crate::RootfsIdMapping { first: 1_900_000_000, namespace: place("ns/user").into() };
    let root = world.containers.rootfs_of(&image.manifest, "c", None, Some(&users)).unwrap();
    let owner = |path: &str| fs::metadata(root.join(path)).unwrap().uid();
    assert_eq!([owner(""), owner("a"), owner("b")], [users.first; 3]);
    assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "one");
    let plain = world.containers.rootfs(&image.manifest, "plain", None).unwrap();
    assert_eq!(fs::metadata(plain.join("a")).unwrap().uid(), 0, "on the disk they are everybody's");
    first.kill().unwrap();
    first.wait().unwrap();
}

#[test]
#[ignore = "needs root"]
fn layers_have_the_forms_that_containerd_accepts() {
    let world = ImageFixture::new();
    let upper = "own ./ 700 1000 | node gone 0:0 | file kept/../moved 3";
    let image = world.image("app:1", &["file gone 1 | file kept 2", upper]);
    assert_eq!(world.seen(&image, "c"), "kept 2\nmoved 3");
    let root = fs::metadata(world.containers.rootfs(&image.manifest, "c", None).unwrap()).unwrap();
    assert_eq!((root.mode() & 0o777, root.uid()), (0o755, 1000));

    let skippable = [0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
    let compressed = [&skippable[..], &zstd::encode_all(&b"content"[..], 1).unwrap()].concat();
    assert_eq!(std::io::read_to_string(copepod_oci::decompress(&compressed[..]).unwrap()).unwrap(), "content");
}
