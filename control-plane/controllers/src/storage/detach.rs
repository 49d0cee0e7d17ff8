//! Deletes the VolumeAttachments that a node does not need any more, and keeps `volumesAttached` in its status.
//!
//! A node names a volume in `volumesInUse` before it mounts it, and until it has unmounted it. Such a volume stays
//! attached however long the node is silent: it may be cut off and still be writing. Only a person can know otherwise,
//! and says so by the out-of-service taint, or by deleting the node.

use std::collections::BTreeSet;

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Timestamp, TypedObject, User,
    csi::{self, CSI_DRIVERS, CsiVolumeId, VOLUME_ATTACHMENTS},
    k8s_openapi::api::{
        core::v1::{AttachedVolume, Node, PersistentVolume},
        storage::v1::VolumeAttachment,
    },
    resource::{NODES, PODS},
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use super::{attach, claim_users};
use crate::{Controller, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "detach-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// The taint with which an administrator says that a node is switched off.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

fn mentions(node: &Object, word: &str) -> bool {
    std::str::from_utf8(&node.bytes()).is_ok_and(|text| text.contains(word))
}

pub(super) fn is_out_of_service(node: &Object) -> bool {
    let spec = mentions(node, OUT_OF_SERVICE).then(|| node.decoded::<Node>().ok()?.spec).flatten();
    spec.and_then(|spec| spec.taints).into_iter().flatten().any(|taint| taint.key == OUT_OF_SERVICE)
}

fn all(view: &View) -> Vec<Key> {
    let attached = view.list::<VolumeAttachment>(None).map(|it| Key::new(NODES, "", it.spec.node_name.as_str()));
    let listing = view.objects(&NODES, None).filter(|node| mentions(node, "\"volumesAttached\""));
    attached.chain(listing.map(|node| node.key.clone())).collect::<BTreeSet<Key>>().into_iter().collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, resource) = (&event.object, &event.object.key.resource);
    let node = if *resource == VOLUME_ATTACHMENTS {
        object.decoded::<VolumeAttachment>().ok().map(|attachment| attachment.spec.node_name)
    } else if view.count(&VOLUME_ATTACHMENTS) == 0 {
        None
    } else if *resource == PODS {
        let has_left = event.kind == WatchEventKind::Deleted || pods::has_ended(object);
        object.node.as_deref().filter(|_| has_left).map(str::to_owned)
    } else if *resource == CSI_DRIVERS {
        return all(view);
    } else {
        (*resource == NODES).then(|| object.key.name().to_owned())
    };
    node.map(|node| Key::new(NODES, "", node)).into_iter().collect()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let (mut plan, user, name) = (Plan::nothing(), User::system(attach::USER), key.name());
    let is_ours =
        |it: &TypedObject<VolumeAttachment>| it.spec.node_name == name && csi::is_attachment_name(it.key().name());
    let mut attachments: Vec<_> = view.list::<VolumeAttachment>(None).filter(is_ours).collect();
    attachments.retain(|attachment| !attachment.meta().is_terminating());
    let node = view.object(key);
    let status = match node.map(|node| node.decoded::<Node>()).transpose() {
        Ok(node) => node.and_then(|node| node.status).unwrap_or_default(),
        // It may say that a volume is in use.
        Err(error) => {
            plan.because(format!("no volume is detached: {error}"));
            return plan;
        }
    };
    let (mut wanted, mut in_use) = (BTreeSet::new(), BTreeSet::new());
    if let Some(node) = node.filter(|_| !attachments.is_empty()) {
        let volumes = view.pods_on(name).flat_map(|pod| claim_users::volumes_of(view, pod));
        wanted.extend(volumes.filter_map(|volume| Some(attach::attachable(view, &volume)?.attachment(name))));
        let named = status.volumes_in_use.iter().flatten().filter(|_| !is_out_of_service(node));
        in_use.extend(named.filter_map(|volume| Some(CsiVolumeId::of_unique_name(volume)?.attachment(name))));
    }
    let mut attached = Vec::new();
    for attachment in &attachments {
        let volume = attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default();
        match (wanted.contains(attachment.key()), in_use.contains(attachment.key())) {
            (false, false) => {
                plan.push(requests::delete(&user, attachment.object(), DeleteOptions::default()));
                continue;
            }
            (false, true) => plan.because(format!("volume {volume} stays attached until the node has unmounted it")),
            (true, _) => (),
        }
        let volume = view.get::<PersistentVolume>("", volume).filter(|_| attach::is_attached(attachment));
        let id = volume.and_then(|volume| Some(CsiVolumeId::of(&*csi::source(volume.spec.as_ref()?)?)));
        attached.extend(id.map(|id| AttachedVolume { name: id.unique_name(), device_path: String::new() }));
    }
    let is_listed = status.volumes_attached.unwrap_or_default() == attached;
    // With deletions it is written in any case: the plan is refused if the node has begun to use a volume meanwhile.
    if let Some(node) = node.filter(|_| !is_listed || !plan.requests.is_empty()) {
        let patch = json!({"status": {"volumesAttached": (!attached.is_empty()).then_some(attached)}});
        plan.push(requests::patch_status(&user, node, patch));
    }
    plan
}
