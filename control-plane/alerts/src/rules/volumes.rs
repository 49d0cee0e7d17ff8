//! The symptoms of volumes whose data is at stake.

use copepod_api::{
    NodeReadiness, Object, Timestamp,
    persistent_volumes::PVC_PROTECTION_FINALIZER,
    resource::{NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS},
    volume_copies::UNUSED_COPIES_ANNOTATION,
    volume_state::VolumeMarks,
};
use copepod_controllers::storage::claim_users;
use copepod_diagnosis::{FindingSubject, deleted_claim_cure, node_without_volume, standby_problem};
use copepod_store::View;

use super::{AlertRule, Symptom};

pub fn symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, None);
    let of_claim = |claim: &Object| {
        [deleted_in_use(view, claim), held(view, claim).or_else(|| lost(view, claim)), standby_behind(claim, now)]
    };
    let of_claims = claims.flat_map(|claim| of_claim(claim)).flatten();
    of_claims.chain(view.objects(&NODES, None).filter_map(|node| unused_copies(node))).collect()
}

/// Pods that are on their way out, as with their namespace, do not count.
fn deleted_in_use(view: &View, claim: &Object) -> Option<Symptom> {
    let is_kept =
        claim.meta.is_terminating() && claim.meta.finalizers().iter().any(|it| it == PVC_PROTECTION_FINALIZER);
    let (namespace, name) = Some((claim.key.namespace(), claim.key.name())).filter(|_| is_kept)?;
    view.object(&copepod_api::Key::new(NAMESPACES, "", namespace)).filter(|home| !home.meta.is_terminating())?;
    let pod =
        claim_users::pods_of(view, namespace, name).find(|pod| pod.node.is_some() && !pod.meta.is_terminating())?;
    let message = format!("it was deleted, and goes away as soon as pod {} ends", pod.key.name());
    let cure = deleted_claim_cure(view, claim);
    Some(Symptom::new(AlertRule::CLAIM_DELETED_IN_USE, FindingSubject::of(claim), message, &cure))
}

fn held(view: &View, claim: &Object) -> Option<Symptom> {
    let volume = view.bound_volume(claim.key.namespace(), claim.key.name());
    let volume = volume.filter(|volume| VolumeMarks::of(volume).held.is_some())?;
    let message = VolumeMarks::of(&volume).pod_hold(claim.key.name())?;
    let cure = "no pod starts with it meanwhile; `copepod volume list` shows its copies";
    Some(Symptom::new(AlertRule::VOLUME_HELD, FindingSubject::of(claim), message, cure))
}

fn lost(view: &View, claim: &Object) -> Option<Symptom> {
    let message = format!("its volume is lost: the directory is missing on node {}", node_without_volume(view, claim)?);
    let cure = format!(
        "`copepod why pvc/{} -n {}` lists the commands that bring the data back",
        claim.key.name(),
        claim.key.namespace()
    );
    Some(Symptom::new(AlertRule::VOLUME_HELD, FindingSubject::of(claim), message, &cure))
}

fn standby_behind(claim: &Object, now: Timestamp) -> Option<Symptom> {
    let (message, cure) = standby_problem(claim, now)?;
    Some(Symptom::new(AlertRule::VOLUME_STANDBY_BEHIND, FindingSubject::of(claim), message, cure))
}

fn unused_copies(node: &Object) -> Option<Symptom> {
    let copies = node.meta.annotations.get(UNUSED_COPIES_ANNOTATION)?;
    let message = format!("it has copies of volumes that no PV uses: {copies}");
    if node.node_facts().health == NodeReadiness::Unknown {
        let name = node.key.name();
        let cure = format!(
            "the copies cannot be adopted or deleted while the node is not reporting; run `copepod why node/{name}`"
        );
        return Some(Symptom::new(AlertRule::VOLUME_COPY_UNUSED, FindingSubject::of(node), message, &cure));
    }

    let id = copies.split(' ').next()?;
    let cure = format!(
        "such a copy may have data that exists nowhere else. To look at it, give it to a new PVC with `copepod volume \
         adopt {id} --claim copy-{id}`; if you do not need its data, permanently delete it with `copepod volume \
         delete {id}`"
    );
    Some(Symptom::new(AlertRule::VOLUME_COPY_UNUSED, FindingSubject::of(node), message, &cure))
}
