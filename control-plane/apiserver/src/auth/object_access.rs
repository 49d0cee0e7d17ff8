//! Authorization of objects that a request has in its body or its result, instead of its path.

use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{Key, User, resource::NAMESPACES};

use super::authorization::Authorizer;

/// As the path of an ordinary request for this object would give it.
pub fn access_to<'a>(key: &'a Key, verb: &'a str) -> RequestAttributes<'a> {
    let namespace = if key.resource == NAMESPACES { key.name() } else { key.namespace() };
    let (group, resource) = (&*key.resource.group, &*key.resource.plural);
    RequestAttributes { verb, group, resource, namespace, name: key.name(), ..RequestAttributes::default() }
}

pub fn may_read(authorizer: &Authorizer, user: &User, object: RequestAttributes<'_>) -> bool {
    let may = |verb| authorizer.decide(user, &AccessRequest::Object(RequestAttributes { verb, ..object })).is_allowed;
    may("get") || may("list")
}
