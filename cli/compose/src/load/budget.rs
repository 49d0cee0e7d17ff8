//! Limits how far aliases, variables and `extends` may multiply the text of a project.

use crate::{
    Checked,
    tree::{YamlNode, YamlValue},
};

const EXPANDED_BYTES_MAX: usize = 64 << 20;

/// What a value counts in addition to its text, so that empty values are limited too.
const VALUE_BYTES: usize = 64;

/// The longest `NAME=value`, with its terminator, that Linux passes to a program if pages have 4 KiB.
const VARIABLE_BYTES_MAX: usize = 128 << 10;

/// Refuses a variable with which a container could not start.
pub fn check_variable_size(name: &str, value: &str) -> Result<(), String> {
    if name.len() + value.len() + 2 > VARIABLE_BYTES_MAX {
        return Err(format!(
            "the variable {name} exceeds the limit of {} KiB; mount large values as files",
            VARIABLE_BYTES_MAX >> 10
        ));
    }
    Ok(())
}

#[derive(Clone, Default)]
pub struct ExpansionBudget {
    n_bytes: usize,
}

impl ExpansionBudget {
    pub fn charge(&mut self, n_bytes: usize) -> Result<(), String> {
        self.n_bytes += n_bytes;
        if self.n_bytes > EXPANDED_BYTES_MAX {
            return Err(format!(
                "aliases, variables and extends expand to more than {} MiB; mount large values as files",
                EXPANDED_BYTES_MAX >> 20
            ));
        }
        Ok(())
    }

    /// Counts a setting and everything in it.
    pub fn charge_tree(&mut self, setting: &YamlNode) -> Checked {
        let text_bytes = if let YamlValue::Text(text) = &setting.value { text.len() } else { 0 };
        self.charge(VALUE_BYTES + setting.key.len() + text_bytes).map_err(|why| setting.message(why))?;
        setting.children().iter().try_for_each(|child| self.charge_tree(child))
    }
}
