//! Rejects settings that the gateway would not apply.

use copepod_api::{CollectMap, Key, Status, StatusResult, resource::CONFIG_MAPS, validation::field::FieldErrors};
use copepod_gateways::settings::GatewaySettings;
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{map_at, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let name = text_at(object, "metadata.name");
    if !write.is_of(&CONFIG_MAPS) || !GatewaySettings::is_at(&Key::new(write.entry.resource(), write.namespace(), name))
    {
        return Ok(());
    }
    let data =
        map_at(object, "data").map(|(key, value)| (key.to_owned(), value.as_str().unwrap_or_default().to_owned()));
    let (_, faults) = GatewaySettings::read(data.collect_map());
    let mut errors = FieldErrors::default();
    for (key, why) in &faults {
        errors.invalid(format!("data[{key}]"), &object["data"][key], why);
    }
    if faults.is_empty() { Ok(()) } else { Err(Status::invalid(&write.entry.kind, name, errors)) }
}
