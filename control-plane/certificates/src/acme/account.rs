//! The cluster's account with the authority, whose key is kept in a Secret.

use std::{fmt, sync::Arc};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use copepod_api::{
    Key, Request, RequestAction, User,
    json::set_field,
    k8s_openapi::{ByteString, api::core::v1::Secret},
    resource::SECRETS,
};
use copepod_store::ClusterStore;
use instant_acme::{Account, AccountCredentials, Error, ExternalAccountKey, NewAccount};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;

use super::{
    AcmeSettings,
    http_client::{AcmeHttpClient, is_problem, words},
};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "acme-account";
const CREDENTIALS: &str = "credentials.json";
/// The annotation with the authority that knows the account.
const DIRECTORY: &str = "copepod.io/acme-directory";

/// The credentials of a customer account, which some CAs require for a new ACME account (RFC 8555, section 7.3.4).
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ExternalAccount {
    id: String,
    key: ByteString,
}

impl ExternalAccount {
    /// `key` is the HMAC key as CAs hand it out: in base64url, or in plain base64.
    pub fn new(key_id: &str, key: &str) -> Result<ExternalAccount, String> {
        let text = key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
        let key = BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty());
        let key = key.ok_or("expected the HMAC key in base64url, and nothing else")?;
        Ok(ExternalAccount { id: key_id.to_owned(), key: ByteString(key) })
    }
}

impl fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExternalAccount")
    }
}

/// A failure of the account is no refusal of the order that needed it.
fn failure(message: String) -> Error {
    Error::Other(message.into())
}

pub struct AcmeAccount {
    store: Arc<dyn ClusterStore>,
    pub settings: AcmeSettings,
    open: Mutex<Option<Account>>,
}

impl AcmeAccount {
    pub fn new(store: Arc<dyn ClusterStore>, settings: AcmeSettings) -> AcmeAccount {
        AcmeAccount { store, settings, open: Mutex::default() }
    }

    /// The account, which is opened once, and made if the cluster has none with this authority.
    pub async fn open(&self) -> Result<Account, Error> {
        let mut open = self.open.lock().await;
        if let Some(open) = &*open {
            return Ok(open.clone());
        }
        let http = AcmeHttpClient::new(self.settings.authority_pem.as_deref()).map_err(failure)?;
        let builder = Account::builder_with_http(Box::new(http));
        let account = match self.kept() {
            Some(credentials) => {
                let account = builder.from_credentials(credentials).await?;
                self.update_contact(&account).await;
                account
            }
            None => {
                let contact = self.settings.email.iter().map(|email| format!("mailto:{email}")).collect::<Vec<_>>();
                let contact: Vec<&str> = contact.iter().map(String::as_str).collect();
                let wanted =
                    NewAccount { contact: &contact, terms_of_service_agreed: true, only_return_existing: false };
                let external = self.settings.external_account.as_ref();
                let binding = external.map(|account| ExternalAccountKey::new(account.id.clone(), &account.key.0));
                let made = builder.create(&wanted, self.settings.directory.url.clone(), binding.as_ref()).await;
                let (account, credentials) = made.map_err(|error| match &error {
                    _ if binding.is_none() && is_problem(&error, "externalAccountRequired") => failure(
                        "the CA requires external account binding; set --acme-eab-key-id and --acme-eab-key-file on \
                         the servers"
                            .to_owned(),
                    ),
                    _ if is_problem(&error, "badNonce") => error,
                    Error::Api(problem) => failure(format!("failed to create the ACME account: {}", words(problem))),
                    _ => error,
                })?;
                self.keep(&credentials).await.map_err(failure)?;
                account
            }
        };
        Ok(open.insert(account).clone())
    }

    /// Forgets an account that the authority does not know any more.
    pub async fn forget(&self) {
        *self.open.lock().await = None;
        let user = User::system("system:leader");
        let forgotten = Request::delete::<Secret>(&user, NAMESPACE, NAME, copepod_api::DeleteOptions::default());
        if let Err(status) = self.store.submit(vec![forgotten]).await {
            tracing::debug!(%status, "failed to delete the Secret of an unknown ACME account");
        }
    }

    /// Sends the email address, which may have changed since the account was created. Orders do not depend on it.
    async fn update_contact(&self, account: &Account) {
        let Some(email) = &self.settings.email else { return };
        let contact = format!("mailto:{email}");
        if let Err(error) = account.update_contacts(&[contact.as_str()]).await {
            tracing::warn!(%error, "failed to update the email address of the ACME account");
        }
    }

    fn kept(&self) -> Option<AccountCredentials> {
        let view = self.store.view();
        let secret = view.object(&Key::new(SECRETS, NAMESPACE, NAME))?;
        let is_known = secret.meta.annotations.get(DIRECTORY) == Some(&self.settings.directory.url);
        let data = secret.decoded::<Secret>().ok().filter(|_| is_known)?.data?;
        serde_json::from_slice(&data.get(CREDENTIALS)?.0).ok()
    }

    async fn keep(&self, credentials: &AccountCredentials) -> Result<(), String> {
        let text = serde_json::to_string(credentials).map_err(|error| error.to_string())?;
        let mut object = json!({
            "metadata": {"annotations": {DIRECTORY: self.settings.directory.url}},
            "data": {CREDENTIALS: BASE64_STANDARD.encode(text)},
        });
        let user = User::system("system:leader");
        let request = if self.store.view().object(&Key::new(SECRETS, NAMESPACE, NAME)).is_some() {
            Request::merge::<Secret>(&user, NAMESPACE, NAME, object)
        } else {
            set_field(&mut object, ["apiVersion"], json!("v1"));
            set_field(&mut object, ["kind"], json!("Secret"));
            set_field(&mut object, ["type"], json!("copepod.io/acme-account"));
            set_field(&mut object, ["metadata", "name"], json!(NAME));
            set_field(&mut object, ["metadata", "namespace"], json!(NAMESPACE));
            Request::of::<Secret>(&user, NAMESPACE, NAME, "", RequestAction::Create { object })
        };
        let kept = self.store.submit(vec![request]).await;
        kept.map(drop).map_err(|status| format!("failed to store the ACME account: {status}"))
    }
}
