//! Selects the kubeconfig of a command: `--kubeconfig`, `KUBECONFIG`, the local cluster in `COPEPOD_LAB`, this machine's
//! server, `~/.kube/config`. The last two change places while the current context is that of a local cluster.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use super::{
    Global, KubeconfigDocuments, KubeconfigFiles, KubeconfigList, kubeconfig_files::resolved, listed_kubeconfigs,
};
use crate::{
    error::{CliError, CliResult},
    os::{self, RUNS_CLUSTERS, paths},
};

/// The files that a command reads, and its context if that is not their current one.
pub struct KubeconfigSelection {
    pub paths: Vec<PathBuf>,
    pub context: Option<String>,
}

pub fn select(global: &Global) -> CliResult<KubeconfigSelection> {
    let context = global.context.clone();
    if let Some(path) = &global.kubeconfig {
        return Ok(KubeconfigSelection { paths: vec![path.clone()], context });
    }
    if let Some(paths) = existing_listed_files()? {
        return Ok(KubeconfigSelection { paths, context });
    }

    let own = paths::kube_directory().ok().map(|directory| directory.join("config")).filter(|path| path.exists());
    let default = default_selection(global, own.as_deref());
    let Some(name) = &context else { return default };

    // The user's contexts are available even if another file is the default.
    let default = default.map(|selection| selection.paths);
    let has_context = |path: &PathBuf| read(path).is_some_and(|it| it.get(KubeconfigList::Contexts, name).is_some());
    let paths = match own {
        Some(own) if !default.iter().flatten().any(has_context) => vec![own],
        _ => default?,
    };
    Ok(KubeconfigSelection { paths, context })
}

/// Returns a kubeconfig with which the same flags reach the same cluster, even without `COPEPOD_LAB`.
pub fn find_kubeconfig(global: &Global) -> CliResult<PathBuf> {
    let mut selection = select(global)?;
    if global.context.is_none() && selection.context.is_some() {
        // `COPEPOD_LAB` has chosen a context that is not the current one of its file.
        return Ok(paths::lab_kubeconfig());
    }

    Ok(selection.paths.swap_remove(0))
}

/// Warns if commands without flags do not follow the current context of the file at `path`.
pub fn warn_if_not_preferred(global: &Global, path: &Path) {
    if global.kubeconfig.is_some() {
        return;
    }
    let Ok(selection) = select(&Global { server_directory: global.server_directory, ..Global::default() }) else {
        return;
    };

    let preferred = &selection.paths[0];
    if resolved(preferred) != path {
        eprintln!("warning: copepod prefers {} here; set KUBECONFIG={}", preferred.display(), path.display());
    } else if selection.context.is_some() {
        eprintln!("warning: copepod prefers the local cluster {}; unset COPEPOD_LAB", paths::lab_name());
    }
}

/// The file that is empty if `copepod up` has offered the local cluster as a context, and says "no" if that has failed.
pub fn context_marker() -> PathBuf {
    paths::lab_dir().join("has-context")
}

/// Returns the files in `KUBECONFIG` that exist, or `None` if the variable is not set.
fn existing_listed_files() -> CliResult<Option<Vec<PathBuf>>> {
    let mut listed = listed_kubeconfigs();
    if listed.is_empty() {
        return Ok(None);
    }

    listed.retain(|path| path.exists());
    if listed.is_empty() {
        let variable = std::env::var_os("KUBECONFIG").unwrap_or_default();
        let message = format!("none of the files in KUBECONFIG exists: {}", variable.to_string_lossy());
        return Err(CliError::new(message).hint("correct the variable, or unset it to use ~/.kube/config"));
    }
    Ok(Some(listed))
}

/// Selects a kubeconfig when neither a flag nor `KUBECONFIG` does. `own` is `~/.kube/config`, if that exists.
fn default_selection(global: &Global, own: Option<&Path>) -> CliResult<KubeconfigSelection> {
    let config = own.and_then(read);
    let current_lab = config.as_ref().and_then(KubeconfigDocuments::current_local_cluster);
    let is_lab_named = RUNS_CLUSTERS && std::env::var_os("COPEPOD_LAB").is_some_and(|name| !name.is_empty());
    let lab_file = paths::lab_kubeconfig();

    if is_lab_named && lab_file.exists() {
        return Ok(match own.zip(config.as_ref().and_then(context_of_named_lab)) {
            Some((own, context)) => KubeconfigSelection { paths: vec![own.to_owned()], context },
            None => whole_file(&lab_file),
        });
    }

    let lab_of_caller = selected_before_sudo();
    let is_selected_before_sudo = lab_of_caller == Some(paths::lab_name());
    if RUNS_CLUSTERS && File::open(&lab_file).is_ok() && (is_without_context() || is_selected_before_sudo) {
        return Ok(whole_file(&lab_file));
    }
    if let Some(own) = own
        && current_lab.is_some_and(|name| !is_lab_named || name == paths::lab_name())
    {
        return Ok(whole_file(own));
    }
    // Root does not find a simulated cluster, or one whose name sudo has dropped, and must not use another cluster instead.
    if let Some(name) = lab_of_caller.filter(|_| is_selected_before_sudo || !is_lab_named) {
        let message = format!("your current context is the local cluster {name}, which root does not find");
        return Err(CliError::new(message).hint("run this command without sudo, or choose a cluster with --kubeconfig"));
    }

    // The next candidates are usually production clusters.
    if is_lab_named {
        let message = format!("there is no local cluster {}", paths::lab_name());
        return Err(CliError::new(message).hint("start it with `copepod up`, or unset COPEPOD_LAB"));
    }

    let of_server = global.server_directory.map(|directory| directory().join("admin.kubeconfig"));
    of_server.as_deref().filter(|path| path.exists()).or(own).map(whole_file).ok_or_else(no_kubeconfig)
}

fn whole_file(path: &Path) -> KubeconfigSelection {
    KubeconfigSelection { paths: vec![path.to_owned()], context: None }
}

/// Reads a kubeconfig for a decision. If the file is invalid, the error is reported when a command uses it.
fn read(path: &Path) -> Option<KubeconfigDocuments> {
    KubeconfigFiles::single(path).read().ok()
}

/// Returns the user's context for the local cluster in `COPEPOD_LAB`, as `Some(None)` if it is the current context. One
/// that is left from a deleted cluster of the same name does not count.
fn context_of_named_lab(config: &KubeconfigDocuments) -> Option<Option<String>> {
    const AUTHORITY: &str = "certificate-authority-data";
    let (_, entry) = config.local_entry(&paths::lab_name())?;

    if let Some(lab) = read(&paths::lab_kubeconfig())
        && lab.entries(KubeconfigList::Clusters).values().all(|cluster| cluster[AUTHORITY] != entry[AUTHORITY])
    {
        return None;
    }

    let context = config.local_context(&paths::lab_name())?;
    Some((config.current_context() != Some(context)).then(|| context.to_owned()))
}

/// Whether `copepod up` has failed to add a context for the local cluster. Such a cluster stays the default until the next
/// `copepod up`, so that its commands do not reach a remote cluster.
fn is_without_context() -> bool {
    fs::metadata(context_marker()).is_ok_and(|marker| marker.len() > 0)
}

/// Returns the local cluster that is the current context of the user who ran sudo. `sudo copepod up` adds the context to
/// that user's kubeconfig, and the next command with sudo has to reach the same cluster.
fn selected_before_sudo() -> Option<String> {
    os::sudo_user()?;

    os::as_caller(|home| Ok(home.and_then(|it| read(&it.join(".kube/config"))?.current_local_cluster()))).ok()?
}

fn no_kubeconfig() -> CliError {
    let create = match RUNS_CLUSTERS {
        true => "start a local cluster with `copepod up`",
        false => "create a cluster with `copepod install both --ssh USER@HOST`",
    };
    CliError::new("no kubeconfig found")
        .hint(format!("log in with `copepod login`, {create}, or set --kubeconfig or KUBECONFIG"))
}
