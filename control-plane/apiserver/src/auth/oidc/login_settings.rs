//! The file of `--login-config`: how people sign in at an issuer. What it leaves out follows from discovery.
//!
//! It is a file of its own, so that the AuthenticationConfiguration stays one that Kubernetes reads.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    CollectMap,
    percent_encoding::encode,
    sign_in::{DEVICE_CODE_GRANT, SignInProvider},
};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{configuration::is_https, endpoints::PostedForm, watched_file::one_document};

/// The flows set these themselves.
const RESERVED_PARAMETERS: [&str; 11] = [
    "client_id",
    "client_secret",
    "code_challenge",
    "code_challenge_method",
    "grant_type",
    "nonce",
    "redirect_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoginFile {
    providers: Vec<Value>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoginSettings {
    pub issuer: String,
    flow: Option<OfferedFlow>,
    scopes: Option<Vec<String>>,
    client_secret: Option<String>,
    client_authentication: Option<ClientAuthentication>,
    #[serde(default)]
    parameters: BTreeMap<String, String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum OfferedFlow {
    Browser,
    Device,
    /// For an issuer whose tokens only programs bring.
    None,
}

/// `client_secret_basic` or `client_secret_post` (OpenID Connect Core, section 9).
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum ClientAuthentication {
    Basic,
    Post,
}

pub fn parse(text: &str) -> Result<Vec<LoginSettings>, String> {
    let mut all: Vec<LoginSettings> = Vec::new();
    for (index, entry) in one_document::<LoginFile>(text)?.providers.iter().enumerate() {
        // The decoder's message would quote the value.
        if entry.get("clientSecret").is_some_and(|secret| secret.as_str().is_none_or(str::is_empty)) {
            return Err(format!("providers[{index}].clientSecret: must be a string that is not empty"));
        }
        let own = LoginSettings::deserialize(entry).map_err(|error| format!("providers[{index}]: {error}"))?;
        own.check(&all).map_err(|why| format!("providers[{index}].{why}"))?;
        all.push(own);
    }
    Ok(all)
}

fn lists(discovery: &Value, field: &str, wanted: &str) -> bool {
    discovery[field].as_array().is_some_and(|all| all.iter().any(|own| own == wanted))
}

impl LoginSettings {
    fn check(&self, earlier: &[LoginSettings]) -> Result<(), String> {
        if earlier.iter().any(|other| other.issuer == self.issuer) {
            return Err("issuer: an earlier entry has the same URL".to_owned());
        }
        if self.scopes.as_ref().is_some_and(|scopes| !scopes.iter().any(|scope| scope == "openid")) {
            return Err("scopes: must be a list that includes openid".to_owned());
        }
        if self.client_authentication.is_some() && self.client_secret.is_none() {
            return Err("clientAuthentication: needs a clientSecret".to_owned());
        }
        match RESERVED_PARAMETERS.iter().find(|name| self.parameters.contains_key(**name)) {
            Some(name) => Err(format!("parameters.{name}: is set by the flow itself; remove it")),
            None => Ok(()),
        }
    }

    pub fn is_off(&self) -> bool {
        self.flow == Some(OfferedFlow::None)
    }

    fn allows(&self, flow: OfferedFlow) -> bool {
        self.flow.is_none_or(|stated| stated == flow)
    }

    fn scope(&self, discovery: &Value) -> String {
        if let Some(stated) = &self.scopes {
            return stated.join(" ");
        }
        // Providers refuse scopes that they do not know.
        let is_supported = |scope: &&str| match discovery["scopes_supported"].is_array() {
            true => *scope == "openid" || lists(discovery, "scopes_supported", scope),
            false => *scope != "groups",
        };
        let usual = ["openid", "email", "profile", "groups", "offline_access"];
        usual.into_iter().filter(is_supported).collect::<Vec<_>>().join(" ")
    }

    /// What a client needs to start a login. `None` if nobody signs in there, as at the issuer of a CI service.
    pub fn offer(&self, client_id: &str, discovery: &Value) -> Option<SignInProvider> {
        let browser = discovery["authorization_endpoint"].as_str().filter(|url| is_https(url));
        let scope = self.scope(discovery);
        let mut parameters = self.parameters.clone();
        // OpenID Connect Core, section 11. Entra ID, known by this field, issues refresh tokens without it, and with
        // it refuses all users of a tenant in which only administrators may consent.
        if scope.split(' ').any(|scope| scope == "offline_access") && discovery["cloud_instance_name"].is_null() {
            parameters.entry("prompt".to_owned()).or_insert_with(|| "consent".to_owned());
        }
        parameters.retain(|_, value| !value.is_empty());
        let mut offer = SignInProvider {
            issuer: self.issuer.clone(),
            client_id: client_id.to_owned(),
            scope,
            authorization_endpoint: browser.filter(|_| self.allows(OfferedFlow::Browser)).map(str::to_owned),
            parameters,
            has_device_flow: discovery["device_authorization_endpoint"].is_string() && self.allows(OfferedFlow::Device),
            device_has_pkce: lists(discovery, "code_challenge_methods_supported", "S256"),
            error: None,
        };
        if offer.authorization_endpoint.is_none() && !offer.has_device_flow {
            self.flow?;
            offer.error = Some("its discovery document has no endpoint for the flow in --login-config".to_owned());
        }
        Some(offer)
    }

    /// The field of `discovery` that names the endpoint for a client's form, and what is sent there. Only the fields of
    /// the flows pass, as the client's secret vouches for them.
    pub fn complete(
        &self,
        client_id: &str,
        discovery: &Value,
        form: &Map<String, Value>,
    ) -> Result<(&'static str, PostedForm), String> {
        let grant = form.get("grant_type").map(|grant| grant.as_str().unwrap_or_default());
        let (flow, passed): (_, &[&str]) = match grant {
            None => (Some(OfferedFlow::Device), &["code_challenge", "code_challenge_method"]),
            Some(DEVICE_CODE_GRANT) => (Some(OfferedFlow::Device), &["device_code", "code_verifier"]),
            Some("authorization_code") => (Some(OfferedFlow::Browser), &["code", "code_verifier", "redirect_uri"]),
            Some("refresh_token") => (None, &["refresh_token"]),
            Some(other) => return Err(format!("grant_type: {other:?} is not supported")),
        };
        if flow.is_some_and(|flow| !self.allows(flow)) {
            return Err("the server's --login-config states another flow for this issuer".to_owned());
        }
        // Without it, the secret would help to redeem a code that was stolen from another application of this client.
        if flow == Some(OfferedFlow::Browser)
            && form.get("code_verifier").and_then(Value::as_str).is_none_or(str::is_empty)
        {
            return Err("code_verifier: is required".to_owned());
        }
        let scope = self.scope(discovery);
        let mut fields: BTreeMap<&str, &str> =
            passed.iter().filter_map(|name| Some((*name, form.get(*name)?.as_str()?))).collect_map();
        match grant {
            Some(grant) => fields.extend([("grant_type", grant)]),
            None => {
                fields.extend(self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str())));
                fields.insert("scope", &scope);
            }
        }
        let mut authorization = None;
        match &self.client_secret {
            Some(secret) if self.authentication(discovery) == ClientAuthentication::Basic => {
                // RFC 6749, section 2.3.1.
                let pair = format!("{}:{}", encode(client_id), encode(secret));
                authorization = Some(format!("Basic {}", BASE64_STANDARD.encode(pair)));
            }
            Some(secret) => fields.extend([("client_secret", secret.as_str())]),
            None => (),
        }
        if authorization.is_none() || flow == Some(OfferedFlow::Device) {
            fields.insert("client_id", client_id);
        }
        let pairs = fields.into_iter().filter(|(_, value)| !value.is_empty());
        let body =
            pairs.map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect::<Vec<_>>().join("&");
        let endpoint = if grant.is_some() { "token_endpoint" } else { "device_authorization_endpoint" };
        Ok((endpoint, PostedForm { body, authorization }))
    }

    fn authentication(&self, discovery: &Value) -> ClientAuthentication {
        let has = |method| lists(discovery, "token_endpoint_auth_methods_supported", method);
        let has_only_post = has("client_secret_post") && !has("client_secret_basic");
        let usual = if has_only_post { ClientAuthentication::Post } else { ClientAuthentication::Basic };
        self.client_authentication.unwrap_or(usual)
    }

    pub fn unstated(issuer: &str) -> LoginSettings {
        LoginSettings { issuer: issuer.to_owned(), ..LoginSettings::default() }
    }
}
