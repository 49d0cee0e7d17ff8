//! `copepod edit`.
//!
//! Only the edited fields are sent, so the changes that others make in the meantime stay. The edited file is deleted
//! only after the server has stored the edit.

use std::{
    collections::BTreeSet,
    io::IsTerminal,
    path::{Path, PathBuf},
};

use clap::Args;
use copepod_api::{
    decode::{self, DecodeLimits},
    json::{self, at},
};
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use super::object_changes::SelectedObject;
use crate::{
    cluster::targets,
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    manifests::sources,
    os,
};

/// Starts the lines that this command puts at the top of the file.
const NOTE_PREFIX: &str = "#> ";

#[derive(Args)]
pub struct EditArgs {
    /// Objects to edit, one at a time, as NAME, TYPE/NAME... or TYPE NAME...
    #[arg(required = true)]
    what: Vec<String>,
}

pub async fn run(args: EditArgs, client: &Client, namespace: &str) -> CliResult {
    let wanted = targets::resolve(client, namespace, &args.what).await?;
    let objects = SelectedObject::read_all(client, namespace, wanted, None).await?;
    // After Ctrl-C, the command still has to say where the edit is.
    let stop = os::stop_on_signal();

    for mut object in objects {
        object.value = stop.run_until_cancelled(object.read_again(client)).await.ok_or_else(interrupted)??;
        if let Some(metadata) = object.value.get_mut("metadata") {
            json::remove(metadata, "managedFields");
        }
        let original = with_note("Save and close this file to apply it.", &decode::to_yaml(&object.value));
        let path = create_file(&original)?;

        let outcome = edit(client, &object, &path, &stop).await;
        if outcome.is_err() && read(&path).ok().as_ref() != Some(&original) {
            eprintln!("your edit is saved in {}", path.display());
        } else if let Err(error) = std::fs::remove_file(&path) {
            eprintln!("warning: cannot delete {}: {error}", path.display());
        }
        println!("{} {}", object.label(), outcome?);
    }
    Ok(())
}

/// Opens the editor and stores the result. On a terminal, a refused edit is opened again until it is left unchanged.
async fn edit(
    client: &Client,
    object: &SelectedObject,
    path: &Path,
    stop: &CancellationToken,
) -> CliResult<&'static str> {
    let mut refused = None;

    loop {
        open_editor(path)?;
        let text = read(path)?;
        let error = match stop.run_until_cancelled(store(client, object, &text)).await.ok_or_else(interrupted)? {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };

        // An editor such as `sed -i` may change the file every time, so the same error also ends the loop.
        if error.is_hazard() || !std::io::stdin().is_terminal() || refused.as_ref() == Some(&error.message) {
            return Err(error);
        }
        let note = format!("Correct this error, or close the file to give up: {}", error.message.replace('\n', " "));
        os::write_private(path, with_note(&note, &text).as_bytes())?;
        refused = Some(error.message);
    }
}

async fn store(client: &Client, object: &SelectedObject, text: &str) -> CliResult<&'static str> {
    let original = &object.value;
    let Some(edited) = parse(text, original)? else { return Ok("unchanged") };
    let make = |current: &Value| changes(original, &edited, current, "").map(|patch| (patch, "edited"));

    let (preview, _) = object.patch(client, true, &make).await?;
    if edited["status"] != original["status"] && edited["status"] != preview["status"] {
        return Err(CliError::new("the status is reported by the cluster, and cannot be edited"));
    }

    Ok(object.patch(client, false, &make).await?.1)
}

/// Returns the edited object, or `None` if the file is empty or has no changes.
fn parse(text: &str, original: &Value) -> CliResult<Option<Value>> {
    let mut documents = decode::documents(text, &DecodeLimits::default()).context("invalid YAML")?;
    documents.retain(|document| !document.value.is_null());
    let Some(document) = documents.pop() else { return Ok(None) };
    if !documents.is_empty() {
        return Err(CliError::new("the file must have one object"));
    }
    if let Some(duplicate) = document.duplicates.first() {
        return Err(CliError::new(format!("the field {} is given twice", duplicate.path)));
    }

    let mut edited = document.value;
    for field in ["apiVersion", "kind", "metadata.name", "metadata.namespace"] {
        if at(&edited, field) != at(original, field) {
            return Err(CliError::new(format!("{field} cannot be changed")));
        }
    }

    // People often delete what the cluster has assigned, which is not a change.
    for field in ["creationTimestamp", "generation", "resourceVersion", "uid"] {
        if let Some(value) = original["metadata"].get(field) {
            json::set_field(&mut edited, ["metadata", field], value.clone());
        }
    }
    if let Some(status) = original.get("status").filter(|_| edited["status"].is_null()) {
        json::set(&mut edited, "status", status.clone());
    }
    Ok((edited != *original).then_some(edited))
}

/// Returns the merge patch from `original` to `edited`. It fails if `current` has a third value for an edited field. A
/// list counts as one field.
fn changes(original: &Value, edited: &Value, current: &Value, path: &str) -> CliResult<Value> {
    let is_map = edited.is_object() && current.is_object() && (original.is_object() || original.is_null());
    if !is_map {
        if current != original && current != edited {
            return Err(CliError::new(format!("somebody else has changed {path} in the meantime"))
                .hint("run the command again to edit the current version"));
        }
        return Ok(edited.clone());
    }

    let keys: BTreeSet<&String> =
        [original, edited].into_iter().filter_map(Value::as_object).flat_map(Map::keys).collect();
    let mut patch = Map::new();
    for key in keys {
        if original[key] != edited[key] {
            patch.insert(key.clone(), changes(&original[key], &edited[key], &current[key], &format!("{path}.{key}"))?);
        }
    }
    Ok(Value::Object(patch))
}

/// Puts a note into the first line. It replaces the previous note, so the line numbers in an error stay correct.
fn with_note(note: &str, text: &str) -> String {
    let body: String = text.split_inclusive('\n').skip_while(|line| line.starts_with(NOTE_PREFIX)).collect();
    format!("{NOTE_PREFIX}{note}\n{body}")
}

/// Creates a file that only this user can read, and that outlives the process.
fn create_file(text: &str) -> CliResult<PathBuf> {
    const FAILURE: &str = "cannot create a temporary file";
    let file = tempfile::Builder::new().prefix("copepod-edit-").suffix(".yaml").tempfile().context(FAILURE)?;

    std::fs::write(file.path(), text).context(FAILURE)?;
    file.into_temp_path().keep().context(FAILURE)
}

fn read(path: &Path) -> CliResult<String> {
    Ok(sources::read_file(path)?.text)
}

fn open_editor(path: &Path) -> CliResult {
    const HINT: &str = "set EDITOR to a command that waits until the file is closed, such as `nano` or `code --wait`";
    let mut chosen = ["KUBE_EDITOR", "EDITOR", "VISUAL"].into_iter().filter_map(|name| std::env::var(name).ok());
    let editor = match chosen.find(|editor| !editor.trim().is_empty()) {
        Some(editor) => editor,
        None if std::io::stdin().is_terminal() => os::DEFAULT_EDITOR.to_owned(),
        None => return Err(CliError::new("the default editor needs a terminal").hint(HINT)),
    };

    let status = os::editor_command(&editor, path).status().context(format_args!("cannot run {editor}"))?;
    if !status.success() {
        return Err(CliError::new(format!("the editor `{editor}` failed with {status}")).hint(HINT));
    }
    Ok(())
}

fn interrupted() -> CliError {
    CliError::new("interrupted")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn concurrent_changes_are_kept_or_reported() {
        let original = json!({"data": {"a": "1", "b": "1", "c": "1"}});
        let edited = json!({"data": {"a": "2", "c": "1"}, "labels": {"mine": "1"}});

        let current = json!({"data": {"a": "1", "b": "1", "c": "3"}, "labels": {"theirs": "1"}});
        let patch = changes(&original, &edited, &current, "").unwrap();
        assert_eq!(patch, json!({"data": {"a": "2", "b": null}, "labels": {"mine": "1"}}));

        let current = json!({"data": {"a": "1", "b": "3", "c": "1"}});
        assert!(changes(&original, &edited, &current, "").unwrap_err().message.contains(".data.b"));
    }

    #[test]
    fn a_file_is_refused_if_a_part_of_it_would_be_ignored() {
        let original = json!({"metadata": {"name": "a", "uid": "1"}, "status": {"ready": true}});

        for unchanged in ["", "# nothing\n", "metadata: {name: a}"] {
            assert_eq!(parse(unchanged, &original).unwrap(), None, "{unchanged}");
        }
        for refused in ["metadata: {name: b}", "metadata: {name: a}\nx: 1\nx: 2", "x: 1\n---\nmetadata: {name: a}", "["]
        {
            assert!(parse(refused, &original).is_err(), "{refused}");
        }
    }
}
