//! Adds a context to a kubeconfig, and keeps everything else in it.
//!
//! A context is named `USER@CLUSTER`. Names of clusters are not unique, so a name never decides what is replaced. The
//! entries of an earlier login of the same user to the same cluster are updated, and new entries get an unused name.

use std::path::{Path, PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::json::{self, text};
use copepod_base::AtomicFile;
use copepod_identity::fingerprints;
use serde_json::{Value, json};

use super::{
    Client, ClusterIdentity, EntryOrigin, Global, KubeconfigDocuments, KubeconfigFiles,
    KubeconfigList::{self, Clusters, Contexts, Users},
    is_of_local_cluster, listed_kubeconfigs,
};
use crate::error::{CliError, CliResult, ErrorContext};

/// The user of an `admin.kubeconfig`, after whom its context is named.
const ADMIN: &str = "admin";

/// A kubeconfig that is known to be writable, so that no credential is issued and then lost.
pub struct KubeconfigUpdate {
    /// The file that gets new entries.
    pub path: PathBuf,
    files: KubeconfigFiles,
}

impl KubeconfigUpdate {
    /// Opens the files that kubectl and Helm read, except those that `copepod down` deletes.
    pub fn of_user(global: &Global) -> CliResult<KubeconfigUpdate> {
        let lasting = listed_kubeconfigs().into_iter().filter(|path| !is_of_local_cluster(path)).collect();
        let files = KubeconfigFiles::of_user(global.kubeconfig.as_deref(), lasting)?;

        KubeconfigUpdate::of_files(files.with_first_as_primary())
    }

    pub fn open(path: &Path) -> CliResult<KubeconfigUpdate> {
        KubeconfigUpdate::of_files(KubeconfigFiles::single(path))
    }

    /// Fails if `add` would refuse this name for a context of the client's cluster.
    pub fn check_name(&self, name: &str, client: &Client) -> CliResult {
        check_name(&self.files.read()?, name, &cluster_entry(client))
    }

    /// Writes a context, and makes it the current one.
    pub fn add(self, context: &NewContext) -> CliResult<AddedContext> {
        self.files.update(|config| context.add_to(config))
    }

    fn of_files(files: KubeconfigFiles) -> CliResult<KubeconfigUpdate> {
        let path = files.primary();
        files.update(|_| {
            AtomicFile::create(&path, 0o600).map(drop).context(format_args!("cannot write {}", path.display()))
        })?;

        Ok(KubeconfigUpdate { path, files })
    }
}

/// A context that is to be written, with its cluster and user entries.
#[derive(Clone)]
pub struct NewContext {
    /// The name that the user has chosen.
    pub name: Option<String>,
    /// Without one, an existing context keeps its namespace.
    pub namespace: Option<String>,
    pub origin: EntryOrigin,
    address: String,
    cluster: Value,
    credentials: Value,
}

pub struct AddedContext {
    pub name: String,
    /// The context that was current before, if it is another one.
    pub previous: Option<String>,
}

impl NewContext {
    /// Describes a context for the server of `client`. `credentials` is a user entry of a kubeconfig.
    pub fn new(client: &Client, cluster: &ClusterIdentity, user: &str, credentials: Value) -> NewContext {
        let origin = EntryOrigin {
            user: user.to_owned(),
            cluster: cluster.name_or_address().to_owned(),
            uid: cluster.uid.clone(),
            ..EntryOrigin::default()
        };
        let address = client.address().to_owned();

        NewContext { name: None, namespace: None, origin, address, cluster: cluster_entry(client), credentials }
    }

    /// Describes a context with the certificate of `client`, which is that of an `admin.kubeconfig`.
    pub fn of_admin(client: &Client, cluster: &ClusterIdentity) -> CliResult<NewContext> {
        let (certificate, key) = client.access.client.as_ref().ok_or_else(|| CliError::new("no client certificate"))?;
        let credentials = json!({
            "client-certificate-data": BASE64_STANDARD.encode(certificate),
            "client-key-data": BASE64_STANDARD.encode(key),
        });

        Ok(NewContext::new(client, cluster, ADMIN, credentials))
    }

    /// Makes the context reach its servers through a proxy.
    pub fn with_proxy(mut self, url: &str) -> NewContext {
        copepod_api::json::set_field(&mut self.cluster, ["proxy-url"], json!(url));
        self
    }

    pub fn with_origin(&self, origin: EntryOrigin) -> NewContext {
        NewContext { origin, ..self.clone() }
    }

    /// Adds or updates the context and its entries, and makes it the current one.
    pub fn add_to(&self, config: &mut KubeconfigDocuments) -> CliResult<AddedContext> {
        if let Some(name) = &self.name {
            check_name(config, name, &self.cluster)?;
        }

        let usual_name = format!("{}@{}", self.origin.user, self.origin.cluster);
        let earlier = config.entries(Clusters).into_iter().find(|(name, cluster)| self.replaces(name, cluster));
        let entry = match earlier {
            Some((name, _)) => name.to_owned(),
            None => unused_name(config, &KubeconfigList::ALL, &usual_name),
        };
        self.write_entries(config, &entry);

        let name = self.name.clone().or_else(|| context_of_entry(config, &entry));
        let name = name.unwrap_or_else(|| unused_name(config, &[Contexts], &entry));
        let mut context = config.get(Contexts, &name).filter(|it| it.is_object()).cloned().unwrap_or(json!({}));
        json::set(&mut context, "cluster", entry.as_str());
        json::set(&mut context, "user", entry.as_str());
        match &self.namespace {
            Some(namespace) => json::set(&mut context, "namespace", namespace.as_str()),
            None => json::default(&mut context, "namespace", "default"),
        }
        config.put(Contexts, &name, context);

        let previous = config.current_context().filter(|it| *it != name && config.get(Contexts, it).is_some());
        let previous = previous.map(str::to_owned);
        config.set_current_context(&name);
        Ok(AddedContext { name, previous })
    }

    /// Writes the cluster entry and the user entry, both under `name`.
    pub fn write_entries(&self, config: &mut KubeconfigDocuments, name: &str) {
        let mut origin = self.origin.clone();
        if let Some(earlier) = config.get(Clusters, name) {
            // At an unknown address, this may be a restored copy, which must not fail over to the original.
            let mut servers = EntryOrigin::of_cluster(earlier).unwrap_or_default().servers;
            if earlier["server"] == self.cluster["server"] || servers.values().any(|known| *known == self.address) {
                servers.append(&mut origin.servers);
                origin.servers = servers;
            }
        }

        let mut cluster = self.cluster.clone();
        origin.write_to(&mut cluster);

        config.put(Clusters, name, cluster);
        config.put(Users, name, self.credentials.clone());
    }

    /// Whether a cluster entry is from an earlier login of the same user to the same cluster.
    fn replaces(&self, name: &str, cluster: &Value) -> bool {
        let Some(earlier) = EntryOrigin::of_cluster(cluster).filter(|origin| !origin.user.is_empty()) else {
            // A kubeconfig may have an entry without an origin, which is named after the address.
            return name == format!("{}@{}", self.origin.user, self.address);
        };
        if earlier.local_cluster().is_some() || self.origin.local_cluster().is_some() {
            return earlier.local_cluster() == self.origin.local_cluster();
        }
        if earlier.user != self.origin.user {
            return false;
        }

        if cluster["server"] != self.cluster["server"] {
            // A cluster that was restored from a backup has the same CA, and only its name can distinguish it.
            return trusts(cluster, &self.cluster) && earlier.cluster == self.origin.cluster;
        }

        // One address, such as that of a tunnel, can lead to different clusters. One cluster can also replace its CA.
        let has_other_uid = earlier.uid.is_some() && self.origin.uid.is_some() && earlier.uid != self.origin.uid;
        trusts(cluster, &self.cluster) || !has_other_uid
    }
}

fn cluster_entry(client: &Client) -> Value {
    let fields = [
        ("server", json!(format!("https://{}", client.address()))),
        ("tls-server-name", json!(client.access.tls_server_name)),
        ("certificate-authority-data", json!(BASE64_STANDARD.encode(client.authority_pem()))),
        ("proxy-url", json!(client.access.proxy_url)),
    ];
    fields.into_iter().filter(|(_, value)| *value != "" && !value.is_null()).collect()
}

/// Whether the cluster entry `known` trusts every CA of the entry `new`.
fn trusts(known: &Value, new: &Value) -> bool {
    let [known, new] = [known, new].map(|cluster| {
        let pem = BASE64_STANDARD.decode(text(&cluster["certificate-authority-data"])).unwrap_or_default();
        fingerprints(&String::from_utf8_lossy(&pem))
    });

    !new.is_empty() && new.iter().all(|authority| known.contains(authority))
}

/// Refuses a name that is empty, or that belongs to a context of another cluster than `cluster`.
fn check_name(config: &KubeconfigDocuments, name: &str, cluster: &Value) -> CliResult {
    if name.is_empty() {
        return Err(CliError::new("--context must not be empty"));
    }

    let known = config.get(Contexts, name).and_then(|context| config.get(Clusters, text(&context["cluster"])));
    match known {
        Some(known) if known["server"] != cluster["server"] && !trusts(known, cluster) => {
            let message = format!("the context {name:?} belongs to another cluster, at {}", text(&known["server"]));
            Err(CliError::new(message).hint("choose another name; `copepod config get-contexts` lists those in use"))
        }
        _ => Ok(()),
    }
}

/// Returns a context that uses the cluster entry and the user entry of this name, preferring the one named after them.
fn context_of_entry(config: &KubeconfigDocuments, entry: &str) -> Option<String> {
    let contexts = config.entries(Contexts).into_iter();
    let matching = contexts.filter(|(_, context)| context["cluster"] == entry && context["user"] == entry);

    matching.map(|(name, _)| name).min_by_key(|name| *name != entry).map(str::to_owned)
}

/// Returns `wanted`, with a number appended if one of the lists already has that name.
fn unused_name(config: &KubeconfigDocuments, lists: &[KubeconfigList], wanted: &str) -> String {
    let mut name = wanted.to_owned();
    let mut number = 1;

    while lists.iter().any(|list| config.get(*list, &name).is_some()) {
        number += 1;
        name = format!("{wanted}-{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `USER CLUSTER UID CA ADDRESS [CONTEXT]`. The CA is four characters of base64.
    fn login(line: &str) -> NewContext {
        let words: Vec<&str> = line.split(' ').collect();
        let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", words[3]);
        let origin = EntryOrigin {
            user: words[0].to_owned(),
            cluster: words[1].to_owned(),
            uid: Some(words[2].to_owned()),
            ..EntryOrigin::default()
        };

        NewContext {
            name: words.get(5).map(|name| (*name).to_owned()),
            namespace: None,
            origin,
            address: words[4].to_owned(),
            cluster: json!({
                "server": format!("https://{}", words[4]), "certificate-authority-data": BASE64_STANDARD.encode(pem),
            }),
            credentials: json!({"token": line}),
        }
    }

    #[test]
    fn a_login_replaces_only_that_of_the_same_user_to_the_same_cluster() {
        for (what, second, expected) in [
            ("the same again", "ada prod 1 AAAA a:6443", "ada@prod"),
            ("another address", "ada prod 1 AAAA b:6443", "ada@prod"),
            ("a new CA", "ada prod 1 BBBB a:6443", "ada@prod"),
            ("a new name", "ada live 1 AAAA a:6443", "ada@prod"),
            ("another user", "lin prod 1 AAAA a:6443", "lin@prod"),
            ("another cluster of that name", "ada prod 2 BBBB b:6443", "ada@prod-2"),
            ("another cluster through the same tunnel", "ada prod 2 BBBB a:6443", "ada@prod-2"),
            ("a restored and renamed copy", "ada staging 1 AAAA b:6443", "ada@staging"),
        ] {
            let mut config = KubeconfigDocuments::of_texts(&["kind: Config"]);
            login("ada prod 1 AAAA a:6443").add_to(&mut config).unwrap();

            for _ in 0..2 {
                assert_eq!(login(second).add_to(&mut config).unwrap().name, expected, "{what}");
            }

            let n_entries = if expected == "ada@prod" { 1 } else { 2 };
            assert_eq!(KubeconfigList::ALL.map(|list| config.entries(list).len()), [n_entries; 3], "{what}");
            assert_eq!(config.current_context(), Some(expected), "{what}");
            assert_eq!(config.get(Users, expected).unwrap()["token"], second, "{what}");
        }
    }

    #[test]
    fn a_login_keeps_the_known_servers_unless_its_address_is_unknown() {
        for (address, n_kept) in [("a:6443", 1), ("b:6443", 1), ("restored:6443", 0)] {
            let mut config = KubeconfigDocuments::of_texts(&["kind: Config"]);
            let mut first = login("ada prod 1 AAAA a:6443");
            first.origin.servers.insert("s2".to_owned(), "b:6443".to_owned());
            first.add_to(&mut config).unwrap();

            login(&format!("ada prod 1 AAAA {address}")).add_to(&mut config).unwrap();

            let origin = EntryOrigin::of_cluster(config.get(Clusters, "ada@prod").unwrap()).unwrap();
            assert_eq!(origin.servers.len(), n_kept, "{address}");
        }
    }

    #[test]
    fn a_context_without_an_origin_keeps_its_name_and_namespace() {
        let mut config = KubeconfigDocuments::of_texts(&["
clusters: [{name: 'ada@a:6443', cluster: {server: 'https://a:6443'}}]
users: [{name: 'ada@a:6443', user: {token: old}}]
contexts: [{name: 'ada@a:6443', context: {cluster: 'ada@a:6443', user: 'ada@a:6443', namespace: shop}}]"]);

        let added = login("ada prod 1 AAAA a:6443").add_to(&mut config).unwrap();

        assert_eq!(added.name, "ada@a:6443");
        assert_eq!(config.get(Contexts, &added.name).unwrap()["namespace"], "shop");
        assert_ne!(config.get(Users, &added.name).unwrap()["token"], "old");
    }

    #[test]
    fn a_chosen_name_is_used_and_kept_but_never_taken_from_another_cluster() {
        let mut config = KubeconfigDocuments::of_texts(&["kind: Config"]);

        for line in ["ada prod 1 AAAA a:6443 work", "ada prod 1 AAAA a:6443 work", "ada prod 1 AAAA a:6443"] {
            assert_eq!(login(line).add_to(&mut config).unwrap().name, "work");
        }
        assert_eq!(config.entries(Contexts).len(), 1);

        let error = login("ada prod 2 BBBB b:6443 work").add_to(&mut config).err().unwrap();
        assert!(error.message.contains("belongs to another cluster"), "{error}");
    }
}
