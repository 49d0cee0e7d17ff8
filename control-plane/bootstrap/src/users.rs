//! The definitions of Users and Revocations. Every cluster has them.

use copepod_api::json::set_field;
use copepod_apiserver::{REVOCATIONS, USERS};
use serde_json::{Value, json};

use crate::crd_parts::{column, crd};

/// Devices and invitations of one user. Each request of the user looks at the whole object.
const CREDENTIALS_MAX: usize = 100;

fn text(description: &str) -> Value {
    json!({"type": "string", "maxLength": 1024, "description": description})
}

pub(super) fn user_definition(name: &str) -> Value {
    let time = |description: &str| json!({"type": "string", "format": "date-time", "description": description});
    let credential = json!({
        "type": "object", "required": ["hash"],
        "properties": {
            "hash": text("The SHA-256 of the token or invitation."),
            "invitation": {"type": "boolean", "description": "Whether this is an invitation that has not been used."},
            "device": text("Where the token is kept."),
            "namespace": text("The default namespace after logging in."),
            "expires": time("When the credential expires. Default: never."),
        },
    });
    let group = json!({
        "type": "string", "minLength": 1, "maxLength": 253,
        "x-kubernetes-validations": [{"rule": "!self.startsWith('system:')", "message": "groups that start with system: are reserved; bind a role instead"}],
    });
    let spec = json!({"type": "object", "properties": {
        "groups": {"type": "array", "maxItems": 100, "items": group, "description": "The user's groups for RBAC."},
        "expires": time("When all tokens and invitations of the user stop working. Default: never."),
        "credentials": {"type": "object", "maxProperties": CREDENTIALS_MAX, "additionalProperties": credential, "description": "Tokens and invitations, by ID."},
    }});
    let last_used = json!({"type": "object", "additionalProperties": time("Accurate to ten minutes."), "description": "When each token was last used, by ID."});
    let schema = json!({
        "type": "object", "description": "User is a person or CI job with tokens. Manage it with `copepod user`.",
        "properties": {"spec": spec, "status": {"type": "object", "properties": {"lastUsed": last_used}}},
    });
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema},
    });
    crd(name, &USERS, "User", "Cluster", version)
}

pub(super) fn revocation_definition(name: &str) -> Value {
    let mut user = text("Denies every credential with this user name.");
    set_field(&mut user, ["minLength"], json!(1));
    set_field(
        &mut user,
        ["x-kubernetes-validations"],
        json!([
            {"rule": "self != 'admin'", "message": "would lock out every administrator; use `copepod revoke --admin`"},
            {"rule": "!self.startsWith('system:') || self.startsWith('system:node:') || self.startsWith('system:serviceaccount:') || self.startsWith('system:bootstrap:')",
             "message": "the cluster needs this user; to remove a server, use `copepod server remove`"},
        ]),
    );
    let spec = json!({
        "type": "object", "minProperties": 1, "maxProperties": 1,
        "properties": {
            "user": user,
            "publicKey": {"type": "string", "pattern": "^[0-9a-f]{64}$", "description": "Denies the client certificates whose SubjectPublicKeyInfo has this SHA-256."},
            "adminKubeconfigs": {"type": "boolean", "enum": [true], "description": "Denies every admin.kubeconfig that is older than this object."},
        },
    });
    let schema = json!({
        "type": "object", "required": ["spec"], "properties": {"spec": spec},
        "description": "Revocation denies credentials for as long as it exists. Create it with `copepod revoke`.",
    });
    let version = json!({
        "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
        "additionalPrinterColumns": [
            column("User", "string", ".spec.user", "The user that is denied"),
            column("Public key", "string", ".spec.publicKey", "The key that is denied"),
            column("Admin", "boolean", ".spec.adminKubeconfigs", "Whether every older admin.kubeconfig is denied"),
            column("Age", "date", ".metadata.creationTimestamp", "Time since creation"),
        ],
    });
    crd(name, &REVOCATIONS, "Revocation", "Cluster", version)
}
