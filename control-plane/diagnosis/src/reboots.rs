//! The reboot that a node is part of.

use copepod_api::{Key, Object, resource::NODES};
use copepod_controllers::{nodes::reboot, planned_outages::Maintenance};
use copepod_problems::{Cause, Finding, RebootRecord};
use copepod_store::View;

use crate::inquiry::Inquiry;

/// Replaces all other advice about a node for as long as its reboot goes as planned.
pub fn advice(inquiry: &Inquiry<'_>, name: &str) -> Option<String> {
    let node = inquiry.view.object(&Key::new(NODES, "", name))?;
    let maintenance = Maintenance::of(node, reboot::stored(inquiry.view).as_ref(), inquiry.now)?;
    maintenance.is_reboot.then(|| format!("wait until the reboot of {name} is finished"))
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
