//! Decides who may run a command as another user than the container's.
//!
//! In Kubernetes, the permission to exec gives only the container's own user. Choosing the user therefore requires what
//! a new pod with that user would: the permission to create pods, and a pod that passes Pod Security. The agent enforces
//! `runAsNonRoot`, because only it can resolve a name. For the same reason, policies and webhooks for pods cannot judge
//! the user. Where one applies, only somebody who could delete it may choose the user.

use copepod_access::{AccessRequest, RequestAttributes, node_authorizer};
use copepod_api::{
    Key, Object, Status, StatusResult, Timestamp, User,
    compose::EXEC_AS_COMMAND,
    resource::{NAMESPACES, PODS},
};
use copepod_registry::{pod_guards, pod_security_violations};

use crate::{auth::authorization::Authorizer, tunnels::ExecQuery};

/// Refuses a command that specifies a user, or marks it as allowed. Other commands are not affected.
pub fn admit(authorizer: &Authorizer, user: &User, pod: &Object, query: &mut ExecQuery) -> StatusResult<()> {
    if query.command.first().is_none_or(|program| program != EXEC_AS_COMMAND) {
        return Ok(());
    }

    // A node relays the commands of its kubelet API with its own identity, which may create mirror pods.
    if node_authorizer::name(user).is_some() {
        let why = "the kubelet API cannot run a command as another user; use `copepod exec`";
        return Err(Status::forbidden(&PODS, pod.key.name(), why));
    }

    let namespace = pod.key.namespace();
    let creation = RequestAttributes { verb: "create", resource: "pods", namespace, ..RequestAttributes::default() };
    if !authorizer.decide(user, &AccessRequest::Object(creation)).is_allowed {
        let why = format!("running a command as another user requires the permission to create pods in {namespace}");
        return Err(Status::forbidden(&PODS, pod.key.name(), why));
    }

    let stored = authorizer.view().object(&Key::new(NAMESPACES, "", namespace));
    let stored = stored.ok_or_else(|| Status::not_found(&NAMESPACES, namespace))?;
    if let Some(violations) = pod_security_violations(stored.value(), &pod.to_value()) {
        let why = format!("commands cannot run as another user, because the pod violates Pod Security: {violations}");
        return Err(Status::forbidden(&PODS, pod.key.name(), why));
    }

    for guard in pod_guards(authorizer.view(), user, pod, Timestamp::now())? {
        let deletion = RequestAttributes {
            verb: "delete",
            group: &guard.resource.group,
            resource: &guard.resource.plural,
            name: guard.name(),
            ..RequestAttributes::default()
        };
        if !authorizer.decide(user, &AccessRequest::Object(deletion)).is_allowed {
            let why = format!(
                "the admission policy or webhook {} may restrict the pod's user, so only an administrator can choose \
                 another one",
                guard.name()
            );
            return Err(Status::forbidden(&PODS, pod.key.name(), why));
        }
    }

    query.may_switch_user = true;
    Ok(())
}
