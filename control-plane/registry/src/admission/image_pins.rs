//! Pins the pushed images of a workload to their digests when `copepod apply` applies it. So a new push changes the
//! template, and an earlier revision or a restart runs the code that it ran. A release comes with its pins.
//!
//! Field managers do not see pins: an apply is merged as if the stored workload had the images as they are written.
//! Admission plugins, policies and webhooks get an apply's pins inline, and `store` then moves them to annotations.

use copepod_api::{
    Patch, Request, RequestAction, StatusResult,
    compose::pod_template,
    images,
    json::text_at,
    pulled_images::without_pin,
    pushed_images::{self, PushedImage},
    request::TxnPurpose,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
    template_pins,
};
use copepod_store::View;
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{KindEntry, json::find_mut, pod_specs::pod_spec_path, write_txn::WriteTxn};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, workload: &mut Value) -> StatusResult<()> {
    // Jobs and CronJobs are pinned only by releases.
    let is_apply = matches!(write.request.options.purpose, Some(TxnPurpose::Apply(_)));
    if is_apply && applied_workload(write.entry, write.request).is_some() && write.entry.kind.group == "apps" {
        change_images(write.entry, workload, |image| pin(&txn.view, write.namespace(), image));
    } else if let Some(old) = write.old.filter(|_| write.is_of(&JOBS)) {
        // The template of a Job cannot change, whether or not it was pinned, and whatever was pushed since.
        let means_any_push = |image: &str| write.request.options.purpose.is_some() || without_pin(image) == image;
        change_images(write.entry, workload, |image| as_written_in(old, image).filter(|_| means_any_push(image)));
    }
    Ok(())
}

/// Moves the pins of a workload into annotations if Copepod writes it, or if somebody changes an image. Other writes leave
/// a stored inline pin alone, because their field manager would become the owner of its `image`.
pub(crate) fn store(write: &ObjectWrite<'_>, workload: &mut Value) {
    let is_immutable = write.old.is_some() && write.is_of(&JOBS);
    if !is_workload(write.entry) || is_immutable {
        return;
    }

    let changes_image = write.old.is_some_and(|old| written_images(old).ne(written_images(workload)));
    if (write.request.options.purpose.is_some() || changes_image)
        && let Some(template) = images::template_mut(workload)
    {
        template_pins::annotate(template);
    }
}

/// The stored workload as an apply is merged with it, if that differs.
pub(crate) fn before_apply(entry: &KindEntry, request: &Request, stored: Option<&Value>) -> Option<Value> {
    let stated = applied_workload(entry, request)?;
    let mut workload = stored?.clone();
    if entry.kind.resource() != JOBS {
        template_pins::inline(images::template_mut(&mut workload)?);
    }
    change_images(entry, &mut workload, |image| as_written_in(stated, image).or(Some(without_pin(image).to_owned())));
    Some(workload)
}

/// The reference by which a workload names this image, with whatever pin.
fn as_written_in(workload: &Value, image: &str) -> Option<String> {
    let same = written_images(workload).filter(|own| without_pin(own) == without_pin(image));
    same.min_by_key(|own| *own != image).map(str::to_owned)
}

fn written_images(workload: &Value) -> impl Iterator<Item = &str> {
    images::containers(workload).map(|container| text_at(container, "image"))
}

/// The manifest, if an apply or a rollback of Copepod applies a workload with its pod template.
fn applied_workload<'a>(entry: &KindEntry, request: &'a Request) -> Option<&'a Value> {
    let RequestAction::Patch { patch: Patch::Apply(stated) } = &request.action else { return None };
    let is_applied = request.options.purpose.is_some() && is_workload(entry) && !pod_template(stated).is_null();
    is_applied.then_some(stated)
}

fn is_workload(entry: &KindEntry) -> bool {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS].contains(&entry.kind.resource())
}

fn pin(view: &View, namespace: &str, image: &str) -> Option<String> {
    let pushed = PushedImage::of(view.object(&pushed_images::key_of(namespace, image)?)?);
    pushed_images::pinned(image, &pushed.spec.manifest).filter(|_| pushed.is_meant_by(image))
}

pub(super) fn change_images(entry: &KindEntry, workload: &mut Value, change: impl Fn(&str) -> Option<String>) {
    let Some(path) = pod_spec_path(&entry.kind.resource()) else { return };
    images::change_images(find_mut(workload, path), |_, image| change(image));
}
