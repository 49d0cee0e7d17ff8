//! Typed access to stored objects.

use std::{any::Any, fmt, marker::PhantomData, ops::Deref, sync::Arc};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::{FromJson, Key, Object, Resource};

/// A Rust type of a kind that can be decoded: `k8s_openapi::api::apps::v1::Deployment` and the others in
/// `copepod-kinds`.
pub trait TypedResource:
    k8s_openapi::Resource + k8s_openapi::Metadata<Ty = ObjectMeta> + FromJson + Any + Send + Sync
{
    fn resource() -> Resource {
        resource_of::<Self>()
    }
}

impl<T: k8s_openapi::Resource + k8s_openapi::Metadata<Ty = ObjectMeta> + FromJson + Any + Send + Sync> TypedResource
    for T
{
}

/// The collection of a Rust type, whether or not the type can be decoded.
pub fn resource_of<T: k8s_openapi::Resource>() -> Resource {
    Resource::known(T::GROUP, T::URL_PATH_SEGMENT)
}

/// A stored object with its typed form: derefs to `T`, and gives access to metadata and revision.
pub struct TypedObject<T> {
    object: Arc<Object>,
    kind: PhantomData<fn() -> T>,
}

impl<T: TypedResource> TypedObject<T> {
    pub fn new(object: Arc<Object>) -> Result<TypedObject<T>, ObjectDecodeError> {
        object.typed::<T>()?;
        Ok(TypedObject { object, kind: PhantomData })
    }

    /// Decodes without caching the result in the object, for callers that look at many objects once.
    pub fn uncached(object: &Object) -> Result<TypedObject<T>, ObjectDecodeError> {
        TypedObject::new(Arc::new(object.uncached()).unpacked())
    }
}

impl<T> TypedObject<T> {
    pub fn object(&self) -> &Arc<Object> {
        &self.object
    }

    pub fn key(&self) -> &Key {
        &self.object.key
    }

    pub fn meta(&self) -> &crate::Meta {
        &self.object.meta
    }

    pub fn uid(&self) -> &str {
        &self.object.meta.uid
    }
}

impl<T> Clone for TypedObject<T> {
    fn clone(&self) -> Self {
        TypedObject { object: self.object.clone(), kind: PhantomData }
    }
}

impl<T: TypedResource> Deref for TypedObject<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.object.typed::<T>().expect("checked by Of::new, and objects do not change")
    }
}

impl<T> fmt::Debug for TypedObject<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.object.fmt(f)
    }
}

/// The stored bytes do not match the type of their kind.
#[derive(Debug, thiserror::Error)]
#[error("{key} cannot be decoded: {reason}")]
pub struct ObjectDecodeError {
    key: String,
    reason: String,
}

impl ObjectDecodeError {
    pub(crate) fn new(key: &Key, error: serde_json::Error) -> Self {
        ObjectDecodeError { key: key.to_string(), reason: error.to_string() }
    }

    pub(crate) fn other_type(key: &Key, wanted: &str) -> Self {
        ObjectDecodeError {
            key: key.to_string(),
            reason: format!("it was already decoded as a type other than {wanted}"),
        }
    }
}
