//! The servers of a cluster: their status, removal, and transfer of leadership.
//!
//! Every server reports its own status, so that those that answer can be listed even when there is no majority. Only
//! the leader makes changes. Another server answers with the leader's address, and the caller asks the leader
//! through a relay.

use axum::{
    extract::{Path, State},
    response::Response,
};
use copepod_api::{Gate, Status};
use copepod_replica::{MembershipChangeError, RaftMember};
use copepod_rpc::{answer, refusal};
use serde_json::{Value, json};

use super::{MembersApi, MembersApiState};

/// The status of this server, and the members that it knows.
pub(super) async fn server_status(State(context): MembersApiState) -> Response {
    let role = context.replica.role().borrow().clone();
    let members: Vec<Value> = context.replica.members().iter().map(member_to_json).collect();
    let stall = context.replica.progress().stall();
    let itself = json!({
        "name": context.name,
        "address": context.authority.server.address,
        "version": copepod_binaries::running_build().version,
        "revision": context.replica.view().revision().0,
        "leading": role.leading,
        "rehearsal": context.replica.view().is_rehearsal(),
        "stall": stall.map(|stall| json!({"name": stall.name(), "message": stall.to_string()})),
        "diskFull": context.replica.full_disk(),
        "leader": role.leader.as_ref().map(member_to_json),
        "members": members,
        "relays": Gate::ImpliedCapabilities.is_needed(),
    });
    answer(200, &itself)
}

/// Removes a server from the cluster. A leader that is to be removed hands over first, and the caller goes on with its
/// successor.
pub(super) async fn remove(State(context): MembersApiState, Path(name): Path<String>) -> Response {
    let member = match context.member_if_leading(&name) {
        Ok(member) => member,
        Err(response) => return *response,
    };
    if member.name == context.name && context.replica.members().iter().filter(|member| !member.learner).count() > 1 {
        context.replica.transfer_leadership(None).await;
        return context.redirect_to_leader();
    }
    changed(context.replica.remove_member(member.id).await)
}

/// Makes a server the leader.
pub(super) async fn transfer(State(context): MembersApiState, Path(name): Path<String>) -> Response {
    let member = match context.member_if_leading(&name) {
        Ok(member) => member,
        Err(response) => return *response,
    };
    if member.name == context.name {
        return answer(200, &json!({"leader": name}));
    }
    if member.learner {
        let why = format!("{name} is not a voter yet, so it cannot become the leader");
        return refusal(&Status::new(409, "Conflict", why));
    }
    context.replica.transfer_leadership(Some(member.id)).await;
    if context.replica.role().borrow().leading {
        let why = format!("{name} did not become the leader; check that it is reachable with `copepod server list`");
        return refusal(&Status::new(409, "Conflict", why));
    }
    answer(200, &json!({"leader": name}))
}

impl MembersApi {
    /// The member of that name if this server leads, or else the response to send.
    fn member_if_leading(&self, name: &str) -> Result<RaftMember, Box<Response>> {
        if !self.replica.role().borrow().leading {
            return Err(Box::new(self.redirect_to_leader()));
        }
        let members = self.replica.members();
        members.iter().find(|member| member.name == name).cloned().ok_or_else(|| {
            let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
            let why = format!("server {name:?} not found; the servers are {}", names.join(", "));
            Box::new(refusal(&Status::new(404, "NotFound", why)))
        })
    }

    /// The response that sends the caller to the leader, if that is known.
    fn redirect_to_leader(&self) -> Response {
        let leader = self.replica.role().borrow().leader.clone().filter(|leader| leader.name != self.name);
        answer(200, &json!({"elsewhere": leader.map(|leader| leader.address)}))
    }
}

fn changed(outcome: Result<(), MembershipChangeError>) -> Response {
    match outcome {
        Ok(()) => answer(200, &json!({})),
        Err(MembershipChangeError::NotLeader | MembershipChangeError::Busy | MembershipChangeError::Stopping) => {
            answer(200, &json!({"elsewhere": null}))
        }
        Err(MembershipChangeError::Unknown(_)) => answer(200, &json!({})),
        Err(error) => refusal(&Status::new(409, "Conflict", error.to_string())),
    }
}

fn member_to_json(member: &RaftMember) -> Value {
    json!({
        "id": member.id, "name": member.name, "address": member.address, "learner": member.learner,
    })
}
