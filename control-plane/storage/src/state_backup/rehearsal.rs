//! Turns a restored state into that of a rehearsal: a copy that runs beside production and cannot act as it.
//!
//! The state only gets a mark, `View::is_rehearsal`. Whatever acts on the outside checks that mark: the CronJob controller,
//! alert delivery, ACME, admission of backup schedules, the gateway, and each node's network and volumes. So the guard also
//! covers objects that are created or changed during the rehearsal.

use copepod_api::{
    Key, Op, Timestamp,
    backups::{REHEARSAL_ANNOTATION, RESTORES_NAMESPACE},
    json::{set_field, text_at},
    resource::{CONFIG_MAPS, NAMESPACES, NODES, PODS},
};
use copepod_store::{TxnError, View};
use serde_json::json;

use crate::restored_state::{amended, delete, put};

pub(super) fn isolate(view: View, now: Timestamp) -> Result<View, TxnError> {
    // The rehearsal's nodes would otherwise set up routes and tunnels to production's nodes, and send traffic to its pods.
    let placed_pods = view.objects(&PODS, None).filter(|pod| pod.node.is_some());
    let mut ops: Vec<Op> = view.objects(&NODES, None).chain(placed_pods).map(|object| delete(object)).collect();

    ops.extend([mark(&view), rename(&view)].into_iter().flatten());
    let view = amended(view, ops)?;

    // The level is raised at once, so that no server that would ignore the mark can start with this state.
    let conversion = copepod_conversion::convert(&view, now, rand::random());
    amended(view, conversion.txn.ops)
}

fn mark(view: &View) -> Option<Op> {
    let namespace = view.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE))?;
    let mut value = namespace.value().clone();
    set_field(&mut value, ["metadata", "annotations", REHEARSAL_ANNOTATION], json!("true"));
    Some(put(namespace, &value))
}

/// Changes the cluster's name, which prompts, contexts and the console show.
fn rename(view: &View) -> Option<Op> {
    let stored = view.object(&Key::new(CONFIG_MAPS, "kube-public", "cluster-name"))?;
    let name = text_at(stored.value(), "data.name").trim_end_matches("-rehearsal");

    // A name has at most 63 characters.
    let mut value = stored.value().clone();
    set_field(&mut value, ["data", "name"], json!(format!("{name:.53}-rehearsal")));
    Some(put(stored, &value))
}
