//! The tokens of users, and the invitations that `copepod login` exchanges for them.
//!
//! | | text |
//! |---|---|
//! | token | `copepod.user.<secret>.<user>` |
//! | invitation | `copepod.invite.<secret>.<user>@<host:port>/<CA fingerprint>` |
//! | invitation to sign in with OIDC, without a secret | `copepod.oidc@<host:port>/<CA fingerprint>` |
//!
//! The cluster stores the SHA-256 of the text before the `@`, in the User. The hash covers the prefix and the name, so
//! an invitation is never accepted as a token, nor one user's token as another's.

use rand::Rng;
use sha2::{Digest, Sha256};

use crate::{
    IdentityError,
    certificate_authority::{der, fingerprint, hex},
};

const TOKEN: &str = "copepod.user.";
const INVITATION: &str = "copepod.invite.";
const OIDC: &str = "copepod.oidc";

/// 160 bits, which cannot be guessed.
const SECRET_BYTES: usize = 20;
const ID_LENGTH: usize = 10;

/// A token of a user, or the secret part of an invitation.
#[derive(Clone, PartialEq, Eq)]
pub struct UserToken {
    pub text: String,
    pub user: String,
    pub is_invitation: bool,
}

impl UserToken {
    pub fn mint(user: &str, is_invitation: bool) -> UserToken {
        let mut secret = [0; SECRET_BYTES];
        rand::rng().fill_bytes(&mut secret);
        let prefix = if is_invitation { INVITATION } else { TOKEN };
        UserToken { text: format!("{prefix}{}.{user}", hex(&secret)), user: user.to_owned(), is_invitation }
    }

    pub fn parse(text: &str) -> Option<UserToken> {
        let (secret, user) = text.strip_prefix(TOKEN).or_else(|| text.strip_prefix(INVITATION))?.split_once('.')?;
        let is_invitation = text.starts_with(INVITATION);
        (secret.len() == 2 * SECRET_BYTES).then(|| UserToken { text: text.into(), user: user.into(), is_invitation })
    }

    pub fn hash(&self) -> String {
        hex(&Sha256::digest(&self.text))
    }

    /// The key of this credential in its User.
    pub fn id(&self) -> String {
        self.hash()[..ID_LENGTH].to_owned()
    }
}

/// Everything that a new device needs to log in.
#[derive(Clone, PartialEq, Eq)]
pub struct UserInvitation {
    /// `None` to sign in with OIDC.
    pub secret: Option<UserToken>,
    /// `host:port` of a server.
    pub address: String,
    /// The SHA-256 of the CA's certificate, in hexadecimal.
    pub fingerprint: String,
}

impl UserInvitation {
    pub fn new(secret: Option<UserToken>, address: &str, ca_pem: &str) -> Result<UserInvitation, IdentityError> {
        Ok(UserInvitation { secret, address: address.to_owned(), fingerprint: fingerprint(&der(ca_pem)?) })
    }

    pub fn parse(text: &str) -> Option<UserInvitation> {
        let text = copepod_api::decode_text_lossy(text.as_bytes());
        let (secret, rest) = text.trim().split_once('@')?;
        let (address, fingerprint) = rest.split_once('/').filter(|(_, fingerprint)| fingerprint.len() == 64)?;
        let secret = match secret {
            OIDC => None,
            secret => Some(UserToken::parse(secret).filter(|secret| secret.is_invitation)?),
        };
        Some(UserInvitation { secret, address: address.to_owned(), fingerprint: fingerprint.to_owned() })
    }

    pub fn text(&self) -> String {
        let secret = self.secret.as_ref().map_or(OIDC, |secret| secret.text.as_str());
        format!("{secret}@{}/{}", self.address, self.fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_read_back_only_if_it_is_whole() {
        for secret in [Some(UserToken::mint("ada.lovelace", true)), None] {
            let invitation = UserInvitation { secret, address: "[::1]:6443".into(), fingerprint: "0".repeat(64) };
            let text = invitation.text();
            assert!(UserInvitation::parse(&format!("\u{feff}{text}\r\n")) == Some(invitation));
            assert!((0..text.len()).all(|end| UserInvitation::parse(&text[..end]).is_none()));
        }
    }

    #[test]
    fn an_invitation_does_not_become_a_token_by_changing_its_prefix() {
        let invitation = UserToken::mint("ada", true);
        let token = UserToken::parse(&invitation.text.replace(INVITATION, TOKEN)).unwrap();
        assert!(!token.is_invitation && token.hash() != invitation.hash());
    }
}
