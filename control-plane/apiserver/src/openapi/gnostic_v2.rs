//! OpenAPI v2 in protobuf: the messages of `openapi.v2` as client-go reads them.
//!
//! Only the fields that our documents use are written. Maps become lists of named entries. Values without a message of
//! their own (defaults, extensions) are YAML text, and JSON is valid YAML.

use serde_json::Value;

use copepod_protobuf::wire_format::{put_bytes, put_double, put_message, put_number};

use super::v2::{self, V2Document};

pub const MEDIA_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The name by which clients ask for this format, though it is not a valid media type.
pub const ACCEPT_NAME: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// `openapi.v2.Document`.
pub fn document(whole: &V2Document) -> Vec<u8> {
    let (mut out, document) = (Vec::new(), &v2::head());
    texts(&mut out, document, &[(1, "swagger")]);
    put_message(&mut out, 2, |out| texts(out, &document["info"], &[(1, "title"), (2, "version")]));
    put_message(&mut out, 8, |out| {
        whole.paths.iter().for_each(|(path, item)| entry(out, 2, path, &v2::parsed(item), path_item))
    });
    put_message(&mut out, 9, |out| {
        whole.definitions.iter().for_each(|(name, own)| entry(out, 1, name, &v2::parsed(own), schema))
    });
    for requirement in list(&document["security"]) {
        put_message(&mut out, 12, |out| {
            named(out, 1, requirement, |out, scopes| list(scopes).for_each(|scope| text(out, 1, scope)));
        });
    }
    put_message(&mut out, 13, |out| {
        named(out, 1, &document["securityDefinitions"], |out, item| {
            put_message(out, 2, |out| texts(out, item, &[(1, "type"), (2, "name"), (3, "in"), (4, "description")]));
        });
    });
    out
}

fn path_item(out: &mut Vec<u8>, item: &Value) {
    for (number, method) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")] {
        if item[method].is_object() {
            put_message(out, number, |out| operation(out, &item[method]));
        }
    }
    list(&item["parameters"]).for_each(|object| put_message(out, 9, |out| parameter(out, object)));
}

fn operation(out: &mut Vec<u8>, operation: &Value) {
    list(&operation["tags"]).for_each(|tag| text(out, 1, tag));
    texts(out, operation, &[(3, "description"), (5, "operationId")]);
    list(&operation["produces"]).for_each(|media| text(out, 6, media));
    list(&operation["consumes"]).for_each(|media| text(out, 7, media));
    list(&operation["parameters"]).for_each(|object| put_message(out, 8, |out| parameter(out, object)));
    put_message(out, 9, |out| {
        named(out, 1, &operation["responses"], |out, response| {
            put_message(out, 1, |out| {
                texts(out, response, &[(1, "description")]);
                if response["schema"].is_object() {
                    put_message(out, 2, |out| put_message(out, 1, |out| schema(out, &response["schema"])));
                }
            });
        });
    });
    list(&operation["schemes"]).for_each(|scheme| text(out, 10, scheme));
    extensions(out, 13, operation);
}

/// `ParametersItem`, which contains a `Parameter`, which contains a parameter in the body, the query or the path.
fn parameter(out: &mut Vec<u8>, object: &Value) {
    put_message(out, 1, |out| match object["in"].as_str() {
        Some("body") => put_message(out, 1, |out| {
            texts(out, object, &[(1, "description"), (2, "name"), (3, "in")]);
            flags(out, object, &[(4, "required")]);
            if object["schema"].is_object() {
                put_message(out, 5, |out| schema(out, &object["schema"]));
            }
        }),
        Some("path") => put_message(out, 2, |out| {
            put_message(out, 4, |out| {
                flags(out, object, &[(1, "required"), (18, "uniqueItems")]);
                texts(out, object, &[(2, "in"), (3, "description"), (4, "name"), (5, "type"), (6, "format")]);
            });
        }),
        _ => put_message(out, 2, |out| {
            put_message(out, 3, |out| {
                flags(out, object, &[(1, "required"), (19, "uniqueItems")]);
                texts(out, object, &[(2, "in"), (3, "description"), (4, "name"), (6, "type"), (7, "format")]);
            });
        }),
    });
}

fn schema(out: &mut Vec<u8>, object: &Value) {
    texts(out, object, &[(1, "$ref"), (2, "format"), (3, "title"), (4, "description"), (13, "pattern")]);
    flags(out, object, &[(8, "exclusiveMaximum"), (10, "exclusiveMinimum"), (16, "uniqueItems")]);
    for (number, name) in [(6, "multipleOf"), (7, "maximum"), (9, "minimum")] {
        if let Some(value) = object[name].as_f64() {
            put_double(out, number, value);
        }
    }
    let counts = ["maxLength", "minLength", "maxItems", "minItems", "maxProperties", "minProperties"];
    for (number, name) in [11, 12, 14, 15, 17, 18].into_iter().zip(counts) {
        if let Some(value) = object[name].as_u64() {
            put_number(out, number, value);
        }
    }
    if !object["default"].is_null() {
        any(out, 5, &object["default"]);
    }
    list(&object["required"]).for_each(|name| text(out, 19, name));
    list(&object["enum"]).for_each(|value| any(out, 20, value));
    match &object["additionalProperties"] {
        Value::Bool(allows) => put_message(out, 21, |out| put_number(out, 2, u64::from(*allows))),
        Value::Object(_) => {
            put_message(out, 21, |out| put_message(out, 1, |out| schema(out, &object["additionalProperties"])));
        }
        _ => {}
    }
    if object["type"].is_string() {
        put_message(out, 22, |out| text(out, 1, &object["type"]));
    }
    if object["items"].is_object() {
        put_message(out, 23, |out| put_message(out, 1, |out| schema(out, &object["items"])));
    }
    if object["properties"].is_object() {
        put_message(out, 25, |out| named(out, 1, &object["properties"], schema));
    }
    extensions(out, 31, object);
}

/// The entries of a map: each is a message with a name and a value.
pub fn named(out: &mut Vec<u8>, number: u64, map: &Value, write: impl Fn(&mut Vec<u8>, &Value)) {
    for (name, value) in map.as_object().into_iter().flatten() {
        entry(out, number, name, value, &write);
    }
}

fn entry(out: &mut Vec<u8>, number: u64, name: &str, value: &Value, write: impl Fn(&mut Vec<u8>, &Value)) {
    put_message(out, number, |out| {
        put_bytes(out, 1, name.as_bytes());
        put_message(out, 2, |out| write(out, value));
    });
}

pub fn extensions(out: &mut Vec<u8>, number: u64, object: &Value) {
    for (name, value) in object.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("x-")) {
        put_message(out, number, |out| {
            put_bytes(out, 1, name.as_bytes());
            any(out, 2, value);
        });
    }
}

pub fn any(out: &mut Vec<u8>, number: u64, value: &Value) {
    put_message(out, number, |out| put_bytes(out, 2, format!("{value}\n").as_bytes()));
}

pub fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub fn text(out: &mut Vec<u8>, number: u64, value: &Value) {
    put_bytes(out, number, value.as_str().unwrap_or_default().as_bytes());
}

pub fn texts(out: &mut Vec<u8>, object: &Value, fields: &[(u64, &str)]) {
    for (number, name) in fields {
        if let Some(value) = object[*name].as_str() {
            put_bytes(out, *number, value.as_bytes());
        }
    }
}

pub fn flags(out: &mut Vec<u8>, object: &Value, fields: &[(u64, &str)]) {
    for (number, name) in fields {
        if object[*name] == true {
            put_number(out, *number, 1);
        }
    }
}
