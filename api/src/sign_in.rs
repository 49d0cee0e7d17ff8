//! What a server tells clients about signing in at an OIDC provider.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const DEVICE_CODE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// An entry of `issuers` in `/copepod/v1/login`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SignInProvider {
    pub issuer: String,
    pub client_id: String,
    pub scope: String,
    /// `None` if the authorization code flow is not on offer.
    pub authorization_endpoint: Option<String>,
    /// What an authorization request has besides the fields of OAuth and PKCE.
    pub parameters: BTreeMap<String, String>,
    pub has_device_flow: bool,
    /// PKCE is no part of the device flow's standard, but Keycloak can require it there.
    pub device_has_pkce: bool,
    /// Why the server cannot use the provider.
    pub error: Option<String>,
}
