//! Lets a VolumeAttributesClass go once no volume and no claim names it.

use copepod_api::{
    Key, Plan, Timestamp, User,
    csi::VOLUME_ATTRIBUTES_CLASSES,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::VAC_PROTECTION_FINALIZER,
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
};
use copepod_store::{View, WatchEvent};

use crate::{Controller, requests};

pub const CONTROLLER: Controller = Controller {
    name: "volumeattributesclass-protection-controller",
    wakes,
    all,
    reconcile,
    refused: crate::NO_REFUSAL_REPORT,
};

fn all(view: &View) -> Vec<Key> {
    let classes = view.objects(&VOLUME_ATTRIBUTES_CLASSES, None);
    classes.filter(|class| class.meta.is_terminating()).map(|class| class.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let concerned = [VOLUME_ATTRIBUTES_CLASSES, PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS];
    if concerned.contains(&event.object.key.resource) { all(view) } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(class) = view.object(key).filter(|class| class.meta.is_terminating()) else { return plan };
    if !class.meta.finalizers().iter().any(|held| held == VAC_PROTECTION_FINALIZER) {
        return plan;
    }
    let is_it = |name: &Option<String>| name.as_deref() == Some(key.name());
    let by_volume = |it: &PersistentVolume| it.spec.as_ref().is_some_and(|it| is_it(&it.volume_attributes_class_name));
    let by_claim = |claim: &PersistentVolumeClaim| {
        claim.spec.as_ref().is_some_and(|spec| is_it(&spec.volume_attributes_class_name))
            || claim.status.as_ref().is_some_and(|status| {
                is_it(&status.current_volume_attributes_class_name)
                    || status.modify_volume_status.iter().any(|it| is_it(&it.target_volume_attributes_class_name))
            })
    };
    let volume = view.list::<PersistentVolume>(None).find(|it| by_volume(it)).map(|it| it.key().clone());
    match volume.or_else(|| view.list(None).find(|it| by_claim(it)).map(|it| it.key().clone())) {
        Some(user) => plan.because(format!("{user} still uses the class")),
        None => {
            let user = User::system("system:controller:volumeattributesclass-protection-controller");
            plan.push(requests::remove_finalizer(&user, class, VAC_PROTECTION_FINALIZER));
        }
    }
    plan
}
