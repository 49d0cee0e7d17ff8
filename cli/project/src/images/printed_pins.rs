//! Decides which image pins in the output of `get -o yaml` are applied.
//!
//! If a user edits the tag of a pin, its digest would still select the old image. So a pin stays only if the stored
//! workload or a release has the same tag with the same digest. Otherwise the release pins the tag again.

use copepod_api::{
    images::{change_images, images_of},
    json::{find_mut, text_at},
    pulled_images::{TagRefresh, without_pin},
};
use serde_json::Value;

use crate::{
    Decided,
    facts::{ProjectFacts, together},
    manifest::ObjectManifest,
};

/// The kinds that a release pins. A ReplicaSet that lost its pins would no longer match its Deployment.
const PINNED_KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"];

/// Replaces the pins that the cluster does not know with their tags. With `--pull`, it replaces known pins too.
pub fn remove_unknown(manifests: &mut [ObjectManifest], refresh: TagRefresh, facts: &ProjectFacts) -> Decided<()> {
    let edit = |manifest: &mut ObjectManifest| {
        let mut workload = manifest.value();
        let pins = removable_pins(&workload);
        if pins.is_empty() {
            return Ok(());
        }

        let removed = if refresh == TagRefresh::All { pins } else { unknown_pins(manifest, pins, facts)? };
        remove_pins(&mut workload, &removed);
        Ok(manifest.set_value(&workload)?)
    };
    together(manifests.iter_mut().filter(|manifest| manifest.is_printed).map(edit)).map(drop)
}

/// Returns the pins that neither the stored workload nor a release in its namespace has.
fn unknown_pins(manifest: &ObjectManifest, mut pins: Vec<String>, facts: &ProjectFacts) -> Decided<Vec<String>> {
    let stored = match facts.objects.get(manifest.address())? {
        Ok(workload) => removable_pins(workload),
        // The write reports an invalid name or a missing permission, with its position in the file.
        Err(status) if [400, 403, 404].contains(&status.code()) => Vec::new(),
        Err(status) => return Err(status.into()),
    };
    pins.retain(|pin| !stored.contains(pin));
    if pins.is_empty() {
        return Ok(pins);
    }

    let histories = facts.histories(&manifest.namespace)?.into_iter().flat_map(|all| all.values());
    for release in histories.flat_map(|history| history.all()) {
        pins.retain(|pin| release.spec.images().all(|image| image != pin.as_str()));
    }
    Ok(pins)
}

/// Returns the pins of an object's pulled and pushed images, if a release would pin their tags again.
fn removable_pins(object: &Value) -> Vec<String> {
    if !PINNED_KINDS.contains(&text_at(object, "kind")) {
        return Vec::new();
    }

    images_of(object).filter(|image| without_pin(image) != *image).map(str::to_owned).collect()
}

fn remove_pins(workload: &mut Value, pins: &[String]) {
    for path in ["spec.template.spec", "spec.jobTemplate.spec.template.spec"] {
        change_images(find_mut(workload, path), |_, image| {
            pins.iter().any(|pin| pin == image).then(|| without_pin(image).to_owned())
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const WEB: &str = "web:latest--pinned@sha256:11";
    const PROXY: &str = "proxy:2--pinned@sha256:22";

    fn workload(kind: &str, first: &str, second: &str) -> Value {
        json!({"kind": kind, "spec": {"template": {"spec": {"containers": [{"image": first}, {"image": second}]}}}})
    }

    #[test]
    fn replica_sets_and_digests_that_a_user_wrote_are_left_alone() {
        assert!(removable_pins(&workload("ReplicaSet", WEB, PROXY)).is_empty());
        assert_eq!(removable_pins(&workload("Deployment", WEB, "proxy:2@sha256:22")), [WEB]);
    }

    #[test]
    fn the_pin_of_a_pushed_image_is_replaced_with_its_tag() {
        let pushed = "shop:2--0123456789ab@sha256:0123456789abcdef";
        let mut deployment = workload("Deployment", pushed, "proxy:2");

        let pins = removable_pins(&deployment);
        remove_pins(&mut deployment, &pins);

        assert_eq!(deployment, workload("Deployment", "shop:2", "proxy:2"));
    }

    #[test]
    fn removing_a_pin_keeps_the_pins_of_other_containers() {
        let mut deployment = workload("Deployment", WEB, PROXY);
        remove_pins(&mut deployment, &[PROXY.to_owned()]);
        assert_eq!(deployment, workload("Deployment", WEB, "proxy:2"));
    }
}
