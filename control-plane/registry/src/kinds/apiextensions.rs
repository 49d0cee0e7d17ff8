//! Kinds that users define: `apiextensions.k8s.io/v1`.
//!
//! A CustomResourceDefinition is an object like any other. The kinds that it defines become entries of the catalog
//! (`entries.rs`), and are served by the same code as the built-in ones.

mod accepted_names;
mod conversion;
mod customresourcedefinition;
mod defaults;
mod embedded_resources;
mod entries;
mod structural_schema;
mod validations;

use copepod_api::Resource;

pub use conversion::{ConversionCall, ConversionWebhook};
pub use entries::{CustomResourceVersion, entries_of};
pub(crate) use validations::is_reserved;

use crate::KindEntry;

pub const DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![customresourcedefinition::entry()]
}
