//! Pushed blobs: what a namespace can and cannot get by them, and how long they stay.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use copepod_api::pushed_images::{PIECE_BYTES, PiecedBlob, PushInventory, PushedBlob};
use copepod_base::disk::{DiskFloor, DiskPolicy};
use copepod_oci::compress_piece;

use super::{ImageFixture, archive, write_layout_of};
use crate::{BlobPurpose, Digest, ImageError, ImageGcRequest, ImageRetention, PushLimits, PushedBlobs, StoredImage};

const HOUR: Duration = Duration::from_secs(3600);

fn node(limits: PushLimits) -> (ImageFixture, PushedBlobs) {
    let node = ImageFixture::new();
    let blobs = PushedBlobs::new(node.store.clone(), "n1", limits, ImageRetention::default());
    (node, blobs)
}

/// Sends what is missing in small chunks, and returns how many blobs that were.
fn push(from: &ImageFixture, image: &StoredImage, to: &PushedBlobs, namespace: &str) -> Result<usize, ImageError> {
    let mut n_sent = 0;
    for (blob, path) in from.store.files_of(image)? {
        let (bytes, mut next) = (fs::read(path).unwrap(), to.offset(namespace, &blob)?);
        n_sent += usize::from(next.is_some());
        while let Some(offset) = next {
            next =
                to.write(namespace, &blob, offset, &bytes[offset as usize..bytes.len().min(offset as usize + 700)])?;
        }
    }
    to.verify(namespace, &image.manifest)?;
    to.seal(namespace, &image.manifest).map(|_| n_sent)
}

#[test]
fn a_blob_goes_on_where_it_broke_off_and_is_verified() {
    let (node, blobs) = node(PushLimits::default());
    let blob = (Digest::of(b"abcdef"), 6);
    assert_eq!(blobs.write("a", &blob, 0, b"abc").unwrap(), Some(3));
    let blobs = PushedBlobs::new(node.store.clone(), "n1", PushLimits::default(), ImageRetention::default());
    assert_eq!(blobs.write("a", &blob, 0, b"abc").unwrap(), Some(3), "a chunk that is sent twice");
    assert!(blobs.write("a", &blob, 3, b"defg").unwrap_err().to_string().contains("larger than its declared size"));
    assert!(blobs.write("a", &blob, 3, b"xyz").unwrap_err().to_string().contains("digest mismatch"));
    assert_eq!(blobs.offset("a", &blob).unwrap(), Some(0));
    assert_eq!(blobs.write("a", &blob, 0, b"abcdef").unwrap(), None);
    assert!(blobs.write("../a", &blob, 0, b"abcdef").is_err());
}

#[test]
#[ignore = "needs root"]
fn a_namespace_has_only_the_layers_that_it_has_sent() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let first = laptop.image("app:1", &["file key secret", "file app 1"]);
    let second = laptop.image("app:2", &["file key secret", "file app 2"]);
    assert_eq!(push(&laptop, &first, &blobs, "a").unwrap(), 4);
    assert_eq!(push(&laptop, &second, &blobs, "a").unwrap(), 3, "the lower layer is there");
    assert_eq!(node.seen(&blobs.unpack("a", &first.manifest, "it").unwrap(), "c"), "app 1\nkey secret");
    assert!(node.store.list().unwrap().is_empty(), "no name leads to it");

    // Another namespace knows all digests.
    let secret = &first.layers[0];
    assert_eq!(blobs.offset("b", &(secret.blob.clone(), secret.size)).unwrap(), Some(0));
    assert!(blobs.unpack("b", &first.manifest, "it").is_err());
    assert!(blobs.read("b", &first.manifest, &secret.blob, 0, 10).is_err());
    assert!(blobs.read("a", &second.manifest, &first.layers[1].blob, 0, 10).is_err(), "a layer of another image");
    for (blob, path) in laptop.store.files_of(&first).unwrap().into_iter().filter(|(blob, _)| blob.0 != secret.blob) {
        blobs.write("b", &blob, 0, &fs::read(path).unwrap()).unwrap();
    }
    assert!(blobs.seal("b", &first.manifest).unwrap_err().to_string().contains("has not been uploaded"));

    // It says that its own layer unpacks to the other's, which is unpacked here already.
    write_layout_of(&laptop.path("forged"), "forged:1", &[archive("file x 1")], std::slice::from_ref(&secret.diff_id));
    let name = laptop.store.import(&laptop.path("forged"), None).unwrap().remove(0);
    let refusal = push(&laptop, &laptop.store.find(&name).unwrap().unwrap(), &blobs, "b").unwrap_err();
    assert!(refusal.to_string().contains("wrong uncompressed digest"), "{refusal}");
}

#[test]
fn an_image_for_another_architecture_is_not_sent() {
    let laptop = ImageFixture::new();
    let image = laptop.image("app:1", &["file a 1"]);
    let refusal = (*laptop.store).clone().for_architecture("s390x").files_of(&image).unwrap_err();
    assert!(refusal.to_string().ends_with("but the cluster is linux/s390x"), "{refusal}");
}

#[test]
fn what_a_namespace_pushes_is_bounded() {
    let (laptop, (_node, blobs)) =
        (ImageFixture::new(), node(PushLimits { bytes: 10_000, files: 5, unpacked_bytes: 100 }));
    let declared = [(Digest::of(b"1"), 6_000), (Digest::of(b"2"), 6_000)];
    assert!(blobs.offsets("a", &declared).unwrap_err().to_string().contains("this image adds"));
    assert_eq!(blobs.write("a", &(Digest::of(b"1"), 6_000), 0, b"x").unwrap(), Some(1));
    assert!(matches!(blobs.write("a", &(Digest::of(b"2"), 6_000), 0, b"x"), Err(ImageError::NoRoom(_))));
    let accepted = (0..9).filter(|n| blobs.write("b", &(Digest::of(&[*n]), 2), 0, b"x").is_ok());
    assert_eq!(accepted.count(), 5);
    let refusal = push(&laptop, &laptop.image("app:1", &["file a 1"]), &blobs, "c").unwrap_err();
    assert!(refusal.to_string().contains("unpacks to more"), "{refusal}");
}

#[test]
#[ignore = "needs root"]
fn a_pushed_image_outlives_a_full_disk_and_goes_an_hour_after_its_object() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let (kept, deleted) = (laptop.image("app:1", &["file a 1"]), laptop.image("app:2", &["file a 1", "file b 2"]));
    for image in [&kept, &deleted] {
        push(&laptop, image, &blobs, "a").unwrap();
        blobs.unpack("a", &image.manifest, "it").unwrap();
    }
    assert_eq!(node.store.collect_garbage().unwrap().layers, 0);
    let everything = ImageGcRequest { bytes: u64::MAX, ..ImageGcRequest::default() };
    assert_eq!(node.store.collect_unused(&everything).unwrap().layers, 2);

    let (needed, now) = ([("a".to_owned(), kept.manifest.clone())], Instant::now());
    blobs.sweep(&needed, now + HOUR / 2, HOUR).unwrap();
    assert!(blobs.is_sealed("a", &deleted.manifest));
    blobs.sweep(&needed, now + HOUR * 2, HOUR).unwrap();
    assert!(!blobs.is_sealed("a", &deleted.manifest));
    assert_eq!(fs::read_dir(node.path("images/pushed/n1/a")).unwrap().count(), 4);
    assert_eq!(node.seen(&blobs.unpack("a", &kept.manifest, "it").unwrap(), "c"), "a 1");
}

#[test]
#[ignore = "needs root"]
fn a_layer_that_the_disk_has_damaged_counts_as_missing() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let image = laptop.image("app:1", &["file a 1"]);
    push(&laptop, &image, &blobs, "a").unwrap();
    fs::write(node.path("images/pushed/n1/a").join(image.layers[0].blob.hex()), archive("file a 2")).unwrap();
    assert!(blobs.unpack("a", &image.manifest, "it").is_err());
    assert_eq!(push(&laptop, &image, &blobs, "a").unwrap(), 1);
    assert_eq!(node.seen(&blobs.unpack("a", &image.manifest, "it").unwrap(), "c"), "a 1");
}

#[test]
fn a_new_namespace_has_no_blob_of_a_former_one_of_its_name() {
    let laptop = ImageFixture::new();
    let (_node, blobs) = node(PushLimits::default());
    let former = laptop.image("app:1", &["file key secret"]);
    let copied = laptop.image("app:2", &["file app 2"]);
    blobs.admit("a", "first", &[]).unwrap();
    push(&laptop, &former, &blobs, "a").unwrap();
    blobs.admit("a", "first", &[]).unwrap();
    assert!(blobs.is_sealed("a", &former.manifest));

    // The new namespace has pushed this one to another node, which it came from.
    push(&laptop, &copied, &blobs, "a").unwrap();
    blobs.admit("a", "second", std::slice::from_ref(&copied.manifest)).unwrap();
    assert!(blobs.is_sealed("a", &copied.manifest));
    assert!(blobs.seal("a", &former.manifest).unwrap_err().to_string().contains("has not been uploaded"));
}

#[test]
#[ignore = "needs root"]
fn the_previous_release_of_a_pushed_image_stays_unpacked() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let mut images = Vec::new();
    for version in 1..=3 {
        let image = laptop.image("app:latest", &[&format!("file version {version}")]);
        push(&laptop, &image, &blobs, "a").unwrap();
        blobs.note_name("a", &image.manifest, "app:latest").unwrap();
        images.push(blobs.unpack("a", &image.manifest, "it").unwrap());

        let used_at = std::time::UNIX_EPOCH + HOUR * version;
        fs::File::open(node.store.blob_path(&image.manifest)).unwrap().set_modified(used_at).unwrap();
    }
    node.seen(&images[2], "c");

    let request = ImageGcRequest { bytes: u64::MAX, keeps_previous: true, ..ImageGcRequest::default() };
    node.store.collect_unused(&request).unwrap();

    let is_unpacked = |image: &StoredImage| node.store.layer_dir(&image.layers[0].diff_id).exists();
    assert_eq!(images.iter().map(is_unpacked).collect::<Vec<_>>(), [false, true, true]);
}

#[test]
fn a_disk_without_room_refuses_a_push_but_not_the_image_of_a_pod() {
    let node = ImageFixture::new();
    let disk = DiskPolicy { bytes: DiskFloor { amount: u64::MAX, ..DiskFloor::default() }, ..DiskPolicy::default() };
    let retention = ImageRetention { disk, ..ImageRetention::default() };
    let blobs = PushedBlobs::new(node.store.clone(), "n1", PushLimits::default(), retention);
    let blob = (Digest::of(b"abcdef"), 6);

    let refusal = blobs.offsets("a", std::slice::from_ref(&blob)).unwrap_err();
    assert!(refusal.to_string().contains("it needs 12 bytes"), "{refusal}");
    assert!(matches!(blobs.write("a", &blob, 0, b"abc"), Err(ImageError::NoRoom(_))));
    assert_eq!(blobs.offset("a", &blob).unwrap(), Some(0));

    fs::create_dir_all(node.store.layer_dir(&blob.0)).unwrap();
    let refusal = blobs.offsets("a", std::slice::from_ref(&blob)).unwrap_err();
    assert!(refusal.to_string().contains("it needs 6 bytes"), "the layer is unpacked already: {refusal}");

    assert_eq!(blobs.write_for(BlobPurpose::Run, "a", &blob, 0, b"abcdef").unwrap(), None);
}

/// Sends a blob in pieces of three bytes, the last one first.
fn send_pieces(blobs: &PushedBlobs, namespace: &str, content: &[u8]) -> PiecedBlob {
    let send = |piece| blobs.write_piece(namespace, &compress_piece(piece).unwrap()).unwrap().to_string();
    let mut pieces: Vec<String> = content.chunks(3).rev().map(send).collect();
    pieces.reverse();
    let blob = PushedBlob { digest: Digest::of(content).to_string(), size: content.len() as u64 };
    PiecedBlob { blob, pieces, inline: None }
}

#[test]
fn pieces_arrive_in_any_order_and_are_joined_once() {
    let (_node, blobs) = node(PushLimits::default());
    let contents: [&[u8]; 3] = [b"abcdefabcg", b"abcxyz", b""];
    let mut pieced = contents.map(|content| send_pieces(&blobs, "a", content));
    pieced[2].pieces.push(blobs.write_piece("a", &compress_piece(b"").unwrap()).unwrap().to_string());
    assert_eq!(blobs.inventory("a").unwrap().pieces.len(), 5);
    assert!(blobs.inventory("a").unwrap().pieces.contains(&Digest::of(b"xyz").to_string()));

    assert_eq!(blobs.inventory("b").unwrap(), PushInventory::default());
    assert!(matches!(blobs.join("b", &pieced), Err(ImageError::Missing(_))), "another namespace");

    // The start of the first blob has arrived as a chunk.
    blobs.write("a", &(Digest::of(contents[0]), 10), 0, b"abcd").unwrap();
    for _ in 0..2 {
        blobs.join("a", &pieced).unwrap();
        for content in contents {
            assert_eq!(blobs.offset("a", &(Digest::of(content), content.len() as u64)).unwrap(), None);
        }
        assert!(blobs.inventory("a").unwrap().pieces.is_empty());
    }
}

#[test]
fn a_sweep_keeps_the_empty_directory_of_a_push_that_has_begun() {
    let (node, blobs) = node(PushLimits::default());
    let dir = node.store.dir().join("pushed/n1/a");
    blobs.admit("a", "uid", &[]).unwrap();

    for _ in 0..2 {
        blobs.sweep(&[], Instant::now(), HOUR).unwrap();
        assert!(dir.exists());
    }

    // Without the record of the uid, the next step would remove the piece.
    blobs.write_piece("a", &compress_piece(b"one").unwrap()).unwrap();
    blobs.admit("a", "uid", &[]).unwrap();
    assert_eq!(blobs.inventory("a").unwrap().pieces.len(), 1);

    blobs.sweep(&[], Instant::now() + HOUR, HOUR).unwrap();
    assert!(!dir.exists());
}

#[test]
fn a_damaged_piece_is_requested_again_and_a_wrong_order_is_refused() {
    let (node, blobs) = node(PushLimits::default());
    let pieced = [send_pieces(&blobs, "a", b"abcdef")];
    fs::write(node.store.dir().join(format!("pushed/n1/a/piece.{}", Digest::of(b"def").hex())), "").unwrap();
    assert!(matches!(blobs.join("a", &pieced), Err(ImageError::Missing(_))));
    assert_eq!(blobs.inventory("a").unwrap().pieces, [Digest::of(b"abc").to_string()]);

    let mut swapped = send_pieces(&blobs, "b", b"abcdef");
    swapped.pieces.reverse();
    assert!(blobs.join("b", &[swapped]).unwrap_err().to_string().contains("digest mismatch"));

    send_pieces(&blobs, "a", b"abcdef");
    blobs.join("a", &pieced).unwrap();
    assert_eq!(blobs.offset("a", &(Digest::of(b"abcdef"), 6)).unwrap(), None);
}

#[test]
fn pieces_are_limited_and_are_removed_an_hour_after_the_last_one() {
    let (node, blobs) = node(PushLimits { bytes: 2 * PIECE_BYTES as u64, ..PushLimits::default() });
    let write = |content: &[u8]| blobs.write_piece("a", &compress_piece(content).unwrap());
    assert!(matches!(write(&vec![0; PIECE_BYTES + 1]), Err(ImageError::Malformed(_))));

    write(b"one").unwrap();
    let between = Instant::now();
    write(b"two").unwrap();
    assert!(matches!(write(b"three"), Err(ImageError::NoRoom(_))));

    blobs.sweep(&[], between + HOUR - Duration::from_nanos(1), HOUR).unwrap();
    assert_eq!(blobs.inventory("a").unwrap().pieces.len(), 2);

    let old = fs::File::open(node.store.dir().join(format!("pushed/n1/a/piece.{}", Digest::of(b"one").hex()))).unwrap();
    old.set_modified(std::time::SystemTime::now() - 13 * HOUR).unwrap();
    blobs.sweep(&[], between, HOUR).unwrap();
    assert_eq!(blobs.inventory("a").unwrap().pieces, [Digest::of(b"two").to_string()]);

    blobs.sweep(&[], Instant::now() + HOUR, HOUR).unwrap();
    assert!(blobs.inventory("a").unwrap().pieces.is_empty());
}

#[test]
#[ignore = "needs root"]
fn the_inventory_has_the_layers_of_sealed_images_which_are_not_read_again() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let first = laptop.image("app:1", &["file base 1", "file app 1"]);
    push(&laptop, &first, &blobs, "a").unwrap();

    let listed: BTreeSet<String> = blobs.inventory("a").unwrap().layers.into_iter().map(|it| it.diff_id).collect();
    assert_eq!(listed, first.layers.iter().map(|layer| layer.diff_id.to_string()).collect());
    assert!(blobs.inventory("b").unwrap().layers.is_empty());

    // Reading this layer would fail.
    let base = &first.layers[0];
    fs::write(node.store.dir().join("pushed/n1/a").join(base.blob.hex()), vec![0; base.size as usize]).unwrap();
    let second = laptop.image("app:2", &["file base 1", "file app 2"]);
    assert_eq!(push(&laptop, &second, &blobs, "a").unwrap(), 3);
}

#[test]
#[ignore = "needs root"]
fn a_removed_namespace_leaves_only_the_layers_of_others() {
    let (laptop, (node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let (kept, removed) = (laptop.image("app:1", &["file a 1"]), laptop.image("app:2", &["file a 1", "file b 2"]));
    for (namespace, image) in [("staging", &kept), ("preview", &removed)] {
        blobs.admit(namespace, "second", &[]).unwrap();
        push(&laptop, image, &blobs, namespace).unwrap();
        blobs.unpack(namespace, &image.manifest, "it").unwrap();
    }

    blobs.remove_namespace("preview", "first").unwrap();
    assert!(blobs.is_sealed("preview", &removed.manifest), "its successor has pushed");

    blobs.remove_namespace("preview", "second").unwrap();
    assert_eq!(fs::read_dir(node.path("images/pushed/n1/preview")).unwrap().count(), 0);
    let is_stored = |layer: &crate::Layer| {
        [node.store.blob_path(&layer.blob).exists(), node.store.layer_dir(&layer.diff_id).exists()]
    };
    assert_eq!(Vec::from_iter(removed.layers.iter().map(is_stored)), [[true; 2], [false; 2]]);
    assert!(blobs.is_sealed("staging", &kept.manifest));

    push(&laptop, &removed, &blobs, "preview").unwrap();
    blobs.remove_namespace("preview", "third").unwrap();
    assert!(!blobs.is_sealed("preview", &removed.manifest), "a successor that was never admitted is removed too");
}

#[test]
fn a_linked_image_belongs_to_its_new_namespace_and_outlives_the_source() {
    let (laptop, (_node, blobs)) = (ImageFixture::new(), node(PushLimits::default()));
    let [image, other] = ["1", "2"].map(|tag| laptop.image(&format!("app:{tag}"), &[&format!("file app {tag}")]));
    push(&laptop, &image, &blobs, "staging").unwrap();
    push(&laptop, &other, &blobs, "third").unwrap();

    assert!(blobs.link_image("shop", "staging", &other.manifest).is_err(), "an image of another namespace");
    for _ in 0..2 {
        assert_eq!(blobs.link_image("shop", "staging", &image.manifest).unwrap(), image.size());
    }

    for hours in [0, 2] {
        blobs.sweep(&[("shop".into(), image.manifest.clone())], Instant::now() + HOUR * hours, HOUR).unwrap();
    }
    assert!(blobs.is_sealed("shop", &image.manifest) && !blobs.is_sealed("staging", &image.manifest));
    blobs.verify("shop", &image.manifest).unwrap();
}
