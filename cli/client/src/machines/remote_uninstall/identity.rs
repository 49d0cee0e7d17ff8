//! Reads from a machine's files which node and server it is, and what else is on its disk.
//!
//! Names are not enough: a replacement may have taken them. A node is identified by its key, and a server by its ID.

use std::path::Path;

use copepod_api::{
    json::{list_at, text_at},
    node::restriction::NODE_KEY_ANNOTATION,
    shell_word,
    volume_copies::CopyQuery,
};
use copepod_identity::{certified_key, fingerprints, user_of_certificate};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;

use super::data::is_available;
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    machines::remote_install::{
        machine::{RemoteMachine, data_directory, is_serving, read, services},
        shell::{RootShell, host_name},
    },
    os::paths::{AGENT_DIR, ETC, IMAGES_DIR, RUN_DIR, SERVER_DIR},
    volumes::volume_copies,
};

const LOCAL_ADVICE: &str = "run `copepod uninstall` on the machine, which deletes its data and changes no cluster";

pub struct RetiringMachine {
    pub program: Option<String>,
    /// The host that SSH connects to.
    pub host: Option<String>,
    pub node: Option<NodeOnDisk>,
    pub server: Option<ServerOnDisk>,
    /// What `inspect_disk` has found in the directories that `uninstall` deletes.
    pub unique_files: Vec<String>,
    agent_dir: String,
    server_dir: String,
}

pub struct NodeOnDisk {
    pub name: String,
    key_hash: String,
}

pub struct ServerOnDisk {
    /// Empty if the server has not recorded it.
    pub name: String,
    pub address: String,
    id: u64,
    /// Whether it last knew of no other server.
    was_alone: bool,
}

impl RetiringMachine {
    /// Returns `None` if nothing is installed. Fails unless the machine belongs to the client's cluster.
    pub async fn identify(shell: &mut RootShell, client: &Client, options: &[String]) -> CliResult<Option<Self>> {
        let destination = shell.destination.clone();
        let RemoteMachine { program, admin, .. } = RemoteMachine::examine(shell).await?;
        let server_dir = data_directory(shell, program.as_deref(), "server", SERVER_DIR).await?;
        // Like `uninstall` itself, this prefers the directory of the agent that last ran.
        let agent_dir = match read_json(shell, &format!("{RUN_DIR}/agent.json")).await? {
            Some(record) => text_at(&record, "data_dir").to_owned(),
            None => data_directory(shell, program.as_deref(), "agent", AGENT_DIR).await?,
        };
        let membership = read_json(shell, &format!("{agent_dir}/identity/membership.json")).await?;
        let server = read_json(shell, &format!("{server_dir}/server.json")).await?;

        let has_identity = membership.is_some() || server.is_some();
        let is_incomplete = match &server {
            Some(_) => admin.is_none(),
            None => exists(shell, &format!("{server_dir}/raft")).await?,
        };
        if is_incomplete || (!has_identity && exists(shell, &format!("{ETC}/installed")).await?) {
            let message = format!("{destination} has an incomplete installation, whose cluster cannot be determined");
            return Err(CliError::new(message).hint(LOCAL_ADVICE));
        }
        if !has_identity {
            return Ok(None);
        }

        let trusted = fingerprints(client.authority_pem());
        let node_ca = membership.as_ref().map(|membership| text_at(membership, "authority"));
        let mut authorities = node_ca.into_iter().chain(admin.as_ref().map(Client::authority_pem));
        if !authorities.all(|pem| fingerprints(pem).iter().any(|own| trusted.contains(own))) {
            let message = format!("{destination} belongs to another cluster than {}", client.cluster().await);
            return Err(CliError::new(message).hint(format!("choose its cluster with --context; or {LOCAL_ADVICE}")));
        }

        for marker in [format!("{agent_dir}/identity/duplicate"), format!("{server_dir}/duplicate")] {
            if exists(shell, &marker).await? {
                return Err(CliError::new(format!("{destination} is a clone of another machine")).hint(LOCAL_ADVICE));
            }
        }

        let damaged = || CliError::new(format!("the identity of {destination} is damaged")).hint(LOCAL_ADVICE);
        let node = membership.map(|file| NodeOnDisk::of(&file).ok_or_else(damaged)).transpose()?;
        let server = server.map(|file| ServerOnDisk::of(&file).ok_or_else(damaged)).transpose()?;
        let host = host_name(&destination, options).await;
        Ok(Some(RetiringMachine { program, host, node, server, unique_files: Vec::new(), agent_dir, server_dir }))
    }

    /// Whether the machine was its cluster's only server and is uninstalled, so that no API is left to ask.
    pub async fn is_uninstalled_last_server(&self, shell: &mut RootShell) -> CliResult<bool> {
        Ok(self.server.as_ref().is_some_and(|server| server.was_alone)
            && services(shell).await?.is_empty()
            && !is_serving(shell, self.program.as_deref()).await?)
    }

    /// Says where the kept data is, and how to use it again.
    pub fn describe_kept_data(&self, destination: &str, is_last_machine: bool) -> String {
        let (role, directories) = match (&self.server, &self.node) {
            (Some(_), Some(_)) => ("both", format!("{} and {}", self.server_dir, self.agent_dir)),
            (Some(_), None) => ("server", self.server_dir.clone()),
            (None, _) => ("agent", self.agent_dir.clone()),
        };
        let install = format!("copepod install {role} --ssh {destination}");

        if is_last_machine {
            format!("it has the only copy of the cluster's data, in {directories}; to resume, run `{install}`")
        } else if self.server.is_some() {
            format!(
                "its data, including the key of the cluster's CA, is kept in {directories}; to add it again, run \
                 `{install} --join`"
            )
        } else {
            format!("its data is kept in {directories}; to add it again, run `{install}`")
        }
    }

    /// Fills `unique_files`, and returns the backup repositories that `uninstall` leaves on the machine.
    pub async fn inspect_disk(
        &mut self,
        shell: &mut RootShell,
        client: &Client,
        is_node: bool,
    ) -> CliResult<Vec<String>> {
        // Without a Node, the cluster cannot list the machine's volumes.
        if !is_node {
            let found = shell.output(&list_volumes(&self.agent_dir)).await?;
            self.unique_files.extend(found.lines().map(|path| format!("the volume of a deleted node at {path}")));
            self.unique_files.extend(needed_standbys(shell, client, &self.agent_dir).await?);
        }

        let mut deleted = Vec::new();
        for directory in [self.server_dir.as_str(), self.agent_dir.as_str(), IMAGES_DIR] {
            deleted.extend(real_directory(shell, directory).await?);
        }

        let mut kept = Vec::new();
        for schedule in client.custom_api(["copepod.io", "v1", "BackupSchedule", "backupschedules"], None).all().await?
        {
            let Some(path) = real_directory(shell, text_at(&schedule, "spec.destination")).await? else { continue };
            let repository =
                format!("the backup repository {path} of schedule {}", text_at(&schedule, "metadata.name"));
            if deleted.iter().any(|directory| Path::new(&path).starts_with(directory)) {
                self.unique_files.push(repository);
            } else {
                kept.push(repository);
            }
        }
        Ok(kept)
    }
}

impl NodeOnDisk {
    /// Whether a Node object stands for this machine. Early versions recorded no key.
    pub fn is(&self, node: &Value) -> bool {
        let recorded = node["metadata"]["annotations"][NODE_KEY_ANNOTATION].as_str();
        text_at(node, "metadata.name") == self.name
            && recorded.is_none_or(|key| key.split('/').next() == Some(self.key_hash.as_str()))
    }

    fn of(membership: &Value) -> Option<NodeOnDisk> {
        let certificate = CertificateDer::from_pem_slice(text_at(membership, "certificate").as_bytes()).ok()?;
        let name = user_of_certificate(&certificate)?.name.strip_prefix("system:node:")?.to_owned();
        Some(NodeOnDisk { name, key_hash: certified_key(&certificate)?.hash.to_string() })
    }
}

impl ServerOnDisk {
    /// Whether a member of the control plane is this machine's server.
    pub fn is(&self, member: &Value) -> bool {
        member["id"] == self.id && (self.name.is_empty() || member["name"] == self.name)
    }

    fn of(identity: &Value) -> Option<ServerOnDisk> {
        // The list may also contain a string, which keeps old versions from reading the file.
        let mut known_ids = list_at(identity, "contacts").iter().filter_map(|contact| contact["id"].as_u64());

        Some(ServerOnDisk {
            name: text_at(identity, "last.name").to_owned(),
            address: text_at(identity, "last.address").to_owned(),
            id: identity["id"].as_u64()?,
            was_alone: known_ids.all(|id| identity["id"] == id),
        })
    }
}

/// Returns a command that prints the volumes that have files, and the markers of copies that only a person may delete.
fn list_volumes(agent_dir: &str) -> String {
    let agent_dir = shell_word(agent_dir);
    format!(
        "for volume in {agent_dir}/storage/*/; do [ -z \"$(ls -A \"$volume\" 2>/dev/null)\" ] || echo \"$volume\"; done; \
         grep -rls '\"Abandoned\"' {agent_dir}/storage/.copies; :"
    )
}

/// Describes the standbys on the disk whose volumes no node has reported.
async fn needed_standbys(shell: &mut RootShell, client: &Client, agent_dir: &str) -> CliResult<Vec<String>> {
    let directory = format!("{agent_dir}/storage/.standby");
    let handles = shell.output(&format!("ls {} 2>/dev/null; :", shell_word(&directory))).await?;
    if handles.is_empty() {
        return Ok(Vec::new());
    }

    let report = volume_copies::report(client, &CopyQuery::default()).await?;
    let needed = handles.lines().filter(|handle| !is_available(&report, handle));
    Ok(needed.map(|handle| format!("the standby at {directory}/{handle}, whose volume is unavailable")).collect())
}

/// Resolves the symbolic links in a path. Returns `None` if the machine has no such directory.
async fn real_directory(shell: &mut RootShell, path: &str) -> CliResult<Option<String>> {
    if !path.starts_with('/') {
        return Ok(None);
    }
    shell.run(&format!("(cd {} 2>/dev/null && pwd -P)", shell_word(path))).await
}

async fn exists(shell: &mut RootShell, path: &str) -> CliResult<bool> {
    Ok(shell.run(&format!("test -e {}", shell_word(path))).await?.is_some())
}

async fn read_json(shell: &mut RootShell, path: &str) -> CliResult<Option<Value>> {
    read(shell, path).await?.map(|text| serde_json::from_str::<Value>(&text).context(path)).transpose()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_replacement_with_the_same_name_is_another_machine() {
        let own = NodeOnDisk { name: "m1".to_owned(), key_hash: "ab".to_owned() };
        let node = |key: &str| json!({"metadata": {"name": "m1", "annotations": {NODE_KEY_ANNOTATION: key}}});
        assert!(own.is(&node("ab/1700000000")));
        assert!(!own.is(&node("cd/1700000000")));

        let own = ServerOnDisk::of(&json!({"id": 1, "last": {"name": "m1"}})).unwrap();
        assert!(own.is(&json!({"id": 1, "name": "m1"})));
        assert!(!own.is(&json!({"id": 4, "name": "m1"})));
    }

    #[cfg(unix)]
    #[test]
    fn only_volumes_with_files_are_found_on_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let agent_dir = format!("{}/an agent", directory.path().display());
        for path in ["used/.hidden", "empty", ".old/moved/files"] {
            std::fs::create_dir_all(format!("{agent_dir}/storage/{path}")).unwrap();
        }

        let output = std::process::Command::new("sh").arg("-c").arg(list_volumes(&agent_dir)).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{agent_dir}/storage/used/\n"));
    }

    #[test]
    fn a_server_was_alone_if_it_knew_no_other_member() {
        for (contacts, expected) in [(json!([{"id": 2}, "a note"]), true), (json!([{"id": 2}, {"id": 3}]), false)] {
            assert_eq!(ServerOnDisk::of(&json!({"id": 2, "contacts": contacts})).unwrap().was_alone, expected);
        }
    }

    #[test]
    fn the_last_machine_resumes_and_any_other_joins_again() {
        let machine = RetiringMachine {
            program: None,
            host: None,
            node: None,
            server: ServerOnDisk::of(&json!({"id": 1})),
            unique_files: Vec::new(),
            agent_dir: "/agent".to_owned(),
            server_dir: "/server".to_owned(),
        };

        let last = machine.describe_kept_data("m1", true);
        assert!(last.contains("only copy") && last.contains("/server"), "{last}");
        assert!(last.ends_with("`copepod install server --ssh m1`"), "{last}");
        assert!(machine.describe_kept_data("m1", false).ends_with("--join`"));
    }
}
