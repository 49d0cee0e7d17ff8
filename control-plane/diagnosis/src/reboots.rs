//! The reboot that a node is part of.

use copepod_api::{Key, Object, resource::NODES};
use copepod_controllers::{nodes::reboot, planned_outages::Maintenance};
use copepod_problems::{Cause, Finding, RebootRecord};
use copepod_store::View;

use crate::inquiry::Inquiry;

/// Returns the advice about a silent node whose drain or reboot goes as planned. `if_lost` says how to give it up, which
/// may be the purpose of a drain.
pub fn advice(inquiry: &Inquiry<'_>, name: &str, if_lost: &str) -> Option<String> {
    let node = inquiry.view.object(&Key::new(NODES, "", name))?;
    match Maintenance::of(node, reboot::stored(inquiry.view).as_ref(), inquiry.now)? {
        Maintenance { is_reboot: true, .. } => Some(format!("wait until the reboot of {name} is finished")),
        Maintenance { may_be_off: true, .. } => {
            Some(format!("{name} is drained, so start it again when its maintenance is done; {if_lost}"))
        }
        _ => None,
    }
}

/// Reports a reboot that has stopped at the node, or that has not finished the node yet.
pub fn finding(view: &View, node: &Object) -> Option<Finding> {
    let record = RebootRecord::stored_in(view.object(&RebootRecord::key())?)?;
    let reboot = &record.reboot;
    let is_current = reboot.node() == node.key.name();

    if let Some((message, hint)) = reboot.failure() {
        return is_current.then(|| Finding::new(Cause::Condition, node, message).cure(hint));
    }

    let mut remaining = reboot.request.nodes.iter().skip(reboot.finished);
    let is_affected = is_current || reboot.outcome.is_none() && remaining.any(|name| name == node.key.name());
    record.progress().filter(|_| is_affected).map(|progress| Finding::new(Cause::Remark, node, progress))
}
