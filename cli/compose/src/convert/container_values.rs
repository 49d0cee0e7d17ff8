//! Reads the environment of a container back from objects, wherever a conversion has put each value.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    compose::literal_keys,
    json::{find, find_text, list_at, map_at, text_at},
    validation::names,
};
use serde_json::Value;

#[derive(PartialEq)]
pub struct ContainerValue {
    pub text: String,
    /// Whether the value is known to be written out in the Compose file.
    pub is_literal: bool,
}

/// Returns the variables of a container, without those whose Secret is not among `objects`.
pub fn container_values(container: &Value, objects: &[Value]) -> BTreeMap<String, ContainerValue> {
    let secret = |name: &str| objects.iter().find(|it| it["kind"] == "Secret" && it["metadata"]["name"] == name);

    let mut values = BTreeMap::new();
    for source in list_at(container, "envFrom").iter().filter_map(|it| secret(find_text(it, "secretRef.name")?)) {
        let literals = literal_keys(source);
        let keys = map_at(source, "data").map(|(key, _)| key);
        values.extend(keys.filter_map(|key| Some((key.to_owned(), value_in(source, key, &literals)?))));
    }

    for variable in list_at(container, "env") {
        let name = text_at(variable, "name");
        let value = match find(variable, "valueFrom.secretKeyRef") {
            Some(source) => {
                secret(text_at(source, "name")).and_then(|it| value_in(it, text_at(source, "key"), &literal_keys(it)))
            }
            None => {
                // Version 0.3.0 also left a supplied value in the spec, if its name was not a valid key.
                let is_literal = names::config_key(name).is_ok();
                Some(ContainerValue { text: text_at(variable, "value").replace("$$", "$"), is_literal })
            }
        };
        values.extend(value.map(|value| (name.to_owned(), value)));
    }
    values
}

fn value_in(secret: &Value, key: &str, literals: &BTreeSet<&str>) -> Option<ContainerValue> {
    let bytes = BASE64_STANDARD.decode(secret["data"][key].as_str()?).ok()?;
    Some(ContainerValue { text: String::from_utf8(bytes).ok()?, is_literal: literals.contains(key) })
}
