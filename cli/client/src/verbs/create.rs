//! `copepod create`: the objects that people rarely write manifests for, with kubectl's flags.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::{Args, Subcommand};
use copepod_api::{
    CollectMap, Quantity,
    json::set_field,
    persistent_volumes::{NOMINAL_SIZE, NOMINAL_SIZE_LABEL},
    previews::PARENT_LABEL,
    transactions::TxnAction,
};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use serde_json::{Map, Value, json};

use super::grants::{PodSecurityArgs, RoleGrant, step};
use crate::{
    cluster::targets::label,
    connection::{Client, rest_mapper::RestMapper},
    error::{CliError, CliResult, ErrorContext, needs_copepod},
    flags::{DryRun, seconds},
    manifests::sources,
    output::{formats::OutputFormat, plain, text},
};

/// The API's limit for the data of a Secret or ConfigMap.
const DATA_BYTES_MAX: usize = 1 << 20;

const RBAC: &str = "rbac.authorization.k8s.io";

#[derive(Args)]
pub struct CreateArgs {
    #[command(subcommand)]
    object: NewObject,
    /// Do not create the object. With --dry-run=server, validate it on the server
    #[arg(long, global = true, value_name = "WHERE", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: Option<DryRun>,
    /// Output format, as for `copepod get`
    #[arg(long, short, global = true, value_parser = OutputFormat::parse)]
    output: Option<OutputFormat>,
}

#[derive(Args)]
struct Named {
    /// Name of the object
    name: String,
}

#[derive(Subcommand)]
enum NewObject {
    /// Create a namespace
    #[command(alias = "ns", after_help = "Examples:\n  copepod create namespace shop")]
    Namespace(Named),
    /// Create a Secret
    #[command(subcommand, after_help = "Examples:\n  copepod create secret generic db --from-file password")]
    Secret(NewSecret),
    /// Create a ConfigMap from files or literal values
    #[command(alias = "cm", after_help = "Examples:\n  copepod create configmap web --from-file nginx.conf")]
    Configmap(DataArgs),
    /// Create a PVC, for example for an external Compose volume
    #[command(alias = "pvc", after_help = "Examples:\n  copepod create volume media --size 20Gi")]
    Volume {
        /// Name of the volume. Names are converted as in Compose files, so app_data becomes the PVC app-data
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        name: String,
        /// Storage size to request [default: 1Gi, which local volumes do not enforce]
        #[arg(long, value_parser = volume_size)]
        size: Option<String>,
    },
    /// Create a ServiceAccount
    #[command(alias = "sa", after_help = "Examples:\n  copepod create serviceaccount ci")]
    Serviceaccount(Named),
    /// Create a RoleBinding to grant a role in a namespace
    #[command(
        after_help = "Examples:\n  copepod create rolebinding ci --clusterrole edit --serviceaccount shop:ci -n shop"
    )]
    Rolebinding(BindingArgs),
    /// Create and print a ServiceAccount token
    #[command(after_help = "Examples:\n  copepod create token ci --duration 720h")]
    Token {
        /// Name of the ServiceAccount
        name: String,
        /// Time until the token expires [default: 1h]
        #[arg(long, value_name = "TIME", value_parser = seconds)]
        duration: Option<u32>,
    },
}

#[derive(Subcommand)]
enum NewSecret {
    /// Create a Secret from files or literal values
    #[command(after_help = "Examples:
  copepod create secret generic db --from-literal user=shop --from-file password
  copepod create secret generic web --from-env-file .env --dry-run=client -o yaml")]
    Generic {
        #[command(flatten)]
        data: DataArgs,
        /// Type of the Secret
        #[arg(long = "type", value_name = "TYPE", default_value = "Opaque")]
        kind: String,
    },
    /// Create a Secret with a TLS certificate and its key
    #[command(after_help = "Examples:\n  copepod create secret tls shop-tls --cert fullchain.pem --key key.pem")]
    Tls {
        #[command(flatten)]
        named: Named,
        /// Certificate chain (PEM)
        #[arg(long, value_name = "FILE")]
        cert: PathBuf,
        /// Private key (PEM)
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Create a Secret with registry credentials for imagePullSecrets
    #[command(after_help = "Examples:
  copepod create secret docker-registry pull --docker-server registry.example.org --docker-username ci --docker-password TOKEN")]
    DockerRegistry {
        #[command(flatten)]
        named: Named,
        /// Host of the registry
        #[arg(long, value_name = "HOST", default_value = "https://index.docker.io/v1/")]
        docker_server: String,
        /// User name for the registry
        #[arg(long, value_name = "USER")]
        docker_username: String,
        /// Password or token for the registry
        #[arg(long, value_name = "PASSWORD")]
        docker_password: String,
        #[arg(long, hide = true)]
        docker_email: Option<String>,
    },
}

#[derive(Args, Default)]
struct DataArgs {
    /// Name of the object
    name: String,
    /// Add a key with a literal value; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// Add a file, or every file in a directory, with the file name as the default key; can be repeated
    #[arg(long, value_name = "[KEY=]PATH")]
    from_file: Vec<String>,
    /// Read KEY=VALUE lines from this file; can be repeated
    #[arg(long, value_name = "FILE")]
    from_env_file: Vec<PathBuf>,
}

#[derive(Args)]
struct BindingArgs {
    /// Name of the RoleBinding
    name: String,
    /// ClusterRole to grant, such as view, edit or admin
    #[arg(long, required_unless_present = "role", conflicts_with = "role")]
    clusterrole: Option<String>,
    /// Role to grant
    #[arg(long)]
    role: Option<String>,
    /// User to bind to the role; can be repeated
    #[arg(long)]
    user: Vec<String>,
    /// Group to bind to the role; can be repeated
    #[arg(long)]
    group: Vec<String>,
    /// ServiceAccount to bind to the role; can be repeated
    #[arg(long, value_name = "NAMESPACE:NAME")]
    serviceaccount: Vec<String>,
    #[command(flatten)]
    security: PodSecurityArgs,
}

pub async fn run(create: CreateArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let scope = namespace.unwrap_or(client.namespace());
    let dry_run = create.dry_run.unwrap_or(DryRun::None);
    let security = if let NewObject::Rolebinding(binding) = &create.object { Some(binding.security) } else { None };
    let (kind, name, mut object) = match create.object {
        NewObject::Namespace(Named { name }) => ("namespace", name, json!({})),
        NewObject::Serviceaccount(Named { name }) => ("serviceaccount", name, json!({})),
        NewObject::Volume { name, size } => {
            ("persistentvolumeclaim", copepod_compose::external_claim_name(&name), claim(size.as_deref()))
        }
        NewObject::Configmap(data) => ("configmap", data.name.clone(), config_map(data.read()?)),
        NewObject::Rolebinding(binding) => ("rolebinding", binding.name.clone(), binding.fields()?),
        NewObject::Secret(secret) => {
            let (name, fields) = secret.fields()?;
            ("secret", name, fields)
        }
        NewObject::Token { .. } if dry_run != DryRun::None => return Err(CliError::new("a token has no --dry-run")),
        NewObject::Token { name, duration } => {
            let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"expirationSeconds": duration}});
            let issued = client.post(&(client.api::<ServiceAccount>(scope).path(&name) + "/token"), &request).await??;
            match create.output {
                Some(format) => print!("{}", format.render(&issued, true)),
                None => println!("{}", text(&issued["status"]["token"])),
            }
            return Ok(());
        }
    };
    let kind = RestMapper::new(client).kind_for(kind).await?;
    (object["apiVersion"], object["kind"]) = (json!(kind.api_version()), json!(kind.name));
    set_field(&mut object, ["metadata", "name"], json!(name));
    if let Some(namespace) = namespace.filter(|_| kind.is_namespaced()) {
        set_field(&mut object, ["metadata", "namespace"], json!(namespace));
    }
    match security {
        _ if dry_run == DryRun::Client => (),
        Some(security) if client.limits().await?.is_some() => {
            let objects = vec![step(RBAC, "rolebindings", scope, &name, TxnAction::Create(object.clone()))];
            let dry_run = dry_run == DryRun::Server;
            let grant = RoleGrant { command: "create rolebinding", namespace: Some(scope), objects, security, dry_run };
            grant.send(client).await?;

            if create.output.is_some() && !dry_run {
                object = client.api_of(kind, scope).get(&name).await??;
            }
        }
        Some(security) if security.is_given() => return Err(needs_copepod("--pod-security")),
        _ => object = client.api_of(kind, scope).create(&object, dry_run == DryRun::Server).await??,
    }
    match create.output {
        Some(format) if !format.is_table() => print!("{}", format.render(&object, true)),
        Some(OutputFormat::Name) => println!("{}", label(kind, &name)),
        _ => {
            println!("{} {}", label(kind, &name), if dry_run == DryRun::None { "created" } else { "would be created" })
        }
    }
    Ok(())
}

/// Creates a namespace unless it exists. A user who may only read it needs no further permission. `review` is
/// awaited only before a creation.
pub(super) async fn ensure_namespace(
    client: &Client,
    name: &str,
    review: impl Future<Output = CliResult>,
) -> CliResult {
    let namespaces = client.api::<Namespace>(None);
    if let Ok(existing) = namespaces.get(name).await? {
        return refuse_preview(name, &existing);
    }
    review.await?;

    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    match namespaces.create(&namespace, false).await? {
        Ok(_) => println!("namespace/{name} created"),
        Err(status) if status.reason() == "AlreadyExists" => (),
        Err(status) if status.code() == 403 => {
            return Err(CliError::from(status).hint("ask an administrator for the namespace, and a role in it"));
        }
        Err(status) => return Err(status.into()),
    }
    Ok(())
}

/// Fails for a preview, which would erase the application when it expires.
fn refuse_preview(name: &str, namespace: &Value) -> CliResult {
    let Some(parent) = namespace["metadata"]["labels"][PARENT_LABEL].as_str() else { return Ok(()) };
    let message = format!("the namespace {name} is a preview of {}, and expires with all its data", plain(parent));
    Err(CliError::new(message).hint("nothing was changed; use another name, or delete the preview first"))
}

/// Checks a size. Less than 1 MiB is a mistake: Docker's `500m` would be half a byte.
fn volume_size(text: &str) -> Result<String, String> {
    match Quantity::parse(text) {
        Ok(size) if size.value() >= 1 << 20 => Ok(text.to_owned()),
        _ => Err("expected a size of at least 1Mi, such as 500Mi or 20Gi".to_owned()),
    }
}

fn claim(size: Option<&str>) -> Value {
    let requests = json!({"storage": size.unwrap_or(NOMINAL_SIZE)});
    let mut claim = json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": requests}}});
    if size.is_none() {
        set_field(&mut claim, ["metadata", "labels", NOMINAL_SIZE_LABEL], json!(NOMINAL_SIZE));
    }
    claim
}

type Data = BTreeMap<String, Vec<u8>>;

impl NewSecret {
    fn fields(self) -> CliResult<(String, Value)> {
        let (name, kind, data) = match self {
            NewSecret::Generic { data, kind } => (data.name.clone(), kind, data.read()?),
            NewSecret::Tls { named, cert, key } => {
                let (cert, key) = (read_text(&cert)?, read_text(&key)?);
                copepod_identity::client_config(&cert, Some((&cert, &key)))
                    .context("--cert and --key are not a certificate and its key")?;
                let data = Data::from([("tls.crt".to_owned(), cert.into()), ("tls.key".to_owned(), key.into())]);
                (named.name, "kubernetes.io/tls".to_owned(), data)
            }
            NewSecret::DockerRegistry { named, docker_server, docker_username, docker_password, docker_email } => {
                let auth = BASE64_STANDARD.encode(format!("{docker_username}:{docker_password}"));
                let mut login = json!({"username": docker_username, "password": docker_password, "auth": auth});
                docker_email.into_iter().for_each(|email| login["email"] = email.into());
                let config = json!({"auths": {docker_server: login}}).to_string();
                (
                    named.name,
                    "kubernetes.io/dockerconfigjson".to_owned(),
                    Data::from([(".dockerconfigjson".to_owned(), config.into())]),
                )
            }
        };
        let data: Map<_, _> =
            data.into_iter().map(|(key, bytes)| (key, BASE64_STANDARD.encode(bytes).into())).collect_map();
        Ok((name, json!({"type": kind, "data": data})))
    }
}

fn config_map(data: Data) -> Value {
    let mut fields = json!({});
    for (key, bytes) in data {
        match String::from_utf8(bytes) {
            Ok(text) => set_field(&mut fields, ["data", &key], text.into()),
            Err(binary) => {
                set_field(&mut fields, ["binaryData", &key], BASE64_STANDARD.encode(binary.into_bytes()).into())
            }
        }
    }
    fields
}

impl DataArgs {
    /// Errors name no values, as these may be secret.
    fn read(&self) -> CliResult<Data> {
        let (mut data, mut n_bytes) = (Data::new(), 0);
        let mut add = |key: &str, value: Vec<u8>| {
            n_bytes += value.len();
            match data.insert(key.to_owned(), value) {
                Some(_) => Err(CliError::new(format!("the key {key:?} is given twice"))),
                None if n_bytes > DATA_BYTES_MAX => Err(CliError::new("the data exceeds the limit of 1 MiB")),
                None => Ok(()),
            }
        };
        for literal in &self.from_literal {
            let (key, value) =
                literal.split_once('=').ok_or_else(|| CliError::new("--from-literal takes KEY=VALUE"))?;
            add(key, value.into())?;
        }
        for source in &self.from_file {
            let (key, path) = source.split_once('=').map_or((None, &**source), |(key, path)| (Some(key), path));
            let mut files = vec![PathBuf::from(path)];
            if key.is_none() && Path::new(path).is_dir() {
                let entries = fs::read_dir(path).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
                files = entries.context(path)?;
                files.retain(|file| file.is_file());
            }
            for file in files {
                add(key.unwrap_or(&file.file_name().unwrap_or_default().to_string_lossy()), read(&file)?)?;
            }
        }
        for path in &self.from_env_file {
            let text = read_text(path)?;
            let lines = (1..).zip(text.lines().map(str::trim_start));
            for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
                // A name alone takes its value from the environment.
                let pair = line.split_once('=').map(|(key, value)| (key, value.to_owned()));
                let pair =
                    pair.or_else(|| Some((line, std::env::var(line).ok()?))).filter(|(key, _)| !key.contains(' '));
                let (key, value) =
                    pair.ok_or_else(|| CliError::new(format!("{}:{number}: expected KEY=VALUE", path.display())))?;
                add(key, value.into())?;
            }
        }
        Ok(data)
    }
}

/// At most one byte more than fits.
fn read(path: &Path) -> CliResult<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)
        .and_then(|file| file.take(DATA_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .context(path.display())?;
    match bytes.len() > DATA_BYTES_MAX {
        true => Err(CliError::new(format!("{} exceeds the limit of 1 MiB", path.display()))),
        false => Ok(bytes),
    }
}

fn read_text(path: &Path) -> CliResult<String> {
    let text = sources::text("", read(path)?).map_err(|_| CliError::new(format!("{} is not UTF-8", path.display())));
    Ok(text?.text)
}

impl BindingArgs {
    fn fields(&self) -> CliResult<Value> {
        let subject = |kind| move |name: &String| json!({"apiGroup": RBAC, "kind": kind, "name": name});
        let mut subjects: Vec<Value> =
            self.user.iter().map(subject("User")).chain(self.group.iter().map(subject("Group"))).collect();
        for account in &self.serviceaccount {
            let (namespace, name) = account
                .split_once(':')
                .ok_or_else(|| CliError::new(format!("--serviceaccount {account}: use NAMESPACE:NAME")))?;
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }
        let (kind, name) = if self.role.is_some() { ("Role", &self.role) } else { ("ClusterRole", &self.clusterrole) };
        Ok(json!({"roleRef": {"apiGroup": RBAC, "kind": kind, "name": name}, "subjects": subjects}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_comes_from_values_files_and_env_files_as_people_save_them() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &[u8]| {
            fs::write(directory.path().join(name), content).unwrap();
            directory.path().join(name)
        };
        let args = DataArgs {
            from_literal: vec!["url=a=b".to_owned()],
            from_file: vec![file("logo", b"\xff\r\n").display().to_string()],
            from_env_file: vec![file("env", b"\xef\xbb\xbfA=1\r\n\r\n# note\r\n  B=\"x y\"\r\n")],
            ..DataArgs::default()
        };
        let expected = json!({"data": {"url": "a=b", "A": "1", "B": "\"x y\""}, "binaryData": {"logo": "/w0K"}});
        assert_eq!(config_map(args.read().unwrap()), expected);

        let refusal = |content: &[u8]| {
            DataArgs { from_env_file: vec![file("env", content)], ..DataArgs::default() }.read().unwrap_err().message
        };
        assert_eq!(refusal(b"A=1\nA=2"), "the key \"A\" is given twice");
        assert!(refusal(b"A=1\nhunter2").ends_with("env:2: expected KEY=VALUE"));
        assert!(refusal(&vec![b'#'; DATA_BYTES_MAX + 1]).ends_with("exceeds the limit of 1 MiB"));
    }

    #[test]
    fn a_preview_does_not_count_as_the_namespace_to_create() {
        refuse_preview("shop-demo", &json!({"metadata": {"name": "shop-demo"}})).unwrap();
        let preview = json!({"metadata": {"labels": {PARENT_LABEL: "shop"}}});
        assert!(refuse_preview("shop-demo", &preview).unwrap_err().message.contains("is a preview of shop"));
    }
}
