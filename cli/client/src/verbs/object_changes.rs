//! What `label`, `annotate`, `taint` and `edit` share: they select objects, and patch each according to its current state.

use clap::Args;
use copepod_api::{
    Kind,
    json::{at, set_field},
};
use http::Method;
use kube_core::params::ListParams;
use serde_json::Value;

use crate::{
    cluster::targets,
    connection::Client,
    error::{CliError, CliResult},
    flags,
    output::{counted, text},
};

/// How often a patch is computed while others keep changing the object.
const ATTEMPTS_MAX: usize = 10;

#[derive(Args)]
pub struct ObjectChangeFlags {
    /// Update the objects that match this label selector
    #[arg(long, short = 'l')]
    selector: Option<String>,
    /// Update all objects of the type
    #[arg(long, conflicts_with = "selector")]
    all: bool,
    /// Allow existing values to be overwritten
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "false", default_missing_value = "true")]
    pub overwrite: bool,
    /// Validate the change without applying it
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = flags::is_dry_run())]
    dry_run: bool,
}

/// An object as it was read.
pub struct SelectedObject {
    pub kind: &'static Kind,
    pub value: Value,
}

/// Computes a merge patch from an object's current state, and the word that reports it, such as `labeled`.
pub type PatchMaker<'a> = &'a (dyn Fn(&Value) -> CliResult<(Value, &'static str)> + Sync);

impl ObjectChangeFlags {
    pub async fn select(
        &self,
        client: &Client,
        namespace: Option<&str>,
        words: &[String],
    ) -> CliResult<Vec<SelectedObject>> {
        let scope = namespace.unwrap_or(client.namespace());
        let is_bulk = self.all || self.selector.is_some();
        let wanted =
            if is_bulk { targets::parse(client, words).await? } else { targets::resolve(client, scope, words).await? };

        for (kind, name) in &wanted {
            match (name, is_bulk) {
                (Some(_), false) => (),
                (Some(_), true) => return Err(CliError::new("names cannot be combined with -l or --all")),
                (None, true) => targets::check_scope(kind, namespace)?,
                (None, false) => {
                    return Err(CliError::new(format!("which {}?", kind.plural))
                        .hint("name them, select them with -l, or pass --all"));
                }
            }
        }
        SelectedObject::read_all(client, scope, wanted, self.selector.as_deref()).await
    }

    /// Patches and reports each object. As in kubectl, a failure does not stop the others.
    pub async fn patch_all(&self, client: &Client, objects: &[SelectedObject], make: PatchMaker<'_>) -> CliResult {
        let suffix = if self.dry_run { " (dry run)" } else { "" };
        let mut n_failed = 0_usize;

        client.consent().preview_if(self.dry_run);
        if objects.len() > 1 && !self.dry_run {
            // All are reviewed before the first is changed. Any other failure is reported below.
            let preview = client.without_warnings().previewing();
            for object in objects {
                drop(object.patch(&preview, true, make).await);
            }
            client.obtain_consent(preview.consent().unaccepted()).await?;
        }

        for object in objects {
            match object.patch(client, self.dry_run, make).await {
                Ok((_, outcome)) => println!("{} {outcome}{suffix}", object.label()),
                Err(error) if objects.len() == 1 => return Err(error),
                Err(error) => {
                    eprintln!("{}: {error}", object.label());
                    n_failed += 1;
                }
            }
        }

        if n_failed > 0 {
            return Err(CliError::new(format!("{} could not be changed", counted(n_failed, "object"))));
        }
        Ok(())
    }
}

impl SelectedObject {
    /// Reads the objects. A kind without a name stands for all of its objects that match `selector`.
    pub async fn read_all(
        client: &Client,
        namespace: &str,
        wanted: Vec<(&'static Kind, Option<String>)>,
        selector: Option<&str>,
    ) -> CliResult<Vec<SelectedObject>> {
        let params = ListParams { label_selector: selector.map(str::to_owned), ..ListParams::default() };
        let mut objects = Vec::new();
        for (kind, name) in wanted {
            let api = client.api_of(kind, namespace);
            let values = match name {
                Some(name) => vec![api.get(&name).await??],
                None => api.list(params.clone()).await?,
            };
            objects.extend(values.into_iter().map(|value| SelectedObject { kind, value }));
        }

        if objects.is_empty() {
            eprintln!("no resources found");
        }
        Ok(objects)
    }

    pub fn name(&self) -> &str {
        text(at(&self.value, "metadata.name"))
    }

    pub fn namespace(&self) -> &str {
        text(at(&self.value, "metadata.namespace"))
    }

    pub fn label(&self) -> String {
        targets::for_stdout(targets::label(self.kind, self.name()))
    }

    pub async fn read_again(&self, client: &Client) -> CliResult<Value> {
        Ok(client.api_of(self.kind, self.namespace()).get(self.name()).await??)
    }

    /// Applies a patch only to the state that it was computed from. Returns the patched object and the reporting word.
    pub async fn patch(
        &self,
        client: &Client,
        is_dry_run: bool,
        make: PatchMaker<'_>,
    ) -> CliResult<(Value, &'static str)> {
        let path = client.api_of(self.kind, self.namespace()).path(self.name());
        let path = format!("{path}?fieldValidation=Strict{}", if is_dry_run { "&dryRun=All" } else { "" });
        let mut current = self.value.clone();
        let mut n_attempts = 1;

        loop {
            let (mut patch, outcome) = make(&current)?;
            set_field(&mut patch, ["metadata", "resourceVersion"], at(&current, "metadata.resourceVersion").clone());

            match client.send(Method::PATCH, &path, "application/merge-patch+json", patch.to_string().into()).await? {
                Err(status) if status.code() == 409 && n_attempts < ATTEMPTS_MAX => n_attempts += 1,
                response => return Ok((response?, outcome)),
            }

            current = self.read_again(client).await?;
            if at(&current, "metadata.uid") != at(&self.value, "metadata.uid") {
                return Err(CliError::new(format!("{} was deleted and created again in the meantime", self.label())));
            }
        }
    }
}
