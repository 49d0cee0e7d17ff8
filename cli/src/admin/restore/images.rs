//! Pushes the images of a backup again: those that the cluster has as objects and no node has any more, and those that
//! were deleted from a namespace which the user names.

use std::io::{self, Read};

use copepod_api::{
    Resource,
    backups::ClaimSelector,
    json::{has, text_at},
    pushed_images::{self, CHUNK_BYTES, PUSHED_IMAGES, PushedBlob, PushedImage, PushedImageSpec},
    releases::RELEASES,
    resource::PODS,
};
use copepod_backup::{BackupReader, ObjectSource, SavedImage, size_for_people};
use copepod_client::{
    deploy::image::upload::ImageUpload,
    error::{CliError, CliResult, ErrorContext},
};
use k8s_openapi::api::core::v1::Namespace;
use serde::Deserialize;
use serde_json::{Value, json};

use super::choice::OpenedBackup;
use crate::admin::backup::cluster::RemoteCluster;

pub(super) struct ImageRestore<'a> {
    pub cluster: &'a RemoteCluster,
    pub is_check: bool,
    /// The images to push even if the cluster has no object for them.
    pub wanted: &'a [SavedImage],
}

/// A PushedImage of the cluster.
struct ImageObject {
    namespace: String,
    name: String,
    spec: PushedImageSpec,
}

/// A saved state without its history: previous releases of projects, and the pods of earlier revisions.
struct CurrentWorkloads<'a>(&'a dyn ObjectSource);

impl ObjectSource for CurrentWorkloads<'_> {
    fn objects(&self, resource: &Resource, namespace: Option<&str>) -> io::Result<Vec<Value>> {
        let mut objects = self.0.objects(resource, namespace)?;
        objects
            .retain(|object| *resource != RELEASES && !(*resource == PODS && has(object, "metadata.ownerReferences")));
        Ok(objects)
    }
}

/// Returns the images that the saved workloads run, if the selector names whole namespaces. Of a file, this must be
/// read before the first volume.
pub(super) fn of_named_namespaces(backup: &mut OpenedBackup, selector: &ClaimSelector) -> Vec<SavedImage> {
    if !selector.names_namespaces() || !selector.takes_whole_namespaces() {
        return Vec::new();
    }

    let images = backup.state().and_then(|state| {
        let workloads = CurrentWorkloads(&state.objects);
        copepod_backup::images_in_use(&workloads, &|namespace| selector.covers(namespace)).context("the saved state")
    });
    images.unwrap_or_else(|error| {
        // The volumes do not need the state.
        eprintln!("warning: deleted images cannot be restored: {}", error.message);
        Vec::new()
    })
}

impl ImageRestore<'_> {
    /// For the namespaces that the selector covers. Returns how many of the cluster's images the backup has.
    pub fn restore_all(&self, reader: &mut dyn BackupReader, selector: &ClaimSelector) -> CliResult<usize> {
        let objects = self.objects().context("failed to list the pushed images")?;
        let needed = copepod_backup::images_in_use(self.cluster, &|namespace| selector.covers(namespace));
        let mut needed = needed.context("failed to list the pushed images")?;
        let (mut n_found, mut n_failed) = (0, 0);
        while let Some(image) = reader.next_image().context("failed to read the rest of the backup")? {
            let has_it = |it: &&ImageObject| it.namespace == image.namespace && it.spec.manifest == image.manifest;
            let deleted = self.deleted_tag(&image, &objects);
            let objects: Vec<&ImageObject> = objects.iter().filter(has_it).chain(&deleted).collect();
            if objects.is_empty() || image.failure.is_some() || !selector.covers(&image.namespace) {
                continue;
            }
            needed.retain(|other| !other.is_same_as(&image));
            n_found += 1;
            match self.restore(&image, &objects, &mut reader.image_content()) {
                Ok(outcome) => println!("{}: {outcome}", image.label()),
                Err(error) => {
                    eprintln!("{}: {error}", image.label());
                    n_failed += 1;
                }
            }
        }
        for image in needed.iter().filter(|image| !self.is_on_nodes(image, &image.object).unwrap_or(true)) {
            eprintln!("{}: no node has it, and neither has the backup; push it again", image.label());
            n_failed += 1;
        }

        let stored = self.cluster.objects(&PUSHED_IMAGES, None).context("failed to list the pinned images")?;
        let covered = stored.iter().filter(|object| selector.covers(text_at(object, "metadata.namespace")));
        let unkept: Vec<String> = covered.filter_map(unkept_pin).collect();
        if !unkept.is_empty() {
            eprintln!("warning: no node reports a copy of these pinned images, and backups contain only pushed ones:");
            unkept.iter().for_each(|image| eprintln!("  {image}"));
            eprintln!("Nodes pull them from their registries. If one was imported, import the same archive again,");
            eprintln!("or import a rebuilt image and release it with `copepod apply`.");
        }

        match n_failed {
            0 => Ok(n_found),
            n => Err(CliError::new(format!(
                "{} cannot be restored",
                copepod_client::output::counted::<usize>(n, "image")
            ))),
        }
    }

    fn objects(&self) -> io::Result<Vec<ImageObject>> {
        let mut objects = Vec::new();
        for object in self.cluster.objects(&PUSHED_IMAGES, None)? {
            let image = PushedImage { spec: PushedImageSpec::deserialize(&object["spec"])?, ..PushedImage::default() };
            if !image.is_pulled() {
                let namespace = text_at(&object, "metadata.namespace").to_owned();
                let name = text_at(&object, "metadata.name").to_owned();
                objects.push(ImageObject { namespace, name, spec: image.spec });
            }
        }
        Ok(objects)
    }

    /// Returns the object that a push of this image would create, if the image is wanted and its tag is free.
    fn deleted_tag(&self, image: &SavedImage, objects: &[ImageObject]) -> Option<ImageObject> {
        let tag = &self.wanted.iter().find(|wanted| wanted.is_same_as(image))?.image;
        let name = pushed_images::key_of(&image.namespace, tag)?.name().to_owned();
        if objects.iter().any(|object| object.namespace == image.namespace && object.name == name) {
            return None;
        }

        let spec = PushedImageSpec { image: tag.clone(), manifest: image.manifest.clone(), size: image.n_bytes() };
        Some(ImageObject { namespace: image.namespace.clone(), name, spec })
    }

    fn ensure_namespace(&self, name: &str) -> io::Result<()> {
        let namespaces = self.cluster.client.api::<Namespace>(None);
        if self.cluster.wait(namespaces.get(name))?.is_ok() {
            return Ok(());
        }

        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.cluster.wait(async { Ok(namespaces.create(&namespace, false).await??) })?;
        eprintln!("namespace/{name} created");
        Ok(())
    }

    fn is_on_nodes(&self, image: &SavedImage, object: &str) -> io::Result<bool> {
        let content = ImageUpload::of_object(&self.cluster.client, &image.namespace, object);
        match self.cluster.wait(content.read(&image.manifest, &image.manifest, 0))? {
            Ok(_) => Ok(true),
            Err(status) if status.code() == 404 => Ok(false),
            Err(status) => Err(io::Error::other(status.message().to_owned())),
        }
    }

    /// `objects` all have the image's content: a name, and its pins. Returns what was done.
    fn restore(&self, image: &SavedImage, objects: &[&ImageObject], content: &mut dyn Read) -> io::Result<String> {
        let mut lacking = Vec::new();
        for object in objects {
            if !self.is_on_nodes(image, &object.name)? {
                lacking.push(object);
            }
        }
        let size = size_for_people(image.n_bytes());
        if self.is_check {
            copepod_backup::check_image(image, content)?;
        }
        let upload =
            |object: &ImageObject| ImageUpload::of_object(&self.cluster.client, &object.namespace, &object.name);
        let Some(first) = lacking.first() else { return Ok("skipped: a node has it".to_owned()) };
        if self.is_check {
            return Ok(format!("{size}, would be restored"));
        }
        self.ensure_namespace(&image.namespace)?;
        let first = upload(first);
        let begun = self.cluster.wait(first.begin(&image.blobs))?;
        for (blob, offset) in image.blobs.iter().zip(begun.offsets) {
            self.send_blob(&first, blob, offset, content)?;
        }
        for object in lacking {
            // A commit names the manifest, and would undo a push that has come meanwhile.
            self.is_on_nodes(image, &object.name)?;
            self.cluster.wait(upload(object).commit(&object.spec.image, &image.manifest, &[], None))?;
        }
        Ok(format!("{size}, restored on node {}", begun.node))
    }

    /// Reads the whole blob from `content`, and sends what the node lacks. The node verifies it.
    fn send_blob(
        &self,
        upload: &ImageUpload<'_>,
        blob: &PushedBlob,
        mut wanted: Option<u64>,
        content: &mut dyn Read,
    ) -> io::Result<()> {
        let mut position = 0;
        loop {
            let start = wanted.unwrap_or(blob.size).min(blob.size);
            let skipped = start
                .checked_sub(position)
                .ok_or_else(|| io::Error::other("the receiving node has changed; run the command again"))?;
            io::copy(&mut (&mut *content).take(skipped), &mut io::sink())?;
            if wanted.is_none() {
                return Ok(());
            }
            let mut chunk = vec![0; (blob.size - start).min(CHUNK_BYTES as u64) as usize];
            content.read_exact(&mut chunk)?;
            position = start + chunk.len() as u64;
            wanted = self.cluster.wait(upload.send_chunk(blob, start, chunk.into()))?;
        }
    }
}

/// Describes the pulled or imported image that a PushedImage stands for, unless a Ready node keeps it.
fn unkept_pin(object: &Value) -> Option<String> {
    let image = PushedImage::deserialize(object).ok().filter(|image| image.is_pulled() && image.status.copies == 0)?;
    Some(format!("{}: {}", text_at(object, "metadata.namespace"), copepod_client::output::plain(&image.spec.image)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::unkept_pin;

    #[test]
    fn only_a_pinned_image_without_copies_is_reported() {
        let cases = [("web@sha256:1", 0, Some("shop: web@sha256:1")), ("web@sha256:1", 1, None), ("web:1", 0, None)];

        for (image, copies, expected) in cases {
            let object =
                json!({"metadata": {"namespace": "shop"}, "spec": {"image": image}, "status": {"copies": copies}});
            assert_eq!(unkept_pin(&object).as_deref(), expected);
        }
    }
}
