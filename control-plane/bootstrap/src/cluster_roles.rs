//! The default RBAC roles: created with the cluster, and repaired whenever a server begins to lead.

use copepod_access::{
    CLUSTER_ROLES,
    default_roles::{self, DefaultRbacObject, RbacRepair},
};
use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, RequestTarget, User, k8s_openapi::api::rbac::v1::ClusterRole,
};
use copepod_store::View;

/// Earlier versions created this role. Kubernetes' metrics server brings one of the same name, and could not be
/// installed by a server-side apply.
const FORMER: &str = "system:aggregated-metrics-reader";

/// The requests that create or repair what `view` lacks, and that delete the role of earlier versions.
pub fn missing(view: &View, user: &User) -> Vec<Request> {
    let wanted = default_roles::all().into_iter().filter_map(|wanted| {
        let mend = default_roles::plan_repair(view, &wanted)?;
        Some(request(user, wanted, mend))
    });
    let former = view
        .object(&Key::new(CLUSTER_ROLES, "", FORMER))
        .filter(|role| crate::is_managed_only_by(role, &user.name))
        .map(|_| Request::delete::<ClusterRole>(user, "", FORMER, DeleteOptions::default()));
    wanted.chain(former).collect()
}

fn request(user: &User, wanted: DefaultRbacObject, mend: RbacRepair) -> Request {
    let action = match mend {
        RbacRepair::Create => RequestAction::Create { object: wanted.object },
        RbacRepair::Patch(patch) => RequestAction::Patch { patch: Patch::Merge(patch) },
    };
    Request::to(user, RequestTarget::of(wanted.key, "v1"), action)
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Timestamp, Txn};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_role_that_others_bring_goes_unless_they_have_brought_it() {
        let user = User::system("system:bootstrap");
        let goes = |managers: &[&str]| {
            let fields: Vec<Value> = managers.iter().map(|name| json!({"manager": name})).collect();
            let role = json!({"metadata": {"name": FORMER, "managedFields": fields}});
            let key = Key::new(CLUSTER_ROLES, "", FORMER);
            let op = Op::Put { key, body: EncodedObject::encode(&role), expect: Precondition::Any };
            let (view, _) = View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
            missing(&view, &user).iter().any(|request| matches!(request.action, RequestAction::Delete { .. }))
        };
        assert!(goes(&["system:bootstrap"]));
        assert!(!goes(&["system:bootstrap", "kubectl"]) && !goes(&[]));
        assert!(!missing(&View::default(), &user).iter().any(|request| request.target.name.contains("metrics")));
    }
}
