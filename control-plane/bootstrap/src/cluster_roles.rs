//! The default RBAC roles: created with the cluster, and repaired whenever a server begins to lead.

use copepod_access::default_roles::{self, DefaultRbacObject, RbacRepair};
use copepod_api::{Patch, Request, RequestAction, RequestTarget, User};
use copepod_store::View;

/// The requests that create or repair what `view` lacks.
pub fn missing(view: &View, user: &User) -> Vec<Request> {
    let wanted = default_roles::all().into_iter().filter_map(|wanted| {
        let mend = default_roles::plan_repair(view, &wanted)?;
        Some(request(user, wanted, mend))
    });
    wanted.collect()
}

fn request(user: &User, wanted: DefaultRbacObject, mend: RbacRepair) -> Request {
    let action = match mend {
        RbacRepair::Create => RequestAction::Create { object: wanted.object },
        RbacRepair::Patch(patch) => RequestAction::Patch { patch: Patch::Merge(patch) },
    };
    Request::to(user, RequestTarget::of(wanted.key, "v1"), action)
}
