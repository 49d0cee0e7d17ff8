//! The definition of PushedImages. Every cluster has it, so that an image can be pushed without installing anything.

use copepod_api::pushed_images::{KEEPERS_MAX, PUSHED_IMAGES};
use serde_json::{Value, json};

use crate::crd_parts::{column, crd};

pub(super) fn definition(name: &str) -> Value {
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema()},
        "additionalPrinterColumns": [
            column("Image", "string", ".spec.image", "The image reference that pods use"),
            column("Bytes", "integer", ".spec.size", "The size of its layers"),
            column("Copies", "integer", ".status.copies", "Ready nodes that store the image"),
            column("Age", "date", ".metadata.creationTimestamp", "Time since the first push"),
        ],
    });
    crd(name, &PUSHED_IMAGES, "PushedImage", "Namespaced", version)
}

fn schema() -> Value {
    let text = |description: &str| json!({"type": "string", "maxLength": 512, "description": description});
    let number =
        |description: &str| json!({"type": "integer", "format": "int64", "minimum": 0, "description": description});
    json!({
        "type": "object", "required": ["spec"],
        "description": "PushedImage is an image that `copepod image push` has sent to the nodes. Pods in its namespace use it \
             instead of a registry's image of the same name.",
        "properties": {
            "spec": {
                "type": "object", "required": ["image", "manifest"],
                "properties": {
                    "image": text("The image reference, with registry and tag."),
                    "manifest": {"type": "string", "pattern": "^sha256:[0-9a-f]{64}$", "description": "The digest of its manifest."},
                    "size": number("The size of its layers as they were sent, in bytes."),
                },
            },
            "status": {
                "type": "object",
                "properties": {
                    "copies": number("The number of Ready nodes that store the image."),
                    "nodes": {
                        "type": "array", "maxItems": KEEPERS_MAX, "x-kubernetes-list-type": "atomic",
                        "description": "The nodes that keep the image whether or not a pod needs it.",
                        "items": {
                            "type": "object", "required": ["name"],
                            "properties": {
                                "name": text("The node."),
                                "manifest": text("The digest of the manifest that this node stores completely. Empty until its first copy finishes."),
                            },
                        },
                    },
                },
            },
        },
    })
}
