//! Conversion between versions of a kind whose schemas differ. Only a webhook can convert these, so a conversion may
//! become a pending call.

use std::{borrow::Cow, sync::Arc};

use copepod_api::{Object, Status, StatusResult};
use serde_json::Value;

use crate::{KindEntry, conversion_webhook::ConversionWebhook, webhook_calls::awaiting_webhooks, write_txn::WriteTxn};

impl WriteTxn<'_> {
    /// A stored object as `entry` shows it.
    pub fn show(&self, entry: &KindEntry, object: &Arc<Object>) -> StatusResult<Arc<Object>> {
        let Some(converter) = entry.converter_for(object) else { return Ok(entry.show(object)) };
        let stored = serde_json::from_slice(&object.bytes()).map_err(Status::internal)?;
        let converted = self.call_webhook(converter, stored, &entry.kind.api_version())?;
        entry.from_converted(object, converted)
    }

    /// An object of `entry` as it is to be stored.
    pub fn stored<'v>(&self, entry: &KindEntry, shown: &'v Value) -> StatusResult<Cow<'v, Value>> {
        let version = entry.stored_version();
        match entry.converter() {
            Some(converter) if version != entry.kind.api_version() => {
                self.call_webhook(converter, shown.clone(), &version).map(Cow::Owned)
            }
            _ => Ok(entry.store(shown)),
        }
    }

    /// An object of one entry as another entry of the same kind shows it.
    pub fn converted(&self, from: &KindEntry, object: &Value, to: &KindEntry) -> StatusResult<Value> {
        match from.converter() {
            Some(converter) => self.call_webhook(converter, object.clone(), &to.kind.api_version()),
            None => Ok(from.converted(object, to)),
        }
    }

    fn call_webhook(&self, converter: &ConversionWebhook, object: Value, version: &str) -> StatusResult<Value> {
        let question = converter.question(vec![object], version);
        match self.answers.converted(&question) {
            Some(answer) => answer.clone().map(|mut objects| objects.remove(0)),
            None => {
                self.pending.borrow_mut().ask_for(question);
                Err(awaiting_webhooks())
            }
        }
    }
}
