//! Kinds that users define: `apiextensions.k8s.io/v1`.
//!
//! A CustomResourceDefinition is an object like any other. The kinds that it defines become entries of the catalog
//! (`catalog/custom_resources.rs`), and are served by the same code as the built-in ones.

mod accepted_names;
mod customresourcedefinition;
mod defaults;
mod structural_schema;

use crate::KindEntry;

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![customresourcedefinition::entry()]
}
