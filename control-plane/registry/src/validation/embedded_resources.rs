//! Validates whole objects inside a custom resource, where its schema says `x-kubernetes-embedded-resource`.

use copepod_api::{
    CollectMap,
    validation::field::{FieldErrors, FieldPath},
};
use serde_json::{Map, Value};

use crate::{
    json::map_at,
    validation::{
        field_checks::{self, LocatedValue},
        object_meta,
    },
};

pub const MARK: &str = "x-kubernetes-embedded-resource";

/// The schema without the parts that lead to no embedded resource; `None` if it has none.
pub fn paths_in(schema: &Value) -> Option<Value> {
    let mut kept = Map::new();
    let properties: Map<String, Value> = map_at(schema, "properties")
        .filter_map(|(name, inner)| Some((name.to_owned(), paths_in(inner)?)))
        .collect_map();
    if !properties.is_empty() {
        kept.insert("properties".to_owned(), properties.into());
    }
    for field in ["items", "additionalProperties"] {
        kept.extend(schema.get(field).and_then(paths_in).map(|inner| (field.to_owned(), inner)));
    }
    if schema[MARK] == true {
        kept.insert(MARK.to_owned(), true.into());
    }
    (!kept.is_empty()).then(|| kept.into())
}

/// `paths` is what `paths_in` has made of the schema of `part`.
pub fn validate(paths: &Value, part: &LocatedValue<'_>, errors: &mut FieldErrors) {
    if paths[MARK] == true && part.value.is_object() && !part.path.is_empty() {
        for field in ["apiVersion", "kind"] {
            match part.value.get(field) {
                None => errors.required(part.path_of(field), "must not be empty"),
                Some(stated) if stated == "" => errors.invalid(part.path_of(field), "", "must not be empty"),
                Some(_) => {}
            }
        }
        part.named("apiVersion", field_checks::group_version, errors);
        part.named("kind", field_checks::kind_name, errors);
        object_meta::validate_embedded(&part.value["metadata"], &FieldPath::root(&part.path_of("metadata")), errors);
    }
    for (name, value) in part.value.as_object().into_iter().flatten() {
        if let Some(inner) = paths["properties"].get(name).or(paths.get("additionalProperties")) {
            validate(inner, &LocatedValue { value, path: &part.path_of(name) }, errors);
        }
    }
    if let Some(inner) = paths.get("items") {
        for (index, value) in part.value.as_array().into_iter().flatten().enumerate() {
            validate(inner, &LocatedValue { value, path: &format!("{}[{index}]", part.path) }, errors);
        }
    }
}
