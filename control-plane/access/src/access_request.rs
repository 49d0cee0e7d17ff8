//! What is to be authorized: an operation and its target.

use std::fmt;

/// An operation on objects, or on a path that is not a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRequest<'a> {
    Object(RequestAttributes<'a>),
    Path { verb: &'a str, path: &'a str },
}

/// The attributes of a request for objects. An empty field means all, or none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestAttributes<'a> {
    pub verb: &'a str,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    /// The node that a list of pods is limited to by its field selector.
    pub selected_node: &'a str,
}

impl<'a> AccessRequest<'a> {
    /// What makes a user an administrator. Only a cluster role binding allows it, and only with a rule that has a
    /// wildcard for its verbs, groups and resources, as `cluster-admin` does.
    pub const EVERYTHING: AccessRequest<'static> = AccessRequest::Object(RequestAttributes {
        verb: "*",
        group: "*",
        resource: "*",
        subresource: "",
        namespace: "",
        name: "",
        selected_node: "",
    });

    pub fn verb(&self) -> &'a str {
        match self {
            AccessRequest::Object(attributes) => attributes.verb,
            AccessRequest::Path { verb, .. } => verb,
        }
    }

    /// The namespace whose role bindings apply, in addition to the cluster role bindings.
    pub fn namespace(&self) -> &'a str {
        match self {
            AccessRequest::Object(attributes) => attributes.namespace,
            AccessRequest::Path { .. } => "",
        }
    }

    /// `User "x" cannot list resource "pods" in API group "" in the namespace "y"`.
    pub fn refusal(&self, user: &str) -> String {
        format!("User {user:?} cannot {self}")
    }
}

impl fmt::Display for AccessRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wish = match self {
            AccessRequest::Path { verb, path } => return write!(f, "{verb} path {path:?}"),
            AccessRequest::Object(wish) => wish,
        };
        write!(f, "{} resource \"{}\" in API group {:?}", wish.verb, wish.full_resource(), wish.group)?;
        match wish.namespace {
            "" => f.write_str(" at the cluster scope"),
            namespace => write!(f, " in the namespace {namespace:?}"),
        }
    }
}

impl RequestAttributes<'_> {
    /// `pods`, `pods/log`.
    pub fn full_resource(&self) -> String {
        match self.subresource {
            "" => self.resource.to_owned(),
            subresource => format!("{}/{subresource}", self.resource),
        }
    }
}
