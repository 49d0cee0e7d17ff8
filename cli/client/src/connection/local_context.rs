//! The kubeconfig context of a local cluster.
//!
//! It belongs to the user who runs `copepod up`, even under sudo. That user may be unable to read the cluster's own files,
//! so the context has all that commands need, including the addresses of the other servers.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use copepod_api::json::{list, text};
use serde_json::json;

use crate::{
    connection::{
        Client, ClusterIdentity, EXPORTS_DIRECTORY, EntryOrigin, Global, KubeconfigDocuments, KubeconfigFiles,
        KubeconfigList::{Clusters, Contexts, Users},
        NewContext, choose_lab_server, connect, context_marker, is_of_local_cluster, listed_kubeconfigs,
    },
    error::{CliError, CliResult, ErrorContext},
    os::{as_caller, paths, write_private},
    output::plain,
};

/// The context that `add` has selected.
pub struct LocalContext {
    pub name: String,
    pub kubeconfig: PathBuf,
    /// The context that was current before, if it is another one.
    pub previous: Option<String>,
}

/// Adds a context for a running local cluster to the caller's kubeconfig, and makes it the current one.
///
/// Returns `None` if `KUBECONFIG` lists only `/dev/null` or files that belong to local clusters. After a failure,
/// the cluster takes precedence over `~/.kube/config`, whose current context may be production.
pub async fn add(cluster_name: &str, admin_kubeconfig: &[u8]) -> CliResult<Option<LocalContext>> {
    let added = write_context(cluster_name, admin_kubeconfig).await;

    let marker = context_marker();
    if let Err(error) = fs::write(&marker, if added.is_ok() { "" } else { "no" }) {
        eprintln!("warning: {}: {error}; commands may reach another cluster", marker.display());
    }
    added
}

async fn write_context(cluster_name: &str, admin_kubeconfig: &[u8]) -> CliResult<Option<LocalContext>> {
    let client = admin_client(admin_kubeconfig)?;
    let status = client.get("/copepod/v1/server").await??;
    let servers = list(&status["members"]).iter().map(|member| text(&member["address"]).to_owned()).collect();
    let context = new_context(cluster_name, &client, servers)?;

    as_caller(|home| {
        let files = match listed_kubeconfigs().is_empty() {
            true => Some(default_file(&home.ok_or_else(no_home)?)),
            false => listed_files(),
        };
        let Some(files) = files else { return Ok(None) };

        let added = files.update(|config| {
            let replaced_context = context_to_restore(config, cluster_name);
            context.with_origin(EntryOrigin { replaced_context, ..context.origin.clone() }).add_to(config)
        })?;
        Ok(Some(LocalContext { name: added.name, kubeconfig: files.primary(), previous: added.previous }))
    })
}

/// Tells the user where commands go after `add`. A failure is only a warning, because the cluster is running.
pub fn report(added: &CliResult<Option<LocalContext>>) {
    if let Err(error) = added {
        eprintln!("warning: no context was added: {}", error.message);
        eprintln!("copepod uses the local cluster unless KUBECONFIG is set, but kubectl may reach another one");
    }
    let Ok(Some(context)) = added else {
        println!("  export KUBECONFIG=$(copepod kubeconfig)   # to use this cluster");
        return;
    };

    println!("{} is now the current context of {}", plain(&context.name), context.kubeconfig.display());
    if let Some(previous) = &context.previous {
        println!("to return to the previous one, run `copepod config use-context {}`", plain(previous));
    }
}

/// Removes the contexts of a local cluster from the caller's kubeconfig.
///
/// A script gets back the context that `add` has replaced, because its next command expects that cluster. A person may
/// have forgotten which one that was, so on a terminal no other context becomes the current one.
pub fn remove(cluster_name: &str, is_script: bool) -> CliResult {
    as_caller(|home| {
        let mut restored = Vec::new();
        update_where_present(cluster_name, home.as_deref(), |config| {
            if is_script {
                restored.extend(restore_context(config, cluster_name));
            }
            remove_from(config, cluster_name);
        })?;
        for name in restored {
            println!("{} is the current context again", plain(&name));
        }

        let Some(directory) = home.map(|home| home.join(EXPORTS_DIRECTORY).join(cluster_name)) else { return Ok(()) };
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.context(directory.display()),
        }
    })
}

/// Gives the local cluster's own kubeconfig, and the caller's context for it, the address and the current credentials of a
/// server that answers.
pub async fn renew() -> CliResult {
    choose_lab_server().await?;

    let cluster_name = paths::lab_name();
    let path = paths::lab_kubeconfig();
    let client = admin_client(&fs::read(&path).context(path.display())?)?;
    let context = new_context(&cluster_name, &client, Vec::new())?;

    let renewed = as_caller(|home| {
        update_where_present(&cluster_name, home.as_deref(), |config| {
            let Some((entry, cluster)) = config.local_entry(&cluster_name) else { return };
            let Some(origin) = EntryOrigin::of_cluster(cluster) else { return };
            let entry = entry.to_owned();
            context.with_origin(origin).write_entries(config, &entry);
        })
    });
    if let Err(error) = renewed {
        eprintln!("warning: the context of the local cluster was not updated: {}", error.message);
    }
    Ok(())
}

/// Whether the local cluster's servers belong to another user, so that this user has only copies of their kubeconfigs.
pub fn is_only_access() -> bool {
    fs::File::open(paths::lab_dir().join("s1/admin.kubeconfig"))
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Copies the context of a local cluster to a kubeconfig of its own, with a server that answers. Returns its path.
///
/// If `copepod up` has added no context, the copy is made from the cluster's own kubeconfig and the addresses in `servers`.
pub async fn export(cluster_name: &str, servers: Vec<String>) -> CliResult<PathBuf> {
    let home = crate::os::home_directory().ok_or_else(no_home)?;
    let path = home.join(EXPORTS_DIRECTORY).join(cluster_name).join("kubeconfig");

    let mut configs = candidate_files(Some(&home)).filter_map(|files| files.read().ok());
    if let Some(copy) = configs.find_map(|config| standalone_copy(&config, cluster_name)) {
        copepod_base::create_directories(path.parent().unwrap_or(&path), 0o700).context(path.display())?;
        write_private(&path, copy.as_bytes())?;
    } else if let Ok(admin_kubeconfig) = fs::read(paths::lab_kubeconfig()) {
        let context = new_context(cluster_name, &admin_client(&admin_kubeconfig)?, servers)?;
        KubeconfigFiles::single(&path).update(|config| context.add_to(config))?;
    } else {
        let message = format!("the local cluster {cluster_name} has no context in your kubeconfig");
        return Err(CliError::new(message).hint("run `copepod up` again to add it"));
    }

    // Connecting replaces the address of a server that is stopped.
    connect(&Global { kubeconfig: Some(path.clone()), ..Global::default() }).await?;
    Ok(path)
}

fn admin_client(admin_kubeconfig: &[u8]) -> CliResult<Client> {
    Client::of_admin_kubeconfig("admin.kubeconfig", &String::from_utf8_lossy(admin_kubeconfig))
}

fn new_context(cluster_name: &str, client: &Client, servers: Vec<String>) -> CliResult<NewContext> {
    let cluster = ClusterIdentity { name: Some(cluster_name.to_owned()), uid: None, address: client.address().into() };
    let mut context = NewContext::of_admin(client, &cluster)?;

    context.origin.local_servers = servers;
    Ok(context)
}

fn no_home() -> CliError {
    CliError::new("HOME is not set")
}

fn default_file(home: &Path) -> KubeconfigFiles {
    KubeconfigFiles::single(&home.join(".kube/config"))
}

/// Returns the files in `KUBECONFIG` that can keep a context.
fn listed_files() -> Option<KubeconfigFiles> {
    let mut listed = listed_kubeconfigs();
    listed.retain(|path| !is_of_local_cluster(path) && (path.is_file() || !path.exists()));

    KubeconfigFiles::of_list(listed)
}

/// Returns the kubeconfigs that may have the context. `KUBECONFIG` is often set only after `copepod up` has run.
fn candidate_files(home: Option<&Path>) -> impl Iterator<Item = KubeconfigFiles> {
    listed_files().into_iter().chain(home.map(default_file))
}

/// Applies `edit` to each of the caller's kubeconfigs that has an entry for the cluster. The others are not even locked.
fn update_where_present(
    cluster_name: &str,
    home: Option<&Path>,
    mut edit: impl FnMut(&mut KubeconfigDocuments),
) -> CliResult {
    for files in candidate_files(home) {
        if files.read().is_ok_and(|config| config.local_entry(cluster_name).is_some()) {
            files.update(|config| {
                edit(config);
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// Returns the context that should be current after a local cluster is removed: the current one, or if that belongs to
/// the cluster, the one that `up` has replaced.
fn context_to_restore(config: &KubeconfigDocuments, cluster_name: &str) -> Option<String> {
    let mut rest = config.clone();
    remove_from(&mut rest, cluster_name);

    let current = config.current_context()?.to_owned();
    let replaced = replaced_context(config, cluster_name);
    [Some(current), replaced].into_iter().flatten().find(|name| rest.get(Contexts, name).is_some())
}

fn replaced_context(config: &KubeconfigDocuments, cluster_name: &str) -> Option<String> {
    let (_, cluster) = config.local_entry(cluster_name)?;
    EntryOrigin::of_cluster(cluster)?.replaced_context
}

/// Selects the context that `up` has replaced, unless the user has left the local cluster since. Returns its name.
fn restore_context(config: &mut KubeconfigDocuments, cluster_name: &str) -> Option<String> {
    let name =
        context_to_restore(config, cluster_name).filter(|name| config.current_context() != Some(name.as_str()))?;
    config.set_current_context(&name);
    Some(name)
}

/// Removes the entries that `up` has written for a local cluster, those of logins to it, and all contexts that use them.
fn remove_from(config: &mut KubeconfigDocuments, cluster_name: &str) {
    const AUTHORITY: &str = "certificate-authority-data";
    let Some((local_entry, local)) = config.local_entry(cluster_name) else { return };
    let servers = EntryOrigin::of_cluster(local).map(|origin| origin.local_servers).unwrap_or_default();

    let replaced = replaced_context(config, cluster_name);

    let mut entries = vec![local_entry.to_owned()];
    for (name, cluster) in config.entries(Clusters) {
        let is_at_server = servers.iter().any(|address| cluster["server"] == format!("https://{address}"));
        let is_login = EntryOrigin::of_cluster(cluster).is_some_and(|origin| origin.local_cluster().is_none());
        if is_login && is_at_server && cluster[AUTHORITY] == local[AUTHORITY] {
            entries.push(name.to_owned());
        }
    }

    for entry in entries {
        let contexts: Vec<String> = config.contexts_of(&entry).into_iter().map(str::to_owned).collect();
        for context in &contexts {
            config.remove_context(context);
            pass_on_replaced_context(config, context, replaced.as_deref());
        }
        config.remove(Clusters, &entry);
        config.remove(Users, &entry);
    }
}

/// Makes the local clusters that have replaced a removed context return to its predecessor instead.
fn pass_on_replaced_context(config: &mut KubeconfigDocuments, removed: &str, predecessor: Option<&str>) {
    let clusters = config.entries(Clusters).into_iter();
    let clusters: Vec<_> = clusters.map(|(name, cluster)| (name.to_owned(), cluster.clone())).collect();

    for (name, mut cluster) in clusters {
        if let Some(mut origin) = EntryOrigin::of_cluster(&cluster)
            && origin.replaced_context.as_deref() == Some(removed)
        {
            origin.replaced_context = predecessor.map(str::to_owned);
            origin.write_to(&mut cluster);
            config.put(Clusters, &name, cluster);
        }
    }
}

/// Returns the text of a kubeconfig that has only the context of a local cluster.
fn standalone_copy(config: &KubeconfigDocuments, cluster_name: &str) -> Option<String> {
    let (entry, cluster) = config.local_entry(cluster_name)?;
    let copy = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": entry,
        "clusters": [{"name": entry, "cluster": cluster}],
        "users": [{"name": entry, "user": config.get(Users, entry)?}],
        "contexts": [{"name": entry, "context": {"cluster": entry, "user": entry}}],
    });

    Some(copepod_api::decode::to_yaml(&copy))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The local cluster `a` has replaced the context `prod`, and `b` has replaced `a`.
    fn with_two_local_clusters(current: &str) -> KubeconfigDocuments {
        let cluster = |name: &str, replaced: &str| {
            let origin = json!({"cluster": name, "localServers": [name], "replacedContext": replaced});
            json!({"name": name, "cluster": {"extensions": [{"name": "copepod.io/origin", "extension": origin}]}})
        };
        let contexts = ["a", "b", "prod", "staging"].map(|name| json!({"name": name, "context": {"cluster": name}}));
        let clusters = [cluster("a", "prod"), cluster("b", "a")];
        let config = json!({"current-context": current, "clusters": clusters, "contexts": contexts});

        KubeconfigDocuments::of_texts(&[config.to_string().as_str()])
    }

    #[test]
    fn the_replaced_context_returns_unless_another_was_chosen() {
        for (current, removed, expected) in [
            ("a", "a", "prod"),
            ("b", "b", "a"),
            ("b", "b a", "prod"),
            ("b", "a b", "prod"),
            ("staging", "a b", "staging"),
        ] {
            let mut config = with_two_local_clusters(current);
            for name in removed.split(' ') {
                restore_context(&mut config, name);
                remove_from(&mut config, name);
            }
            assert_eq!(config.current_context(), Some(expected), "{current}, without {removed}");
        }
    }

    #[test]
    fn a_deleted_context_does_not_return() {
        let mut config = with_two_local_clusters("a");
        config.remove_context("prod");

        assert_eq!(restore_context(&mut config, "a"), None);
    }

    #[test]
    fn only_the_entries_of_the_local_cluster_are_removed() {
        let mut config = KubeconfigDocuments::of_texts(&["
current-context: renamed
clusters:
- {name: admin@lab, cluster: {server: 'https://remote:6443', extensions: [{name: copepod.io/origin, extension: {cluster: lab}}]}}
- name: admin@lab-2
  cluster:
    server: https://s1:6443
    extensions: [{name: copepod.io/origin, extension: {cluster: lab, localServers: ['s1:6443', 's2:6443']}}]
- {name: ada@lab, cluster: {server: 'https://s2:6443', extensions: [{name: copepod.io/origin, extension: {cluster: lab}}]}}
users: [{name: admin@lab}, {name: admin@lab-2}, {name: ada@lab}]
contexts:
- {name: admin@lab, context: {cluster: admin@lab, user: admin@lab}}
- {name: renamed, context: {cluster: admin@lab-2, user: admin@lab-2}}
- {name: ada@lab, context: {cluster: ada@lab, user: ada@lab}}"]);
        assert_eq!(config.current_local_cluster().as_deref(), Some("lab"));

        remove_from(&mut config, "other");
        assert_eq!(config.entries(Contexts).len(), 3);

        remove_from(&mut config, "lab");
        for kind in [Clusters, Users, Contexts] {
            assert_eq!(Vec::from_iter(config.entries(kind).into_keys()), ["admin@lab"]);
        }
        assert_eq!(config.current_context(), None);
    }
}
