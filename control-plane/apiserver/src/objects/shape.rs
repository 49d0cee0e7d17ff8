//! Writes objects in the shape that a client asks for: whole, only their metadata, or as rows of a table.
//!
//! Everything is copied from stored bytes into one buffer; only the cells of a table, and the keys of the Go form,
//! are computed.

use copepod_api::{
    Object, Timestamp,
    config_copies::PINS,
    json_text,
    resource::{DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS},
};
use copepod_registry::KindEntry;
use serde_json::json;

use crate::requests::negotiation::{ClientKind, IncludeObject, MetaVersion, ObjectForm, ObjectShape, ResponseFormat};

/// One object as the client wants it.
pub fn render(entry: &KindEntry, object: &Object, wanted: &ResponseFormat, now: Timestamp) -> Vec<u8> {
    let unpinned = (wanted.client == ClientKind::Terraform).then(|| without_configuration_pins(object)).flatten();
    let mut out = Vec::with_capacity(object.size() + 256);
    write(&mut out, entry, unpinned.as_ref().unwrap_or(object), (wanted.shape, wanted.form()), now, true);
    out
}

/// Terraform's provider compares all annotations of a template, whatever their names and its `ignore_annotations`. Other
/// clients need this one: kubectl finds a Deployment's current revision by comparing templates.
///
/// A client that writes the template back without the annotation starts no rollout: its controller adds it again first.
fn without_configuration_pins(workload: &Object) -> Option<Object> {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].contains(&workload.key.resource).then_some(())?;
    let mut value = workload.to_value();
    value.pointer_mut("/spec/template/metadata/annotations")?.as_object_mut()?.remove(PINS)?;
    workload.with_value(&value).ok()
}

/// Writes an object into a buffer; `with_columns` for the first table of a stream.
pub fn write(
    out: &mut Vec<u8>,
    entry: &KindEntry,
    object: &Object,
    (shape, form): (ObjectShape, ObjectForm),
    now: Timestamp,
    with_columns: bool,
) {
    match shape {
        ObjectShape::Whole => write_whole(out, entry, &object.bytes(), form),
        ObjectShape::Metadata(meta) => write_metadata(out, object, meta),
        ObjectShape::Table(include, meta) => {
            let metadata = format!(r#"{{"resourceVersion":"{}"}}"#, object.revision);
            write_table_head(out, entry, meta, &metadata, with_columns);
            write_row(out, entry, object, (include, meta, form), now);
            out.extend_from_slice(TABLE_END);
        }
    }
}

pub fn write_whole(out: &mut Vec<u8>, entry: &KindEntry, object: &[u8], form: ObjectForm) {
    if form == ObjectForm::Go && !entry.is_custom() {
        entry.schema().write_go_form(out, object);
    } else {
        out.extend_from_slice(object);
    }
}

/// Writes a table up to its rows; `metadata` is JSON.
pub fn write_table_head(out: &mut Vec<u8>, entry: &KindEntry, meta: MetaVersion, metadata: &str, with_columns: bool) {
    write_type(out, "Table", meta);
    out.extend_from_slice(metadata.as_bytes());
    out.extend_from_slice(br#","columnDefinitions":"#);
    if with_columns {
        let columns: Vec<_> = entry
            .table_columns()
            .iter()
            .map(|column| {
                json!({
                    "name": column.name, "type": column.kind, "format": column.format,
                    "description": column.description, "priority": column.priority,
                })
            })
            .collect();
        write_json(out, &columns);
    } else {
        out.extend_from_slice(b"null");
    }
    out.extend_from_slice(br#","rows":["#);
}

pub const TABLE_END: &[u8] = b"]}";

pub fn write_row(
    out: &mut Vec<u8>,
    entry: &KindEntry,
    object: &Object,
    (include, meta, form): (IncludeObject, MetaVersion, ObjectForm),
    now: Timestamp,
) {
    out.extend_from_slice(br#"{"cells":"#);
    write_json(out, &entry.table_row(object, now));
    out.extend_from_slice(br#","object":"#);
    match include {
        IncludeObject::Nothing => out.extend_from_slice(b"null"),
        IncludeObject::Metadata => write_metadata(out, object, meta),
        IncludeObject::Object => write_whole(out, entry, &object.bytes(), form),
    }
    out.push(b'}');
}

/// Writes a `PartialObjectMetadata` with the metadata copied from the object's bytes.
pub fn write_metadata(out: &mut Vec<u8>, object: &Object, meta: MetaVersion) {
    write_type(out, "PartialObjectMetadata", meta);
    object.copy_metadata(out);
    out.push(b'}');
}

/// Writes canonical JSON without `apiVersion` and `kind`. Fields are sorted, so only those up to `kind` are read.
pub fn write_untyped(out: &mut Vec<u8>, object: &[u8]) {
    let field_length = |text: &[u8]| {
        let colon = json_text::string_end(text, 0)?;
        Some(json_text::value_end(text, colon + 1)? + 1).filter(|length| *length < text.len())
    };
    let (brace, mut rest) = object.split_at(object.len().min(1));
    out.extend_from_slice(brace);
    while rest < b"\"l".as_slice()
        && let Some(length) = field_length(rest)
    {
        let (field, after) = rest.split_at(length);
        if !field.starts_with(b"\"apiVersion\":") && !field.starts_with(b"\"kind\":") {
            out.extend_from_slice(field);
        }
        rest = after;
    }
    out.extend_from_slice(rest);
}

/// Writes the beginning of an object, up to its metadata.
fn write_type(out: &mut Vec<u8>, kind: &str, meta: MetaVersion) {
    for part in [r#"{"kind":""#, kind, r#"","apiVersion":""#, meta.api_version(), r#"","metadata":"#] {
        out.extend_from_slice(part.as_bytes());
    }
}

fn write_json(out: &mut Vec<u8>, value: &impl serde::Serialize) {
    serde_json::to_writer(out, value).expect("JSON values always encode into memory");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_type_of_the_object_itself_is_left_out() {
        let object = json!({
            "action": "a:\"kind\":", "apiVersion": "v1", "count": 3, "immutable": true, "involvedObject": {"kind": "Pod"},
            "kind": "Event", "lastTimestamp": null, "metadata": {"labels": {"kind": "x"}},
        });
        let (mut written, mut expected) = (Vec::new(), object.clone());
        write_untyped(&mut written, object.to_string().as_bytes());
        expected.as_object_mut().unwrap().retain(|field, _| field != "kind" && field != "apiVersion");
        assert_eq!(String::from_utf8(written).unwrap(), expected.to_string());
    }
}
