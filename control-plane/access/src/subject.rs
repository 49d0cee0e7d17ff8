//! Subjects: the users, groups and service accounts to which roles are bound.

use std::{fmt, sync::Arc};

use copepod_api::User;
use serde::Deserialize;

/// The prefix of service accounts' user names.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// Precedes the ID of a User's token in the extra attribute `CREDENTIAL_ID`.
pub const USER_TOKEN_PREFIX: &str = "UserToken=";

/// The user name of a service account.
pub fn service_account_user(namespace: &str, name: &str) -> String {
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}")
}

/// A subject of a binding.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct BindingSubject {
    pub kind: String,
    pub name: String,
    #[serde(default)]
    pub namespace: String,
}

/// The key of a subject in the index. A service account is also a user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Grantee {
    User(Arc<str>),
    Group(Arc<str>),
}

impl BindingSubject {
    /// `place`: the namespace of the binding, which is the default for a service account.
    pub fn holder(&self, place: &str) -> Option<Grantee> {
        let namespace = if self.namespace.is_empty() { place } else { &self.namespace };
        match self.kind.as_str() {
            "User" => Some(Grantee::User(self.name.as_str().into())),
            "Group" => Some(Grantee::Group(self.name.as_str().into())),
            "ServiceAccount" if !namespace.is_empty() => {
                Some(Grantee::User(service_account_user(namespace, &self.name).into()))
            }
            _ => None,
        }
    }
}

impl Grantee {
    /// Returns a user who has only the grants of this subject.
    pub fn as_user(&self) -> User {
        match self {
            Grantee::User(name) => User { name: name.clone(), ..User::default() },
            Grantee::Group(name) => User { groups: [name.clone()].into(), ..User::default() },
        }
    }

    /// All keys under which the grants of a user are found.
    pub fn of(user: &User) -> impl Iterator<Item = Grantee> + '_ {
        let groups = user.groups.iter().map(|group| Grantee::Group(group.clone()));
        std::iter::once(Grantee::User(user.name.clone())).chain(groups)
    }
}

impl fmt::Display for Grantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Grantee::Group(name) => write!(f, "Group {name:?}"),
            Grantee::User(name) => {
                match name.strip_prefix(SERVICE_ACCOUNT_PREFIX).and_then(|own| own.split_once(':')) {
                    Some((namespace, name)) => write!(f, "ServiceAccount \"{name}/{namespace}\""),
                    None => write!(f, "User {name:?}"),
                }
            }
        }
    }
}
