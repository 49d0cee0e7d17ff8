//! Pins the pushed images of a workload to their digests when `copepod apply` applies it. So a new push changes the
//! template, and an earlier revision or a restart runs the code that it ran. A release comes with its pins.
//!
//! Field managers do not see pins: an apply is merged as if the stored workload had the images as they are written.

use copepod_api::{
    Patch, Request, RequestAction, StatusResult,
    compose::pod_template,
    images,
    pulled_images::without_pin,
    pushed_images::{self, PushedImage},
    request::TxnPurpose,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{KindEntry, json::find_mut, pod_specs::pod_spec_path, write_txn::WriteTxn};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, workload: &mut Value) -> StatusResult<()> {
    // Jobs and CronJobs are pinned only by releases, as the controllers of 0.2.0 would not keep their images.
    if applied_workload(write.entry, write.request).is_some() && write.entry.kind.group == "apps" {
        change_images(write.entry, workload, |image| pin(&txn.view, write.namespace(), image));
    } else if let Some(old) = write.old.filter(|_| write.is_of(&JOBS)) {
        // The template of a Job cannot change, whether or not it was pinned, and whatever was pushed since.
        let means_any_push = |image: &str| write.request.options.purpose.is_some() || without_pin(image) == image;
        change_images(write.entry, workload, |image| as_written_in(old, image).filter(|_| means_any_push(image)));
    }
    Ok(())
}

/// The stored workload as an apply is merged with it, if that differs.
pub(crate) fn before_apply(entry: &KindEntry, request: &Request, stored: Option<&Value>) -> Option<Value> {
    let stated = applied_workload(entry, request)?;
    let mut workload = stored?.clone();
    change_images(entry, &mut workload, |image| as_written_in(stated, image).or(Some(without_pin(image).to_owned())));
    Some(workload)
}

/// The reference by which a workload names this image, with whatever pin.
fn as_written_in(workload: &Value, image: &str) -> Option<String> {
    let images = images::images_of(workload);
    images.filter(|own| without_pin(own) == without_pin(image)).min_by_key(|own| *own != image).map(str::to_owned)
}

/// The manifest, if `copepod apply` applies a workload with its pod template.
fn applied_workload<'a>(entry: &KindEntry, request: &'a Request) -> Option<&'a Value> {
    let RequestAction::Patch { patch: Patch::Apply(stated) } = &request.action else { return None };
    let is_applied = matches!(request.options.purpose, Some(TxnPurpose::Apply(_)))
        && [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS].contains(&entry.kind.resource())
        && !pod_template(stated).is_null();
    is_applied.then_some(stated)
}

fn pin(view: &View, namespace: &str, image: &str) -> Option<String> {
    let pushed = PushedImage::of(view.object(&pushed_images::key_of(namespace, image)?)?);
    pushed_images::pinned(image, &pushed.spec.manifest).filter(|_| pushed.is_meant_by(image))
}

pub(super) fn change_images(entry: &KindEntry, workload: &mut Value, change: impl Fn(&str) -> Option<String>) {
    let Some(path) = pod_spec_path(&entry.kind.resource()) else { return };
    images::change_images(find_mut(workload, path), |_, image| change(image));
}
