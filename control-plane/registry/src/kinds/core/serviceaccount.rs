//! ServiceAccounts.

use copepod_api::{Subresource, from_value_strictly};
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, Strategy, TableColumn, column, kind},
    json::{self, list_at},
};

const COLUMNS: &[TableColumn] = &[NAME, column("Secrets", "string", "The number of referenced Secrets."), AGE];

/// The API server handles it, as nothing is stored.
const TOKEN: Subresource = Subresource::command("token", ("authentication.k8s.io", "v1", "TokenRequest"));

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<ServiceAccount>(&[TOKEN]),
        Strategy {
            // Only the name of such a reference means anything.
            default: |account| {
                for secret in json::each(account, "secrets").filter_map(Value::as_object_mut) {
                    secret.retain(|field, _| field == "name");
                }
            },
            validate_typed: |object, _| from_value_strictly::<ServiceAccount>(object).map(|_| ()),
            columns: COLUMNS,
            cells: |object, now| {
                vec![entry::name(object), json!(list_at(object.value(), "secrets").len()), entry::age(object, now)]
            },
            returns_deleted: true,
            ..Strategy::DEFAULT
        },
    )
}
